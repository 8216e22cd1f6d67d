//! The calls of a queue's owner to the shard of a task, with their retries. The requests and their
//! handlers are in [`shard_rpc`](super::shard_rpc).

use everlog_engine::{
    delivery::Reason,
    queue::{Match, Rejection, TaskKey, routed},
    workflow::{decide::activity::attach_input, request::Request},
};
use everlog_state::base::{reject::Reject, token::TaskToken};
use everlog_types::key::RunKey;

use super::{
    DispatchedTask,
    shard_rpc::{ReportNoPoller, RequestOffer, ReturnTask, StartTask, StartedTask},
};
use crate::drivers::{context::NodeContext, history};

/// The reason why a match has produced no task.
pub(super) enum StartError {
    NotStarted,
    /// The task may have started: its leader has failed, or its input could not be read.
    InDoubt,
}

/// Asks the shard of a matched task to record it as started. Returns `None` if the task is no
/// longer pending.
pub(super) async fn start_task(
    context: &NodeContext,
    matched: &Match,
) -> Result<Option<DispatchedTask>, StartError> {
    let request = matched.start_request(routed(&context.machine.deployments().read(), matched));
    let shard = context.router.shard_of_slot(request.entity().slot());
    let Some(start) = StartTask::new(request) else { return Ok(None) };

    let leader = context.rpc.leader(shard).map_err(|_| StartError::NotStarted)?;
    let mut started = context.rpc.call(leader, start).await.map_err(|reject| match reject {
        Reject::Unavailable(_) => StartError::InDoubt,
        _ => StartError::NotStarted,
    })?;
    if let Some(StartedTask::Activity(task, Some(event_id))) = &mut started {
        match history::event(context, &matched.task.key.run, *event_id).await {
            Ok(event) => attach_input(&mut task.0, event),
            // The attempt times out. Returning the task would offer it again at once.
            Err(Reject::DataLoss(_)) => {
                report_given_up(context, &matched.task.key.run, Reason::Unreadable);
                return Ok(None);
            }
            Err(_) => return Err(StartError::InDoubt),
        }
    }
    Ok(started.map(DispatchedTask::from))
}

/// Reports to a task's shard that the queue has dropped the task.
pub(super) async fn report_rejected(context: &NodeContext, key: &TaskKey, reason: Rejection) {
    // A task of a namespace with too many queues returns with the periodic offer.
    if matches!(reason, Rejection::Expired | Rejection::Full) {
        return;
    }

    let Some(Request::NoPoller { run_id, scheduled_event_id, query, sticky }) =
        key.rejected(reason)
    else {
        return request_offer(context, &key.run).await;
    };
    let workflow = key.run.workflow.clone();
    let shard = context.router.shard_of_slot(workflow.slot());
    let report = ReportNoPoller { workflow, run_id, scheduled_event_id, query, sticky };
    // If the report is lost, the task times out on the sticky queue instead.
    let _ = context.rpc.call_leader(shard, report).await;
}

/// Asks the shard of a run to offer its pending tasks again soon.
pub(super) async fn request_offer(context: &NodeContext, run: &RunKey) {
    let shard = context.router.shard_of_slot(run.workflow.slot());
    if context.rpc.call_leader(shard, RequestOffer(run.clone())).await.is_err() {
        // No leader is known, but this node may be about to become it.
        context.offer_again(run);
    }
}

pub(super) async fn return_task(context: &NodeContext, task: TaskToken) -> Result<(), Reject> {
    context
        .rpc
        .call_leader(context.router.shard_of_slot(task.workflow().slot()), ReturnTask(task))
        .await
}

/// Counts and logs a started task that does not return, although no worker may have it.
pub(super) fn report_given_up(context: &NodeContext, run: &RunKey, reason: Reason) {
    context.metrics.task_given_up(reason);
    tracing::warn!(
        ?run,
        reason = reason.name(),
        "a started task may have reached no worker; if so, it waits for its timeout"
    );
}
