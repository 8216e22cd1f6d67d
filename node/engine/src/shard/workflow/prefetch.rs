//! Reads the histories that a request needs before it reaches the shard, because history may be on disk.
//!
//! Three requests need history: a reset, the repeated import of a run, and a reset parent's question whether its child
//! has closed. Histories are append-only, so a prefix stays valid while the request waits. The shard reads only the
//! events that were committed meanwhile. Prefetching never changes a decision: a prefix that does not match the run's
//! hash is ignored.

#[cfg(test)]
mod tests;

use std::{iter::successors, sync::Arc};

use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus as Status, workflowservice::v1::ResetWorkflowExecutionRequest,
};

use super::{
    super::{StateReader, actors::Actor},
    Workflow,
};
use crate::{
    base::key::{RunKey, WorkflowKey},
    entity::EntityRequest,
    workflow::{
        apply::hash_event,
        decide::reset,
        execution::Execution,
        message::Body,
        record::Event,
        request::{HistoryPrefix, Request, ResetTo},
        run_rows,
    },
};

/// Maximum reset or continue-as-new links that are followed.
pub(super) const HOPS_MAX: usize = 1_000;
/// Maximum events of later runs that a reset examines for reapplying. The shard is blocked meanwhile.
pub(super) const LATER_EVENTS_MAX: usize = 100_000;

/// Whether deciding the request may need history, so that it should pass through [`prefetch`].
pub fn needs_history(request: &EntityRequest) -> bool {
    match request {
        EntityRequest::Workflow(_, Request::Reset { .. } | Request::Import(_)) => true,
        EntityRequest::Workflow(_, Request::Message(message)) => {
            matches!(message.body, Body::HasChildClosed { .. })
        }
        _ => false,
    }
}

/// Wraps a request in [`Request::Prefetched`] if it needs stored history. May block on the disk.
pub fn prefetch(request: EntityRequest, reader: &dyn StateReader) -> EntityRequest {
    let EntityRequest::Workflow(key, request) = request else { return request };
    let whole = |run: Arc<Execution>| read(&run, 1, reader);
    let histories: Vec<HistoryPrefix> = match &request {
        Request::Reset { request, to } => {
            runs_of_reset(&key, request, to.as_ref(), reader).into_iter().flatten().map(whole).collect()
        }
        Request::Import(import) => {
            reader.execution(&key.run(&import.run_id)).map(whole).into_iter().collect()
        }
        Request::Message(message) => match &message.body {
            Body::HasChildClosed { first_run_id } => {
                let last = last_of_chain(&<Workflow as Actor>::load(&key, reader), first_run_id, reader);
                let closed = last.filter(|run| !run.is_running() && run.parent.report.is_none());
                closed.map(|run| read(&run, run.close_event_id, reader)).into_iter().collect()
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    };
    if histories.is_empty() {
        return (key, request).into();
    }
    (key, Request::Prefetched { request: Box::new(request), histories }).into()
}

fn read(run: &Execution, from: i64, reader: &dyn StateReader) -> HistoryPrefix {
    let rows = reader.history_rows(run.key(), from);
    HistoryPrefix { run: run.key().clone(), from, to: run.history_length(), hash: run.history_hash, rows }
}

/// The base run of a reset, and the runs that continued it if their events are reapplied.
fn runs_of_reset(
    key: &WorkflowKey,
    request: &ResetWorkflowExecutionRequest,
    to: Option<&ResetTo>,
    reader: &dyn StateReader,
) -> Option<Vec<Arc<Execution>>> {
    let run = |run_id: &str| reader.execution(&key.run(run_id));
    let mut base = match request.workflow_execution.as_ref().map_or("", |execution| &execution.run_id) {
        "" => run(&reader.current(key)?)?,
        named => run(named)?,
    };
    if let Some(ResetTo::Build { id, current_run_only }) = to {
        base = run(&reset::point_of_build(&base, id, *current_run_only).ok()?.0)?;
    }
    let hops = if reset::excludes_all(&reset::exclusions(request)) { 0 } else { HOPS_MAX };
    let next = |last: &Execution| {
        (last.status == Status::ContinuedAsNew as i32).then(|| run(&last.new_run_id)).flatten()
    };
    let mut events = 0;
    let later = successors(next(&base), |last| next(last)).take(hops).take_while(|run| {
        let is_examined = events <= LATER_EVENTS_MAX;
        events += run.history_length() as usize;
        is_examined
    });
    Some(std::iter::once(base).chain(later).collect())
}

/// The stored events of a run from id `from` on. Reads from the tables only those that `prefetched` lacks.
pub(super) fn history(
    prefetched: &[HistoryPrefix],
    run: &RunKey,
    from: i64,
    reader: &dyn StateReader,
) -> Vec<Event> {
    let prefix = prefetched.iter().find(|prefix| prefix.run == *run && prefix.from == from);
    prefix.and_then(|prefix| complete(prefix, reader)).unwrap_or_else(|| reader.history(run, from))
}

/// Appends the events that were committed after a prefix was read. `None` if the run has been replaced since.
fn complete(prefix: &HistoryPrefix, reader: &dyn StateReader) -> Option<Vec<Event>> {
    let HistoryPrefix { run, from, to, hash, rows } = prefix;
    let stored = reader.execution(run)?;
    let newer = if stored.history_length() > *to { reader.history(run, to + 1) } else { Vec::new() };
    let mut events = Vec::new();
    for row in rows {
        events.extend(run_rows::events_of(row, *from).ok()?);
    }
    // The rows were read after the state, so they may be ahead of it.
    events.retain(|event| event.event.event_id <= *to);
    let is_complete = events.len() as i64 == to - from + 1;
    let is_same_run = newer.iter().fold(*hash, hash_event) == stored.history_hash;
    events.extend(newer);
    (is_complete && is_same_run).then_some(events)
}

/// The latest run of a chain. It is searched from both ends, because earlier and later runs may have been deleted.
pub(super) fn last_of_chain(
    workflow: &Workflow,
    first_run_id: &str,
    reader: &dyn StateReader,
) -> Option<Arc<Execution>> {
    let read = |run_id: &str| match workflow.runs.get(run_id) {
        Some(run) => Some(run.execution.arc()),
        None => reader.execution(&workflow.key.run(run_id)),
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
