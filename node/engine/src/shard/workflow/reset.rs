//! A reset as a shard sees it: whose events are read, which runs change in the entry.

use std::{iter::successors, sync::Arc};

use everlog_proto::api::{
    history::v1::history_event::Attributes, workflowservice::v1::ResetWorkflowExecutionRequest,
};

use super::{
    super::{World, actors::Batch, proposer::prove},
    Workflow,
    decide::{RunChanges, current_turn, find_run},
};
use crate::{
    base::{codec::Proto, key::RunKey, reject::Reject, stamp::Stamp},
    workflow::{
        decide::{
            self,
            reset::{self, Base, Reapplied},
        },
        execution::Execution,
        message::{self, Outcome},
        record::{Event, Record},
        reply::Reply,
        request::ResetTo,
        turn::Turn,
    },
};

/// How many resets of a parent, or runs of a chain, are followed.
const HOPS_MAX: usize = 1_000;
/// How many events of later runs are looked at. Nothing else happens in the shard meanwhile.
const BEHIND_EVENTS_MAX: usize = 100_000;

impl Batch<RunChanges> {
    pub(super) fn reset(
        &mut self,
        workflow: &mut Workflow,
        request: &ResetWorkflowExecutionRequest,
        to: Option<&ResetTo>,
        stamp: &Stamp<'_>,
        world: &dyn World,
    ) -> Result<Option<Reply>, Reject> {
        let named = request.workflow_execution.as_ref().map_or("", |execution| &execution.run_id);
        let base_id = find_run(workflow, named, world)?;
        let found;
        let (base_id, request) = match to {
            Some(to) => {
                found = self.found(workflow, &base_id, request, to, world)?;
                (find_run(workflow, &found.0, world)?, &found.1)
            }
            None => (base_id, request),
        };
        let Some(base_run) = workflow.runs.get(&base_id) else { return Err(Reject::execution_not_found()) };
        let (base_state, base_volatile) = (base_run.execution.clone(), base_run.volatile.clone());
        // The start of a task that a worker holds is not written yet, but counted.
        let is_due = base_run.volatile.started.is_some()
            && base_state.tasks.owed.as_ref().is_some_and(|task| task.written);
        if let Some(run_id) = reset::repeated(&base_state, request) {
            return Ok(Some(Reply::Reset { run_id }));
        }
        let Some(mut current) = current_turn(workflow, stamp) else {
            return Err(Reject::workflow_not_found(&workflow.key.workflow_id));
        };
        let is_current = *current.execution.key() == *base_state.key();
        let was_running = current.execution.is_running();
        if was_running {
            reset::end_current(&mut current, &request.reason);
        }
        let mut base = Base {
            execution: &base_state,
            next_event_id: base_state.next_event_id + i64::from(is_due),
            events: self.events(base_state.key(), world),
        };
        if is_current {
            base.events.extend(events_of(&current.records).cloned());
        }
        reset::check(&base, request)?;
        if current.execution.origin.request_id == request.request_id {
            return Ok(Some(Reply::Reset { run_id: current.execution.run_id().to_owned() }));
        }
        let excluded = reset::exclusions(request);
        let chain = self.behind(workflow, &base, &current, &excluded, world)?;
        let point = request.workflow_task_finish_event_id;
        let mut behind: Vec<&Event> = Vec::new();
        if !reset::excludes_all(&excluded) {
            behind.extend(base.events.iter().filter(|event| event.event.event_id >= point));
            behind.extend(&chain);
        } else if is_current {
            // What was waiting for its place when the run was ended is looked at in any case.
            behind.extend(events_of(&current.records));
        }
        let new_run_id = stamp.run_id();
        let behind = Reapplied { events: behind, excluded: &excluded };
        let new = reset::begin(stamp, &base, request, &new_run_id, behind)?;
        prove(&new.records)?;
        if was_running {
            decide::update::fail_left_out(&mut current, &new.execution);
        }
        if is_current {
            reset::note(&mut current, &request.request_id, &new_run_id);
        }
        if was_running || is_current {
            decide::settle(&mut current);
            self.take(workflow, current, false);
        }
        if !is_current {
            let mut noted = Turn::new(stamp, base_state, base_volatile);
            reset::note(&mut noted, &request.request_id, &new_run_id);
            self.take(workflow, noted, false);
        }
        self.begin(workflow, new);
        Ok(Some(Reply::Reset { run_id: new_run_id }))
    }

    /// The run and the point that are meant by what happened there.
    fn found(
        &self,
        workflow: &Workflow,
        run_id: &Arc<str>,
        request: &ResetWorkflowExecutionRequest,
        to: &ResetTo,
        world: &dyn World,
    ) -> Result<(String, ResetWorkflowExecutionRequest), Reject> {
        let Some(run) = workflow.runs.get(run_id) else { return Err(Reject::execution_not_found()) };
        let (base, point) = match to {
            ResetTo::Build { id, current_run_only } => {
                reset::point_of_build(&run.execution, id, *current_run_only)?
            }
            ResetTo::FirstTask | ResetTo::LastTask => {
                let events = self.events(run.execution.key(), world);
                (run_id.to_string(), reset::point_of_task(&events, *to == ResetTo::LastTask)?)
            }
        };
        let mut request = request.clone();
        request.workflow_execution.get_or_insert_default().run_id = base.clone();
        request.workflow_task_finish_event_id = point;
        Ok((base, request))
    }

    /// The events of the runs that continued the base.
    fn behind(
        &self,
        workflow: &mut Workflow,
        base: &Base<'_>,
        current: &Turn<'_>,
        excluded: &[everlog_proto::api::enums::v1::ResetReapplyExcludeType],
        world: &dyn World,
    ) -> Result<Vec<Event>, Reject> {
        let mut behind: Vec<Event> = Vec::new();
        if reset::excludes_all(excluded) {
            return Ok(behind);
        }
        let mut next = continued_by(base.events.last());
        for _ in 0..HOPS_MAX {
            let Some(run_id) = next else { break };
            let run_id = find_run(workflow, &run_id, world)?;
            behind.extend(self.events(&workflow.key.run(&run_id), world));
            if *current.execution.key().run_id == *run_id {
                behind.extend(events_of(&current.records).cloned());
            }
            next = continued_by(behind.last());
            if behind.len() > BEHIND_EVENTS_MAX {
                return Err(Reject::InvalidArgument(format!(
                    "the runs that follow have more than {BEHIND_EVENTS_MAX} events: reset a later one, or exclude signals \
                     and updates"
                )));
            }
        }
        Ok(behind)
    }

    /// The events of a run, with those that this batch has added.
    pub(super) fn events(&self, run: &RunKey, world: &dyn World) -> Vec<Event> {
        let mut events = world.history(run, 1);
        let added = self.changes.get(&run.run_id).map(|change| &change.records[..]).unwrap_or_default();
        events.extend(events_of(added).cloned());
        events
    }
}

/// How a child has ended, for a parent that a reset has made. `Done` if it runs, and will tell by itself.
pub(super) fn end_of_chain(workflow: &Workflow, first_run_id: &str, world: &dyn World) -> Outcome {
    let Some(last) = last_of_chain(workflow, first_run_id, world) else { return Outcome::Unknown };
    if last.is_running() {
        return Outcome::Done;
    }
    let event = last.parent.report.as_ref().map(|report| report.0.clone()).or_else(|| {
        let mut events = world.history(last.key(), last.close_event_id);
        events.pop().map(|event| *event.event)
    });
    let child = Proto(message::itself(&last));
    event.map_or(Outcome::Unknown, |event| Outcome::Closed { child, event: Box::new(Proto(event)) })
}

/// The latest run of a chain. It is looked for from both ends: runs before it and after it may be deleted.
fn last_of_chain(workflow: &Workflow, first_run_id: &str, world: &dyn World) -> Option<Arc<Execution>> {
    let read = |run_id: &str| match workflow.runs.get(run_id) {
        Some(run) => Some(run.execution.arc()),
        None => world.execution(&workflow.key.run(run_id)),
    };
    let next = |run: &Execution| match run.reset_run_id() {
        "" => read(&run.new_run_id),
        made => read(made),
    };
    let back =
        successors(workflow.current.as_deref().and_then(read), |run| read(&run.origin.previous_run_id));
    let last = back.take(HOPS_MAX).find(|run| run.start.first_execution_run_id == first_run_id);
    let last = last.or_else(|| successors(read(first_run_id), |run| next(run)).take(HOPS_MAX).last());
    last.filter(|run| !run.deleted && run.new_run_id.is_empty() && !run.is_ended_by_reset())
}

fn events_of(records: &[Record]) -> impl Iterator<Item = &Event> {
    records.iter().filter_map(|record| match record {
        Record::Event(event) | Record::Flushed(event) => Some(event),
        Record::Internal(_) => None,
    })
}

fn continued_by(last: Option<&Event>) -> Option<String> {
    match last?.event.attributes.as_ref()? {
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a) => Some(a.new_execution_run_id.clone()),
        _ => None,
    }
}

/// The run that resets have made of a closed one, for its children to talk to.
pub(super) fn successor(workflow: &mut Workflow, run_id: Arc<str>, world: &dyn World) -> Arc<str> {
    let mut found = run_id;
    for _ in 0..HOPS_MAX {
        let Some(run) = workflow.runs.get(&found) else { break };
        let next = run.execution.reset_run_id().to_owned();
        if run.execution.is_running() || next.is_empty() || workflow.load(&next, world).is_none() {
            break;
        }
        found = next.into();
    }
    found
}
