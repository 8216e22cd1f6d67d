//! Quarantine: a committed change that cannot be applied disables only its own entity.
//!
//! Every replica must apply every committed entry, deterministically, or the shard stops. If a part
//! of an entry cannot be decoded, does not match its entity's version, or panics when applied, its
//! writes are rolled back and a [`Quarantine`] row is written instead. All replicas apply the same
//! bytes to the same rows, so they all do the same.
//!
//! A quarantined entity is out of service: requests are rejected, timers do not fire, tasks are not
//! offered and later changes are skipped, until an operator releases or removes it with a
//! [`QuarantineCommand`].

#[cfg(test)]
mod scenarios;

use std::sync::Arc;

use everlog_state::{
    base::{
        rows::{self, Applied, ApplyError, Rows},
        token::TaskToken,
    },
    deployment,
    entity::{
        entry::{Entry, Frame, Part},
        quarantine::{stored_tasks, wake_rows},
    },
    schedule, semaphore, standalone, task,
    workflow::{execution::Execution, record::Change, run_rows},
};
use everlog_types::{id::SlotId, sizes::REQUEST_RECORDS_BYTES_MAX, time::Time};

use crate::{
    base::{context::DecisionContext, limits::Limits},
    deployment::DeploymentState,
    derived,
    entity::{Entity, event_log, invariants},
    workflow::{decide, leader_state::LeaderState, request::Request, transaction::Transaction},
};

pub use everlog_state::base::entity::catch_panic;
pub use everlog_state::entity::quarantine::{
    COMMAND_KIND, Quarantine, QuarantineCommand, row_key, write_quarantine,
};

/// The position of an entry in its shard's log, and the shard's properties needed to apply it.
#[derive(Clone, Copy, Debug)]
pub struct LogPosition {
    /// The first slot of the shard.
    pub slot: SlotId,
    pub index: u64,
    pub term: u64,
    /// False only if no namespace has its event log enabled in this shard.
    pub has_event_log: bool,
}

impl LogPosition {
    /// The quarantine record for an entry that cannot be attributed to an entity.
    pub fn unreadable(&self, at: Time, reason: String, bytes: &[u8]) -> Quarantine {
        let entity = Entity::Entry { slot: self.slot, index: self.index };
        self.quarantine(entity, at, reason, bytes.to_vec())
    }

    fn quarantine(&self, entity: Entity, at: Time, reason: String, change: Vec<u8>) -> Quarantine {
        Quarantine { entity, index: self.index, term: self.term, at, reason, change }
    }
}

/// The results of applying an entry, other than its rows.
#[derive(Debug, Default)]
pub struct Outcome {
    pub deployments: Vec<Arc<DeploymentState>>,
    pub quarantined: Vec<Quarantine>,
    pub cleared: Vec<Entity>,
    /// See [`Part::started_tasks`].
    pub started: Vec<TaskToken>,
}

/// Applies a log entry, each part atomically. The leader passes the entry as `prepared` to avoid
/// decoding it.
pub fn apply(
    rows: &mut impl Rows,
    position: LogPosition,
    bytes: &[u8],
    prepared: Option<&Entry>,
    is_quarantined: impl Fn(&Entity) -> bool,
) -> Outcome {
    let mut outcome = Outcome::default();
    let (at, frames) = match Entry::frames(bytes) {
        Ok(frames) => frames,
        Err(error) => {
            let quarantine = position.unreadable(Time(0), error.to_string(), bytes);
            write_quarantine(rows, &quarantine);
            outcome.quarantined.push(quarantine);
            return outcome;
        }
    };

    let mut prepared = prepared.into_iter().flat_map(|entry| &entry.parts);
    let logged_at = position.has_event_log.then_some(at);
    for Frame { entity, body } in frames {
        let prepared = prepared.next();
        if is_quarantined(&entity) {
            continue;
        }

        let apply = |rows: &mut _| {
            let part = match prepared {
                Some(part) => part,
                None => &Part::decode(body)?,
            };
            apply_part(rows, part, logged_at).map(|deployments| (deployments, part.started_tasks()))
        };
        match rows.attempt(|rows| catch_panic(|| apply(rows))) {
            Ok((deployments, started)) => {
                outcome.deployments.extend(deployments);
                outcome.started.extend(started);
            }
            Err(reason) => {
                let quarantine = position.quarantine(entity, at, reason, body.to_vec());
                write_quarantine(rows, &quarantine);
                outcome.quarantined.push(quarantine);
            }
        }
    }
    outcome
}

/// Applies one part. On error some rows may already be written. With `logged_at`, event logs are
/// also written.
pub fn apply_part(
    rows: &mut impl Rows,
    part: &Part,
    logged_at: Option<Time>,
) -> Result<Vec<Arc<DeploymentState>>, ApplyError> {
    match part {
        Part::Workflow(changes) => {
            for change in changes {
                let Applied { before, after } = run_rows::apply(rows, change)?;
                invariants::check(|| after.check_invariants());
                let version = derived::update(rows, before.as_deref(), &after)?;
                if let Some(at) = logged_at {
                    event_log::of_run(rows, at, change, &after, version)?;
                }
            }
        }
        Part::Schedule(change) => {
            if let Some(at) = logged_at {
                event_log::of_schedule(rows, at, change)?;
            }
            let Applied { before, after } = schedule::rows::apply(rows, change)?;
            invariants::check(|| after.check_invariants());
            derived::update(rows, before.as_deref(), &after)?;
        }
        Part::Standalone(changes) => {
            for change in changes {
                let Applied { before, after } = standalone::rows::apply(rows, change)?;
                invariants::check(|| after.check_invariants());
                derived::update(rows, before.as_deref(), &after)?;
            }
        }
        Part::Deployment(change) => {
            let after = deployment::rows::apply(rows, change)?;
            invariants::check(|| after.check_invariants());
            return Ok(vec![after]);
        }
        Part::Semaphore(change) => semaphore::rows::apply(rows, change),
    }
    Ok(Vec::new())
}

/// Applies an operator's command. Idempotent.
pub fn apply_command(
    rows: &mut impl Rows,
    position: LogPosition,
    command: &QuarantineCommand,
) -> Outcome {
    let mut outcome = Outcome::default();
    let is_quarantined = rows.get(&row_key(command.entity())).is_some();

    match command {
        QuarantineCommand::Quarantine { entity, reason, at } if !is_quarantined => {
            let quarantine = position.quarantine(entity.clone(), *at, reason.clone(), Vec::new());
            write_quarantine(rows, &quarantine);
            outcome.quarantined.push(quarantine);
        }
        QuarantineCommand::Release(entity) if is_quarantined => {
            release(rows, entity);
            outcome.cleared.push(entity.clone());
        }
        QuarantineCommand::Delete { entity, entry } if is_quarantined => {
            release(rows, entity);
            outcome = apply(rows, position, entry, None, |_| false);
            outcome.cleared.push(entity.clone());
        }
        QuarantineCommand::Remove(entity) if is_quarantined => {
            entity.remove(rows);
            remove_derived_rows(rows, entity);
            if let Entity::Deployment(key) = entity {
                // Newer than any cached version.
                let gone = DeploymentState {
                    version: u64::MAX,
                    deleted: true,
                    ..DeploymentState::fresh(key.clone())
                };
                outcome.deployments.push(Arc::new(gone));
            }
            rows.delete(row_key(entity));
            outcome.cleared.push(entity.clone());
        }
        _ => {}
    }
    outcome
}

/// The entry for a [`QuarantineCommand::Delete`] of a workflow. It deletes the `runs`, of which
/// there is at least one, as a client's request does, so they stay until their messages are
/// delivered. Their states may be the cause of the quarantine, so a panic is an error.
pub fn deletion(runs: &[Arc<Execution>], now: Time, limits: &Limits) -> Result<Vec<u8>, String> {
    // Otherwise a run that is quarantined again after each deletion could never be removed.
    if runs.iter().all(|run| run.is_deletion_requested) {
        return Err("an earlier deletion has not finished".to_owned());
    }

    catch_panic(|| {
        let ctx = DecisionContext::new(now, 0, limits);
        let mut changes = Vec::new();
        for run in runs {
            let mut tx = Transaction::new(&ctx, run.clone(), LeaderState::default());
            decide::decide(&mut tx, 0, &Request::Delete { run_id: String::new() })
                .map_err(|reject| format!("{reject:?}"))?;
            decide::finish_transaction(&mut tx);
            changes.push(Change {
                run: run.key().clone(),
                version: run.version,
                records: tx.records,
                prepared: None,
            });
        }

        let entry = Entry { at: now, parts: vec![Part::Workflow(changes)], ..Entry::default() };
        let bytes = entry.encode();
        if bytes.len() > REQUEST_RECORDS_BYTES_MAX {
            return Err("it has too many runs".to_owned());
        }
        Ok(bytes)
    })
}

fn release(rows: &mut impl Rows, entity: &Entity) {
    for key in wake_rows(rows, entity) {
        rows.put(key, Vec::new());
    }
    for task in stored_tasks(rows, entity) {
        task::rows::replace(rows, None, Some(&task));
    }
    rows.delete(row_key(entity));
}

fn remove_derived_rows(rows: &mut impl Rows, entity: &Entity) {
    let states = match entity {
        Entity::Workflow(key) => rows::executions_start(key),
        Entity::Schedule(key) => schedule::rows::state_key(key),
        Entity::Standalone(key) => standalone::rows::states_start(key),
        Entity::Deployment(_) | Entity::Entry { .. } | Entity::Semaphore(_) => return,
    };
    derived::footprint::remove_all(rows, &states);
}
