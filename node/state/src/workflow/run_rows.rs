//! Storage layout of workflow runs: the rows that a change writes and deletes.

use std::{sync::Arc, time::Duration};

use everlog_types::{
    id::{BlockId, NamespaceId},
    key::WorkflowKey,
    mutant::{self, Mutant},
    time::Time,
};

use crate::{
    base::{
        codec::CodecError,
        entity::{EntityKey, catch_panic},
        overflow,
        rows::{
            self, Applied, ApplyError, Kind, Rows, check_version, current_key, execution_key,
            history_start, run_row, wake_key,
        },
    },
    task::{self, Offer},
    workflow::{
        apply::apply_change,
        draft,
        execution::Execution,
        history_rows, import_marks, pending,
        record::{Change, InternalRecord, Record},
    },
};

/// Applies one committed change. On error it may be partly written, and the caller must roll it
/// back.
pub fn apply(rows: &mut impl Rows, change: &Change) -> Result<Applied<Execution>, ApplyError> {
    let key = execution_key(&change.run);
    let before = rows.state::<Execution>(&key)?;
    let found = before.as_ref().map_or(0, |execution| execution.version);
    check_version(&change.run, change.version, found)?;

    let drafted = match change.records.first() {
        Some(Record::Drafted { steps, .. }) => Some(draft::adopt(rows, &change.run, *steps)?),
        _ => None,
    };
    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let mut execution = drafted.or_else(|| before.as_deref().cloned()).unwrap_or_default();
            apply_change(&mut execution, change);
            if mutant::is(Mutant::ReplicaDiffers) {
                execution.requests.signal_count = 0;
            }
            Arc::new(execution)
        }
    };

    replace_tasks(rows, before.as_deref(), &after);
    rows::replace(rows, before.as_deref().and_then(unarchived_row), unarchived_row(&after));
    if after.deleted {
        delete(rows, before.as_deref(), &after);
    } else {
        write(rows, key, before.as_deref(), &after, change);
    }
    Ok(Applied { before, after })
}

fn replace_tasks(rows: &mut impl Rows, before: Option<&Execution>, after: &Execution) {
    let mut replace = |task: &dyn Fn(&Execution) -> Option<Offer>| {
        task::rows::replace(rows, before.and_then(task).as_ref(), task(after).as_ref());
    };
    replace(&pending::stored_workflow_task);
    pending::changed_activities(before, after, |id| {
        replace(&|run| pending::stored_activity_task(run, id))
    });
}

/// The row by which the archiver finds a run. Deletions come first, so that no backlog delays them.
///
/// ```text
/// a namespace, close time, workflow id, run id      empty
/// ```
fn unarchived_row(execution: &Execution) -> Option<rows::Row> {
    let closed = execution.close_time.filter(|_| execution.awaits_archival())?;
    let run = execution.key();
    let block = run.workflow.slot().block();

    let namespace_id = &run.workflow.namespace_id;
    let mut key = if execution.archival == super::execution::Archival::Deleting {
        archived_deletions(block, namespace_id)
    } else {
        let mut key = rows::namespace_start(block, Kind::Unarchived, namespace_id);
        key.extend(rows::time_bytes(closed));
        key
    };
    rows::push_text(&mut key, &run.workflow.workflow_id);
    rows::push_text(&mut key, &run.run_id);
    (!execution.deleted).then_some((key, Vec::new()))
}

/// The prefix of those rows whose runs are to be removed from the archive.
pub fn archived_deletions(
    block: BlockId,
    namespace_id: &everlog_types::id::NamespaceId,
) -> Vec<u8> {
    let mut prefix = rows::namespace_start(block, Kind::Unarchived, namespace_id);
    prefix.extend(rows::time_bytes(Time(i64::MIN)));
    prefix
}

fn write(
    rows: &mut impl Rows,
    state_key: Vec<u8>,
    before: Option<&Execution>,
    after: &Arc<Execution>,
    change: &Change,
) {
    let run = &change.run;
    if before.is_none()
        && (after.is_running()
            || !change.records.contains(&Record::Internal(InternalRecord::Superseded)))
    {
        rows.upsert(current_key(&run.workflow), run.run_id.as_bytes().to_vec());
    }
    if before.is_none() && after.origin.is_imported {
        import_marks::add(rows, after);
    }
    history_rows::append(rows, run, &change.records);

    match (before.is_some_and(pending::has_work), pending::has_work(after)) {
        (false, true) => rows.put_new(run_row(Kind::PendingWork, run), Vec::new()),
        (true, false) => rows.delete(run_row(Kind::PendingWork, run)),
        _ => {}
    }

    let old_wake = before.and_then(pending::wake_at);
    let new_wake = pending::wake_at(after);
    if old_wake != new_wake {
        if let Some(old) = old_wake {
            rows.delete(wake_key(old, run));
        }
        if let Some(new) = new_wake
            && !mutant::is(Mutant::WakeRowMissing)
        {
            // The value is the time of the run's latest activity, to detect a clock rollback.
            let written = after.wall_time(after.latest);
            rows.put_new(wake_key(new, run), written.0.to_be_bytes().to_vec());
            raise_watermark(rows, run.workflow.slot().block(), written);
        }
    }

    overflow::replace(rows, state_key, before, Some(after));
}

/// The keys of the pending and wake-up rows, by which a leader finds a run that has work.
pub fn waking(run: &Execution) -> impl Iterator<Item = Vec<u8>> {
    let row = pending::has_work(run).then(|| run_row(Kind::PendingWork, run.key()));
    row.into_iter().chain(pending::wake_at(run).map(|at| wake_key(at, run.key())))
}

/// Removes the primary rows of a run, except those of its tasks.
fn delete(rows: &mut impl Rows, before: Option<&Execution>, after: &Execution) {
    let run = after.key();
    if rows.get(&current_key(&run.workflow)).as_deref() == Some(run.run_id.as_bytes()) {
        rows.delete(current_key(&run.workflow));
    }
    overflow::replace(rows, execution_key(run), before, None);
    rows.delete_numbered(history_start(run));
    if after.is_deletion_requested {
        rows.erase(history_start(run));
        import_marks::remove(rows, after);
    }

    // Deleting a missing row would leave a tombstone, which every new leader has to scan.
    if before.is_none_or(pending::has_work) {
        rows.delete(run_row(Kind::PendingWork, run));
    }
    if let Some(wake) = before.and_then(pending::wake_at) {
        rows.delete(wake_key(wake, run));
    }
}

/// Lets a new leader see without a scan that no wake-up row was written under a clock that was
/// [ahead](rows::wake_written).
fn raise_watermark(rows: &mut impl Rows, block: BlockId, written: Time) {
    /// The watermark is raised this far, so that few changes have to write it.
    const LEAD: Duration = Duration::from_secs(2);

    let key = rows::kind_start(block, Kind::WakeWatermark);
    if rows.get(&key).is_none_or(|watermark| rows::wake_written(&watermark) < written) {
        rows.put(key, (written + LEAD).0.to_be_bytes().to_vec());
    }
}

impl EntityKey for WorkflowKey {
    type Change = Vec<Change>;

    fn of_change(changes: &Self::Change) -> Self {
        changes[0].run.workflow.clone()
    }

    fn named(&self) -> (&'static str, &NamespaceId, &str) {
        ("workflow", &self.namespace_id, &self.workflow_id)
    }

    fn with_id(namespace_id: &NamespaceId, id: &str) -> Vec<Self> {
        vec![Self::new(namespace_id, id)]
    }

    fn wake_rows(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
        executions(rows, self).iter().flat_map(|(_, run)| run.iter().flat_map(waking)).collect()
    }

    fn remove(&self, rows: &mut impl Rows) {
        for (key, run) in executions(rows, self) {
            if let Some(run) = run {
                // The state may be the cause of the quarantine. The deletions below do not need it.
                let _ = rows.attempt(|rows| {
                    catch_panic(|| {
                        delete(rows, Some(&run), &run);
                        rows::replace(rows, unarchived_row(&run), None);
                        Ok::<_, CodecError>(())
                    })
                });
            }
            overflow::remove(rows, key);
        }

        let (from, to) = rows::histories_of(self);
        rows.erase(from.clone());
        rows.delete_range(from, to);
        rows.delete_range(draft::start(self), rows::end_of(&draft::start(self)));
        rows.delete(current_key(self));
        import_marks::remove_all(rows, self);
    }
}

/// The stored tasks of all runs of a workflow, or `None` if a state is unreadable.
pub fn tasks(rows: &impl Rows, workflow: &WorkflowKey) -> Option<Vec<Offer>> {
    let runs: Vec<Execution> =
        executions(rows, workflow).into_iter().map(|(_, run)| run).collect::<Option<_>>()?;
    Some(runs.iter().flat_map(pending::stored_tasks).collect())
}

/// The runs of a workflow: the row key of each, and its state if that can be decoded.
fn executions(rows: &impl Rows, workflow: &WorkflowKey) -> Vec<(Vec<u8>, Option<Execution>)> {
    overflow::states(rows, rows::executions_start(workflow))
}
