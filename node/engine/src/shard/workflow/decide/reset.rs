//! Executes a workflow reset: takes the histories involved, and changes the base, current and new
//! runs in one entry.

use std::sync::Arc;

use everlog_proto::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    workflow::{
        draft,
        record::{EncodedEvent, Record},
    },
};
use everlog_types::key::RunKey;

use super::{RunChanges, current_transaction, find_run};
use crate::{
    base::context::DecisionContext,
    shard::{
        StateReader,
        actors::Batch,
        proposer::validate,
        workflow::{
            Workflow,
            prefetch::{
                self, HOPS_MAX, LATER_BYTES_MAX, LATER_EVENTS_MAX, continued_by, last_of_chain,
            },
        },
    },
    workflow::{
        decide::{
            self,
            reset::{self, Base, Reapplied},
        },
        message::{self, Outcome},
        reply::Reply,
        request::{HistoryPrefix, ResetDraft, ResetTo},
        transaction::Transaction,
    },
};

impl Batch<RunChanges> {
    pub(super) fn reset(
        &mut self,
        workflow: &mut Workflow,
        request: &ResetWorkflowExecutionRequest,
        to: Option<&ResetTo>,
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) -> Result<Option<Reply>, Reject> {
        let named = request.workflow_execution.as_ref().map_or("", |execution| &execution.run_id);
        let base_id = find_run(workflow, named, reader)?;
        // Before the point is resolved: a retry would resolve it in the run that the first attempt
        // has created.
        if let Some(run_id) =
            workflow.runs.get(&base_id).and_then(|run| reset::repeated(&run.execution, request))
        {
            return Ok(Some(Reply::Reset { run_id }));
        }

        let found;
        let (base_id, request) = match to {
            Some(to) => {
                found = self.found(workflow, &base_id, request, to, reader)?;
                (find_run(workflow, &found.0, reader)?, &found.1)
            }
            None => (base_id, request),
        };

        // A deleted run may still wait for its messages or for the archive.
        let base_run = workflow.runs.get(&base_id);
        let Some(base_run) = base_run.filter(|run| !run.execution.is_deletion_requested) else {
            return Err(Reject::execution_not_found());
        };
        let base_state = base_run.execution.clone();
        let base_leader_state = base_run.leader_state.clone();
        // The Started event of a running workflow task is not written yet, but its id is counted.
        let is_due = base_run.leader_state.started.is_some()
            && base_state.tasks.pending.as_ref().is_some_and(|task| task.written);
        if let Some(run_id) = reset::repeated(&base_state, request) {
            return Ok(Some(Reply::Reset { run_id }));
        }

        // There is none if the latest run was deleted.
        let mut current = current_transaction(workflow, ctx);
        let is_current =
            current.as_ref().is_some_and(|current| current.execution.key() == base_state.key());
        let was_running = current.as_ref().is_some_and(|current| current.execution.is_running());

        let point = request.workflow_task_finish_event_id;
        let draft = match self.changes.draft.take() {
            None => ResetDraft::new(base_state.arc(), point, &ctx.run_id()),
            Some(draft) if is_stored(&draft, reader) => *draft,
            Some(_) => return Err(reset::outdated_draft()),
        };
        let new_run_id = draft.execution.run_id().to_owned();

        // This precedes the termination, which triggers the callbacks of any run but the base.
        if is_current && let Some(current) = &mut current {
            reset::record_in_base(current, &request.request_id, &new_run_id);
        }
        if was_running && let Some(current) = &mut current {
            reset::end_current(current, &request.reason);
        }

        let mut events = self.events(base_state.key(), reader)?;
        let before_termination = events.len();
        if is_current && let Some(current) = &current {
            events.extend(events_of(&current.records));
        }
        let next_event_id = base_state.next_event_id + i64::from(is_due);
        let base = Base { execution: &base_state, next_event_id, events: &events };

        reset::check(&base, request)?;
        if let Some(current) =
            current.as_ref().filter(|it| it.execution.origin.request_id == request.request_id)
        {
            return Ok(Some(Reply::Reset { run_id: current.execution.run_id().to_owned() }));
        }

        let excluded = reset::exclusions(request);
        let chain = self.later_events(workflow, &base, current.as_ref(), &excluded, reader)?;
        let mut later_events: Vec<&EncodedEvent> = Vec::new();
        if !reset::excludes_all(&excluded) {
            later_events.extend(base.events.iter().filter(|event| event.id >= point));
            later_events.extend(&chain);
        } else if is_current {
            // Events that were buffered when the run was terminated are always considered.
            later_events.extend(&base.events[before_termination..]);
        }

        let later_events = Reapplied { events: later_events, excluded: &excluded };
        let new = reset::begin(ctx, &base, request, draft, &later_events)?;
        validate(&new.records)?;

        // Nothing below can fail, so either all of the runs change or none.
        if (was_running || is_current)
            && let Some(mut current) = current
        {
            if was_running {
                decide::update::fail_not_reapplied(&mut current, &new.execution);
            }
            decide::finish_transaction(&mut current);
            self.accept(workflow, current, false);
        }
        if !is_current {
            let mut tx = Transaction::new(ctx, base_state, base_leader_state);
            reset::record_in_base(&mut tx, &request.request_id, &new_run_id);
            self.accept(workflow, tx, false);
        }
        self.begin(workflow, new);
        Ok(Some(Reply::Reset { run_id: new_run_id }))
    }

    /// Resolves a symbolic reset point to a run id and a request with an event id.
    fn found(
        &self,
        workflow: &Workflow,
        run_id: &Arc<str>,
        request: &ResetWorkflowExecutionRequest,
        to: &ResetTo,
        reader: &dyn StateReader,
    ) -> Result<(String, ResetWorkflowExecutionRequest), Reject> {
        let Some(run) = workflow.runs.get(run_id) else {
            return Err(Reject::execution_not_found());
        };
        let (base, point) = match to {
            ResetTo::Build { id, current_run_only } => {
                reset::point_of_build(&run.execution, id, *current_run_only)?
            }
            // A workflow that keeps running would otherwise outdate every draft.
            _ if let Some(draft) = &self.changes.draft => {
                (draft.base.run_id().to_owned(), draft.point)
            }
            ResetTo::FirstTask | ResetTo::LastTask => {
                let events = self.events(run.execution.key(), reader)?;
                (run_id.to_string(), reset::point_of_task(&events, *to == ResetTo::LastTask)?)
            }
        };

        let mut request = request.clone();
        request.workflow_execution.get_or_insert_default().run_id = base.clone();
        request.workflow_task_finish_event_id = point;
        Ok((base, request))
    }

    /// The events to reapply from the runs that continued the base.
    fn later_events(
        &self,
        workflow: &mut Workflow,
        base: &Base<'_>,
        current: Option<&Transaction<'_>>,
        excluded: &[everlog_proto::api::enums::v1::ResetReapplyExcludeType],
        reader: &dyn StateReader,
    ) -> Result<Vec<EncodedEvent>, Reject> {
        let mut later_events: Vec<EncodedEvent> = Vec::new();
        if reset::excludes_all(excluded) {
            return Ok(later_events);
        }

        let mut next = continued_by(base.execution).map(str::to_owned);
        let mut examined = 0;
        let mut bytes = 0;
        for _ in 0..HOPS_MAX {
            // As in Temporal, the chain ends at a run that was deleted.
            let Some(run_id) = next.and_then(|next| find_run(workflow, &next, reader).ok()) else {
                break;
            };
            let run =
                &workflow.runs.get(&run_id).ok_or_else(Reject::execution_not_found)?.execution;
            if run.is_deletion_requested {
                break;
            }
            let mut events =
                prefetch::reappliable(&self.changes.prefetched, run.key(), excluded, reader)?;
            events.extend(self.added_events(run.key()));
            if let Some(current) =
                current.filter(|current| current.execution.key().run_id == run_id)
            {
                events.extend(events_of(&current.records));
            }

            examined += run.history_length() as usize;
            bytes += events.iter().map(|event| event.bytes.len()).sum::<usize>();
            if examined > LATER_EVENTS_MAX || bytes > LATER_BYTES_MAX {
                return Err(Reject::InvalidArgument(format!(
                    "the runs that follow have more than {LATER_EVENTS_MAX} events, or more than {LATER_BYTES_MAX} \
                     bytes to reapply: reset a later one, or exclude signals and updates"
                )));
            }

            later_events.extend(events);
            next = continued_by(run).map(str::to_owned);
        }
        Ok(later_events)
    }

    /// The events of a run, with those that this batch has added.
    pub(super) fn events(
        &self,
        run: &RunKey,
        reader: &dyn StateReader,
    ) -> Result<Vec<EncodedEvent>, Reject> {
        let mut events = prefetch::history(&self.changes.prefetched, run, 1, reader)?;
        events.extend(self.added_events(run));
        Ok(events)
    }

    fn added_events(&self, run: &RunKey) -> impl Iterator<Item = EncodedEvent> {
        events_of(
            self.changes.get(&run.run_id).map(|change| &change.records[..]).unwrap_or_default(),
        )
    }
}

/// The outcome of a child's chain, for a parent created by a reset. `Done` if the child is running
/// and will report its close. Fails while its last event is lost, because an operator may still
/// restore it.
pub(super) fn end_of_chain(
    workflow: &Workflow,
    first_run_id: &str,
    prefetched: &[HistoryPrefix],
    reader: &dyn StateReader,
) -> Result<Outcome, Reject> {
    let Some(last) = last_of_chain(workflow, first_run_id, reader) else {
        return Ok(Outcome::Unknown);
    };
    if last.is_running() {
        return Ok(Outcome::Done);
    }

    let event = match &last.parent.report {
        Some(report) => Some(report.0.clone()),
        None => {
            let mut events =
                prefetch::history(prefetched, last.key(), last.close_event_id, reader)?;
            events.pop().map(|event| *event.decode().event)
        }
    };
    let child = Proto(message::execution_of(&last));
    Ok(event
        .map_or(Outcome::Unknown, |event| Outcome::Closed { child, event: Box::new(Proto(event)) }))
}

/// Whether the tables have the whole draft. Another leader may have discarded it.
fn is_stored(draft: &ResetDraft, reader: &dyn StateReader) -> bool {
    let row = reader.row(&draft::key(draft.execution.key()));
    row.and_then(|row| draft::steps(&row)) == Some(draft.steps)
}

fn events_of(records: &[Record]) -> impl Iterator<Item = EncodedEvent> {
    records.iter().flat_map(Record::events).map(EncodedEvent::into_owned)
}

/// Follows resets from a closed run to the run that now receives the outcomes of its children and
/// Nexus operations.
pub(super) fn successor(
    workflow: &mut Workflow,
    run_id: Arc<str>,
    reader: &dyn StateReader,
) -> Arc<str> {
    let mut found = run_id;
    for _ in 0..HOPS_MAX {
        let Some(run) = workflow.runs.get(&found) else { break };
        let next = run.execution.reset_run_id().to_owned();
        if run.execution.is_running() || next.is_empty() || workflow.load(&next, reader).is_none() {
            break;
        }
        found = next.into();
    }
    found
}
