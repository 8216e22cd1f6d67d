//! Request handling on the leader: dispatches each request to its handler, one file per feature.
//!
//! A handler gets a [`Transaction`] on the run, and either rejects the request before adding
//! anything or adds events and records. Nothing here blocks, reads a clock or does I/O.
//!
//! The modules form layers. [`workflow_task`] schedules the tasks that most features need, so it is
//! below them. [`command`] and [`task_response`] call the features, so they are above.

pub mod activity;
pub mod attributes;
pub mod callback;
pub mod cancel;
pub mod child;
pub mod claim;
pub mod command;
pub mod continue_as_new;
pub mod delete;
pub mod deliver;
pub mod external;
mod history_limit;
pub mod import;
mod local_activity;
pub mod nexus;
pub mod options;
pub mod pause;
pub mod query;
pub mod reset;
pub mod retention;
pub mod retry;
pub mod signal;
pub mod start;
pub mod task_response;
pub mod terminate;
pub mod time_skipping;
pub mod timer;
pub mod update;
mod update_delivery;
mod validate;
pub mod wake;
pub mod workflow_task;

#[cfg(test)]
mod scenarios;

use everlog_proto::api::enums::v1::WorkflowTaskFailedCause;
use everlog_state::{
    activity::ActivityRecord,
    base::{
        event::{self, event_type},
        reject::Reject,
        token::TokenTask,
    },
    workflow::{
        execution::Execution,
        record::{InternalRecord, Record},
    },
};

use crate::{
    deployment::WorkerVersion,
    workflow::{
        SERVER_IDENTITY,
        leader_state::LeaderState,
        reply::Reply,
        request::{Namespaces, Request},
        transaction::Transaction,
    },
};

/// The result of a handler: the reply, or `None` if the caller waits for a later one (a query, an
/// update).
pub type Decided = Result<Option<Reply>, Reject>;

/// The completed workflow task that the commands came with.
#[derive(Clone, Copy, Debug)]
pub struct CompletedTask<'a> {
    pub completed_event_id: i64,
    /// From its token.
    pub nonce: u64,
    pub identity: &'a str,
    /// The worker's build id, or empty.
    pub build_id: &'a str,
    /// The worker's queue for worker commands, or empty.
    pub control_queue: &'a str,
    /// The worker's deployment version.
    pub version: Option<&'a WorkerVersion>,
    pub namespaces: &'a Namespaces,
}

/// An invalid command. The workflow task fails with `cause`, and the worker receives `message`.
#[derive(Clone, Debug, PartialEq)]
pub struct BadCommand {
    pub cause: WorkflowTaskFailedCause,
    pub message: String,
    /// The command exceeds a size limit, so the run is terminated.
    pub terminates: bool,
    /// Only the RPC is rejected: the workflow task stays started.
    pub only_call: bool,
}

impl BadCommand {
    pub fn new(cause: WorkflowTaskFailedCause, message: impl Into<String>) -> BadCommand {
        BadCommand { cause, message: message.into(), terminates: false, only_call: false }
    }

    /// `Cause: message`, as it appears in the error and in the history.
    pub fn text(&self) -> String {
        let cause = cause_name(self.cause);
        if self.message.is_empty() { cause } else { format!("{cause}: {}", self.message) }
    }

    pub fn too_large(cause: WorkflowTaskFailedCause, message: impl Into<String>) -> BadCommand {
        BadCommand { terminates: true, ..BadCommand::new(cause, message) }
    }

    pub fn of_call(message: impl Into<String>) -> BadCommand {
        BadCommand {
            only_call: true,
            ..BadCommand::new(WorkflowTaskFailedCause::Unspecified, message)
        }
    }
}

/// Decides a request to an existing run. Starts are decided in [`start`], which may create one.
pub fn decide(tx: &mut Transaction<'_>, call: u64, request: &Request) -> Decided {
    update::restore(tx);

    match request {
        Request::Signal(request) => signal::signal(tx, request),
        Request::Cancel(request) => cancel::request_cancel(tx, request),
        Request::Terminate(request) => terminate::terminate(tx, request),
        Request::Delete { .. } => delete::delete(tx),
        Request::Purge { .. } => delete::purge(tx),
        Request::Expire { .. } => retention::expire(tx),
        Request::EndArchival { datasets, .. } => retention::end_archival(tx, *datasets),
        Request::EndArchivedDeletion { .. } => retention::end_archived_deletion(tx),
        Request::ResetSticky { .. } => workflow_task::reset_sticky(tx),

        Request::StartWorkflowTask(request) => workflow_task::start_task(tx, request),
        Request::CompleteWorkflowTask { token, request, namespaces } => {
            task_response::complete(tx, token, request, namespaces)
        }
        Request::CompletionTooLarge { token, request } => {
            task_response::too_large(tx, token, request)
        }
        Request::FailWorkflowTask { token, request } => task_response::fail(tx, token, request),
        Request::ReturnTask(token) => {
            match token.task {
                TokenTask::Activity { .. } => activity::undo_start(tx, token),
                _ => workflow_task::undo_start(tx, token),
            }
            Ok(Some(Reply::Done))
        }
        Request::EndLease(request, scheduled_event_id) => {
            match scheduled_event_id {
                Some(id) => activity::end_lease(tx, *id, request),
                None => workflow_task::end_lease(tx, request),
            }
            Ok(Some(Reply::Done))
        }
        Request::NoPoller { query: Some(id), sticky, .. } => query::no_poller(tx, *id, *sticky),
        Request::NoPoller { scheduled_event_id, .. } => {
            workflow_task::no_poller(tx, *scheduled_event_id)
        }

        Request::StartActivityTask(request) => activity::start_task(tx, request),
        Request::CompleteActivity { reference, request } => {
            activity::complete(tx, reference, request)
        }
        Request::FailActivity { reference, request } => activity::fail(tx, reference, request),
        Request::CancelActivity { reference, request } => activity::cancel(tx, reference, request),
        Request::HeartbeatActivity { reference, details, identity } => {
            activity::heartbeat(tx, reference, details.as_deref(), identity)
        }

        Request::PauseActivity(request) => activity::pause(tx, request),
        Request::UnpauseActivity(request) => activity::unpause(tx, request),
        Request::ResetActivity(request) => activity::reset(tx, request),
        Request::UpdateActivityOptions(request) => activity::update_options(tx, request),
        Request::UpdateOptions(request) => options::update(tx, request),
        Request::PauseWorkflow(request) => pause::pause(tx, request),
        Request::UnpauseWorkflow(request) => pause::unpause(tx, request),
        Request::Once { id, request } => {
            if tx.execution.requests.commands.contains(*id) {
                return Ok(Some(repeated_command(&tx.execution, request)));
            }

            let reply = decide(tx, call, request)?;
            tx.record(InternalRecord::Command(*id));
            Ok(reply)
        }

        Request::Query { query, reject, timeout_ms, .. } => {
            query::query(tx, call, query, *reject, *timeout_ms)
        }
        Request::Replay { replay, timeout_ms, .. } => query::replay(tx, call, replay, *timeout_ms),
        Request::StartQueryTask(request) => query::start_task(tx, request),
        Request::AnswerQuery { token, request } => query::answer(tx, token, request),

        Request::Update { request, timeout_ms } => update::update(tx, call, request, *timeout_ms),
        Request::PollUpdate { update_id, stage, timeout_ms, .. } => {
            update::poll(tx, call, update_id, *stage, *timeout_ms)
        }

        Request::Message(message) => deliver::deliver(tx, message),
        Request::Delivered { key, outcome, namespace, .. } => {
            deliver::delivered(tx, *key, outcome, namespace)
        }

        Request::Wake => wake::wake(tx),
        Request::Flush => {
            workflow_task::record_start(tx);
            Ok(Some(Reply::Done))
        }

        Request::Start(_)
        | Request::SignalWithStart(_)
        | Request::UpdateWithStart { .. }
        | Request::Reset { .. }
        | Request::Import(_)
        | Request::Discard { .. }
        | Request::Prefetched { .. }
        | Request::Batched { .. }
        | Request::Read { .. }
        | Request::ReadForReplay { .. }
        | Request::Watch { .. } => {
            Err(Reject::Internal(format!("{} is not decided by a run", request.kind())))
        }
    }
}

/// The reply to an operator command that has already succeeded on this run.
pub fn repeated_command(execution: &Execution, request: &Request) -> Reply {
    match request {
        Request::UpdateActivityOptions(request) => activity::current_options(execution, request),
        _ => Reply::Done,
    }
}

/// The cause as Temporal spells it in messages: `BadStartTimerAttributes`.
fn cause_name(cause: WorkflowTaskFailedCause) -> String {
    let name = cause.as_str_name().trim_start_matches("WORKFLOW_TASK_FAILED_CAUSE_");
    let word = |word: &str| match word.split_at_checked(1) {
        Some((first, rest)) => format!("{first}{}", rest.to_ascii_lowercase()),
        None => String::new(),
    };
    name.split('_').map(word).collect()
}

/// Finishes a transaction: enforces the limits on buffered events, schedules and answers updates,
/// unblocks the queries of a closed run (no workflow task will carry them), skips time, and records
/// the started task.
pub fn finish_transaction(tx: &mut Transaction<'_>) {
    enforce_limits(tx);
    pause::at_history_limit(tx);
    update::finish_transaction(tx);
    if !tx.execution.is_running() {
        query::unblock(tx);
    }
    time_skipping::finish_transaction(tx);
    workflow_task::record_start_if_needed(tx);
}

fn enforce_limits(tx: &mut Transaction<'_>) {
    let limits = tx.ctx.limits;
    let execution = &tx.execution;
    if !execution.is_running() {
        return;
    }

    let overflows = execution.tasks.buffered.len() > limits.buffered_events_max
        || execution.buffered_bytes() > limits.buffered_bytes_max;
    if overflows && tx.leader_state.started.is_some() {
        let cause = WorkflowTaskFailedCause::ForceCloseCommand;
        workflow_task::fail_started(tx, cause, None, SERVER_IDENTITY);
        tx.flush_buffer();
        workflow_task::schedule_if_needed(tx);
    }
}

/// The values that [`exceeded_limit`] needs from before a transaction.
pub struct Before {
    history_bytes: i64,
    is_started: bool,
}

impl Before {
    pub fn capture(execution: &Execution, leader_state: &LeaderState) -> Before {
        Before {
            history_bytes: execution.history_bytes,
            is_started: leader_state.started.is_some(),
        }
    }
}

/// The termination reason, if the run exceeds a size or count limit. The transaction must then be
/// discarded, the run terminated and the request rejected. The history size is that before the
/// transaction; the event count excludes trailing events of the types that can be buffered.
pub fn exceeded_limit(tx: &Transaction<'_>, before: &Before) -> Option<&'static str> {
    let execution = &tx.execution;
    let limits = tx.ctx.limits;
    let is_started = tx.leader_state.started.is_some();
    if !execution.is_running() || (tx.records.is_empty() && is_started == before.is_started) {
        return None;
    }

    // The Started event is written only with the task's completion, but counts already.
    let started = tx.leader_state.started.as_ref().is_some_and(|task| task.attempt == 1);
    let unseen = tx.records.iter().rev().map_while(|record| match record {
        Record::Event(record) => event::waits_for_task(event_type(&record.event)).then_some(1),
        Record::Internal(_) => Some(0),
        Record::Flushed(_) | Record::Copied(_) | Record::Drafted { .. } => None,
    });
    let events = execution.history_length() + i64::from(started) - unseen.sum::<i64>();

    let grows_state = |record: &Record| {
        matches!(
            record,
            Record::Internal(
                InternalRecord::Activity(
                    _,
                    ActivityRecord::Heartbeat { .. } | ActivityRecord::AttemptFailed { .. }
                ) | InternalRecord::Buffered(_)
            )
        )
    };

    if tx.records.iter().any(grows_state) && execution.state_bytes() > limits.state_bytes_max {
        Some("Workflow mutable state size exceeds limit.")
    } else if history_limit::applies(tx) {
        None
    } else if before.history_bytes > limits.history_bytes_max {
        Some("Workflow history size exceeds limit.")
    } else if events > limits.history_events_max {
        Some("Workflow history count exceeds limit.")
    } else {
        None
    }
}

/// Terminates a run that exceeds a limit.
pub fn terminate_over_limit(tx: &mut Transaction<'_>, reason: &str) -> Reply {
    terminate::end(tx, reason, None, SERVER_IDENTITY, Vec::new());
    finish_transaction(tx);
    Reply::Rejected(Reject::InvalidArgument(reason.to_owned()))
}
