//! Deduplicates requests across the runs of a workflow.
//!
//! A client retries a request whose reply was lost, with the same request id. A run stores the ids
//! of the requests it accepted. But by the time of the retry it may have continued as new, or
//! closed and been followed by another run, which would treat the retry as new: a duplicate signal,
//! or a second chain of runs. So earlier runs are checked as well, as far back as a retry can
//! reach. Their number is capped, so that requests to a heavily reused workflow id stay cheap. An
//! id that tells its creation time is also searched in the runs since then, which only a retry has.

use std::sync::Arc;

use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus, workflowservice::v1::UpdateWorkflowExecutionRequest,
};
use everlog_state::{base::reject::Reject, workflow::execution::Execution};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use super::{super::StateReader, Workflow, prefetch::HOPS_MAX};
use crate::{
    base::dedup::{CLIENT_RETRY_MAX, CLOCK_SKEW_MAX, RUNS_CHECKED_MAX, creation_time, is_uuid},
    workflow::{
        decide::{repeated_command, reset, signal, start, update},
        message::{Body, Message},
        reply::{Reply, UpdateReply},
        request::Request,
    },
};

/// Whether an earlier run has already received this message. Only runs that were open after it was
/// first sent are checked.
pub(super) fn is_duplicate(
    workflow: &Workflow,
    run_id: &str,
    message: &Message,
    reader: &dyn StateReader,
) -> bool {
    let (request_id, since) = match &message.body {
        Body::Signal { request, since, .. } => (&request.request_id, *since),
        Body::Cancel { request, since, .. } => (&request.request_id, *since),
        _ => return false,
    };
    if message.to_run == run_id || mutant::is(Mutant::MessageDedupeLost) {
        return false;
    }

    earlier_runs(workflow, run_id, since, request_id, reader).any(|run| {
        run.requests.signal_ids.contains_key(request_id) || run.requests.cancel_id == *request_id
    })
}

/// The reply to a client request that an earlier run has already accepted.
pub(super) fn answer(
    workflow: &Workflow,
    request: &Request,
    named_run: &str,
    now: Time,
    reader: &dyn StateReader,
) -> Option<Reply> {
    let current = workflow.current.as_deref()?;
    if mutant::is(Mutant::RequestDedupeLost) {
        return None;
    }

    let means_current = |execution: &Option<everlog_proto::api::common::v1::WorkflowExecution>| {
        execution.as_ref().is_none_or(|execution| execution.run_id.is_empty())
    };
    match request {
        Request::Update { request, .. } if named_run.is_empty() => {
            let reply = repeated_update(workflow, request, now, reader)?;
            return Some(Reply::Update(Box::new(UpdateReply {
                started: None,
                is_linked: true,
                ..reply
            })));
        }
        Request::UpdateWithStart { update, .. }
            if let Some(reply) = repeated_update(workflow, update, now, reader) =>
        {
            return Some(Reply::Update(Box::new(reply)));
        }
        _ => {}
    }

    if workflow.runs.get(current).is_some_and(|run| knows(&run.execution, request)) {
        return None;
    }

    let mut earlier = reachable_runs(workflow, current, request_id(request), now, reader)
        .filter(|run| knows(run, request))
        .filter_map(|run| whole(workflow, &run, reader));
    match request {
        Request::Start(request) => {
            earlier.find_map(|run| start::repeated_of(&run, &request.request_id))
        }
        Request::SignalWithStart(request) if !request.request_id.is_empty() => {
            let run = earlier.next()?;
            Some(start::signaled_already(&run))
        }
        Request::Signal(request)
            if !request.request_id.is_empty() && means_current(&request.workflow_execution) =>
        {
            let run = earlier.next()?;
            Some(Reply::Signaled { run_id: run.run_id().to_owned() })
        }
        Request::Cancel(request)
            if !request.request_id.is_empty() && means_current(&request.workflow_execution) =>
        {
            earlier.find(|run| run.requests.cancel_id == request.request_id)?;
            Some(Reply::Done)
        }
        Request::Once { id, request } if named_run.is_empty() => {
            let run = earlier.find(|run| run.requests.commands.contains(*id))?;
            Some(repeated_command(&run, request))
        }
        Request::Reset { request, .. }
            if named_run.is_empty() && !request.request_id.is_empty() =>
        {
            earlier
                .find_map(|run| reset::repeated(&run, request))
                .map(|run_id| Reply::Reset { run_id })
        }
        // An update that an earlier run did not complete was aborted, and its retry belongs to the
        // current run.
        Request::UpdateWithStart { start, update, .. } if !start.request_id.is_empty() => {
            let run = earlier.find(|run| run.origin.request_id == start.request_id)?;
            Some(Reply::Update(Box::new(update::completed(&run, update)?)))
        }
        _ => None,
    }
}

/// The outcome of an update whose request a closed run has accepted. `None` if the current run is
/// to handle it.
fn repeated_update(
    workflow: &Workflow,
    request: &UpdateWorkflowExecutionRequest,
    now: Time,
    reader: &dyn StateReader,
) -> Option<UpdateReply> {
    let body = request.request.as_ref()?;
    let update_id = &body.meta.as_ref()?.update_id;
    let current = loaded(workflow, workflow.current.as_deref()?)?;
    if body.request_id.is_empty() {
        // The official SDKs send only an update id, by default a UUID. A program that chooses
        // other ids, such as a counter, may use them again in each run.
        if !is_uuid(update_id) {
            return None;
        }
        let completer = reachable_runs(workflow, current.run_id(), update_id, now, reader)
            .take_while(|run| run.status() == WorkflowExecutionStatus::ContinuedAsNew)
            .find(|run| run.updates.completed.contains_key(update_id))?;
        return update::completed(&*whole(workflow, &completer, reader)?, request);
    }

    let runs = || {
        let earlier = reachable_runs(workflow, current.run_id(), &body.request_id, now, reader);
        std::iter::once(current.clone()).chain(earlier)
    };

    let (later_runs, accepter) =
        runs().enumerate().find(|(_, run)| run.requests.attached.contains_key(&body.request_id))?;
    let accepter = whole(workflow, &accepter, reader).filter(|run| !run.is_running())?;
    if let Some(reply) = update::completed(&accepter, request) {
        return Some(reply);
    }

    // It may have had some of its effect. Only a reset carries it into a later run.
    let latest = runs().take(later_runs + 1).filter_map(|run| whole(workflow, &run, reader)).find(
        |run| {
            let updates = &run.updates;
            updates.admitted.contains_key(update_id)
                || updates.accepted.contains_key(update_id)
                || updates.completed.contains_key(update_id)
        },
    )?;
    (!latest.is_running()).then(|| update::final_reply(&latest, update_id))
}

/// Whether a request from a batch has already had its effect. `run_id` is the run that it would
/// change now.
///
/// A batch repeats requests after an outage of any length, so the search goes back to
/// `since_run_id`, or without one to the start of the batch.
pub(super) fn is_done_by_batch(
    workflow: &Workflow,
    run_id: &str,
    request: &Request,
    (since, since_run_id): (Time, &str),
    reader: &dyn StateReader,
) -> Result<bool, Reject> {
    // A run deduplicates the requests that name it. But a query also finds the runs that the
    // batch's own resets have created, and their successors.
    let names_run = since_run_id.is_empty();
    let is_done: &dyn Fn(&Execution) -> bool = match request {
        Request::Reset { request, .. } if names_run => {
            &|run| run.resets.request_id == request.request_id
        }
        _ if names_run => return Ok(false),
        _ => &|run| knows(run, request),
    };

    let since = if names_run { since } else { Time(i64::MIN) };
    let earlier = earlier_runs(workflow, run_id, since, request_id(request), reader);
    for (hops, run) in loaded(workflow, run_id).into_iter().chain(earlier).enumerate() {
        if is_done(&run) {
            return Ok(true);
        }
        if run.run_id() == since_run_id {
            return Ok(false);
        }
        if hops == HOPS_MAX {
            let why = format!(
                "the workflow has had more than {HOPS_MAX} runs since the batch reached it"
            );
            return Err(Reject::FailedPrecondition(why));
        }
    }

    match request.inner() {
        _ if names_run => Ok(false),
        Request::Delete { .. } => Err(Reject::execution_not_found()),
        _ => Err(Reject::FailedPrecondition(
            "a run that may have had this operation has been deleted".into(),
        )),
    }
}

/// Whether this run has accepted the request itself, and so handles the duplicate.
fn knows(run: &Execution, request: &Request) -> bool {
    match request {
        Request::Start(request) => {
            run.origin.request_id == request.request_id
                || run.requests.attached.contains_key(&request.request_id)
        }
        Request::SignalWithStart(it) => {
            signal::has_received(run, &it.request_id, &it.signal_name, it.signal_input.as_ref())
        }
        Request::Signal(it) => {
            signal::has_received(run, &it.request_id, &it.signal_name, it.input.as_ref())
        }
        Request::Cancel(request) => run.requests.cancel_id == request.request_id,
        Request::Once { id, .. } => run.requests.commands.contains(*id),
        Request::Reset { request, .. } => reset::repeated(run, request).is_some(),
        Request::UpdateWithStart { start, .. } => run.origin.request_id == start.request_id,
        _ => true,
    }
}

/// The id of a start, a signal or a cancellation.
fn request_id(request: &Request) -> &str {
    match request {
        Request::Start(request) => &request.request_id,
        Request::SignalWithStart(request) => &request.request_id,
        Request::Signal(request) => &request.request_id,
        Request::Cancel(request) => &request.request_id,
        _ => "",
    }
}

fn loaded(workflow: &Workflow, run_id: &str) -> Option<Arc<Execution>> {
    workflow.runs.get(run_id).map(|run| run.execution.arc())
}

fn whole(
    workflow: &Workflow,
    partial: &Execution,
    reader: &dyn StateReader,
) -> Option<Arc<Execution>> {
    loaded(workflow, partial.run_id()).or_else(|| reader.execution(partial.key()))
}

/// The [earlier runs](earlier_runs) that the first attempt of a client's request may have reached.
fn reachable_runs<'a>(
    workflow: &'a Workflow,
    current: &str,
    request_id: &'a str,
    now: Time,
    reader: &'a dyn StateReader,
) -> impl Iterator<Item = Arc<Execution>> + 'a {
    let created = creation_time(request_id);
    let mut older = 0;
    earlier_runs(workflow, current, now - CLIENT_RETRY_MAX, request_id, reader)
        .take(HOPS_MAX)
        .take_while(move |run| {
            older += usize::from(created.is_none_or(|created| run.start_time < created));
            older <= RUNS_CHECKED_MAX
        })
}

/// The runs before this one that were open at `since` or later, the latest first. They may be
/// [partial](StateReader::execution_for_request), so that a request does not pay for all that they
/// carry.
fn earlier_runs<'a>(
    workflow: &'a Workflow,
    run_id: &str,
    since: Time,
    request_id: &'a str,
    reader: &'a dyn StateReader,
) -> impl Iterator<Item = Arc<Execution>> + 'a {
    let mut next = loaded(workflow, run_id);
    std::iter::from_fn(move || {
        let run = next.take()?;
        if run.start_time + CLOCK_SKEW_MAX < since || run.origin.previous_run_id.is_empty() {
            return None;
        }

        let previous = &run.origin.previous_run_id;
        next = loaded(workflow, previous)
            .or_else(|| reader.execution_for_request(&workflow.key.run(previous), request_id));
        next.clone()
    })
}
