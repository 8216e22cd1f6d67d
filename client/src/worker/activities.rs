//! Activity task handling, from the poll response to the completion request.

use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::workflowservice::v1::{
    PollActivityTaskQueueResponse, RespondActivityTaskCanceledRequest, RespondActivityTaskCompletedRequest,
    RespondActivityTaskFailedRequest,
};
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::heartbeat;
use super::shared::Shared;
use crate::activity::{Acx, HeartbeatState, Outcome, Task};
use crate::client::{Plan, rpc};
use crate::failure;
use crate::time::{from_wire, timestamp_to_system};

/// Total and per-attempt timeouts for reporting a result. Generous, because a lost result repeats the activity.
const REPORT_TOTAL: Duration = Duration::from_secs(120);
const REPORT_ATTEMPT: Duration = Duration::from_secs(5);

pub(super) async fn handle(
    shared: Arc<Shared>,
    polled: PollActivityTaskQueueResponse,
    slot: OwnedSemaphorePermit,
) {
    let heartbeats = HeartbeatState::new();
    if let Some(outcome) = run(&shared, &polled, &heartbeats).await {
        let details = heartbeats.details.borrow().clone();
        report(&shared, &polled, outcome, details).await;
    }
    drop(slot);
}

/// Runs one attempt. `None` if there is nothing to report: it timed out or will be completed asynchronously.
async fn run(
    shared: &Arc<Shared>,
    polled: &PollActivityTaskQueueResponse,
    heartbeats: &Arc<HeartbeatState>,
) -> Option<Outcome> {
    let task = to_task(polled);
    let Some(definition) = shared.registry.find_activity(&task.name) else {
        let message = format!("no activity named {:?} is registered with this worker", task.name);
        shared.report_error(&message);
        return Some(Outcome::Failed(Box::new(failure::plain(message, "UnknownActivity", true))));
    };
    let timeout = task.start_to_close;
    let reporter = heartbeat::Reporter {
        shared: Arc::clone(shared),
        heartbeats: Arc::clone(heartbeats),
        task_token: polled.task_token.clone(),
        heartbeat_timeout: task.heartbeat_timeout,
    };
    let acx = Acx::new(task, Arc::clone(heartbeats), shared.registry.deps());
    let (client, input) = (shared.client.clone(), polled.input.clone());
    // Spawned as a separate task, so that a panic fails only the attempt.
    let span = tracing::info_span!(
        "activity",
        activity = polled.activity_id,
        name = acx.name(),
        workflow = acx.workflow_id(),
        run = acx.run_id(),
        attempt = acx.attempt()
    );
    let mut running = tokio::spawn(
        async move {
            let attempt = (definition.run)(acx.clone(), input.as_ref());
            client.pool.interceptors.activity(&acx, attempt).await
        }
        .instrument(span),
    );
    let aborts = Abort(running.abort_handle());
    let reports = tokio::spawn(reporter.run());
    let reports = Abort(reports.abort_handle());
    let outcome = tokio::select! {
        joined = &mut running => Some(match joined {
            Ok(outcome) => outcome,
            Err(error) => {
                let message = match error.try_into_panic() {
                    Ok(panic) => failure::panic_message(&*panic),
                    Err(error) => error.to_string(),
                };
                Outcome::Failed(Box::new(failure::plain(message, failure::PANIC, true)))
            }
        }),
        // The server has timed out this attempt, or will have before a report could arrive.
        () = expires(timeout) => None,
        () = heartbeats.wait_for_async_completion() => None,
    };
    drop((aborts, reports));
    outcome
}

async fn expires(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => tokio::time::sleep(timeout).await,
        None => std::future::pending().await,
    }
}

/// Reports the outcome. A failure includes the last heartbeat `details`, which may not have been sent yet.
async fn report(
    shared: &Shared,
    polled: &PollActivityTaskQueueResponse,
    outcome: Outcome,
    details: Option<Payloads>,
) {
    let namespace = shared.client.namespace().to_owned();
    let identity = shared.client.pool.identity.clone();
    let task_token = polled.task_token.clone();
    let plan = Plan::slow(REPORT_ATTEMPT, REPORT_TOTAL);
    let pool = &shared.client.pool;
    let reported = match outcome {
        Outcome::Completed(result) => {
            let request = RespondActivityTaskCompletedRequest {
                task_token,
                result: Some(result),
                identity,
                namespace,
                ..Default::default()
            };
            rpc!(pool, plan, respond_activity_task_completed, request).map(drop)
        }
        Outcome::Failed(failure) => {
            let request = RespondActivityTaskFailedRequest {
                task_token,
                failure: Some(*failure),
                last_heartbeat_details: details,
                identity,
                namespace,
                ..Default::default()
            };
            rpc!(pool, plan, respond_activity_task_failed, request).map(drop)
        }
        Outcome::Cancelled => {
            let request =
                RespondActivityTaskCanceledRequest { task_token, identity, namespace, ..Default::default() };
            rpc!(pool, plan, respond_activity_task_canceled, request).map(drop)
        }
    };
    if let Err(error) = reported {
        if error.is_too_large() {
            let message = format!("the outcome of the activity is too large to report: {error}");
            let failure = Box::new(failure::plain(message, "TooLarge", false));
            Box::pin(report(shared, polled, Outcome::Failed(failure), None)).await;
            return;
        }
        tracing::debug!(activity = polled.activity_id, %error, "cannot report the outcome of an activity");
    }
}

fn to_task(polled: &PollActivityTaskQueueResponse) -> Task {
    let execution = polled.workflow_execution.clone().unwrap_or_default();
    Task {
        name: polled.activity_type.as_ref().map(|kind| kind.name.clone()).unwrap_or_default(),
        activity_id: polled.activity_id.clone(),
        workflow_id: execution.workflow_id,
        run_id: execution.run_id,
        attempt: u32::try_from(polled.attempt).unwrap_or(1).max(1),
        scheduled: timestamp_to_system(polled.scheduled_time.as_ref()),
        heartbeat_timeout: from_wire(polled.heartbeat_timeout.as_ref()).filter(|timeout| !timeout.is_zero()),
        start_to_close: from_wire(polled.start_to_close_timeout.as_ref())
            .filter(|timeout| !timeout.is_zero()),
        last_details: polled.heartbeat_details.clone(),
        header: polled.header.clone().unwrap_or_default().fields,
        token: polled.task_token.clone(),
    }
}

/// Aborts a Tokio task on drop.
struct Abort(tokio::task::AbortHandle);

impl Drop for Abort {
    fn drop(&mut self) {
        self.0.abort();
    }
}
