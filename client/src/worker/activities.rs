//! Activity task handling, from the poll response to the completion request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::workflowservice::v1::{
    PollActivityTaskQueueResponse, RespondActivityTaskCanceledRequest,
    RespondActivityTaskCompletedRequest, RespondActivityTaskFailedRequest,
};
use prost::Message as _;
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::heartbeat;
use super::leases::Hold;
use super::problems::unknown_activity;
use super::publishing;
use super::shared::{Phase, Shared};
use crate::activity::{Acx, HeartbeatState, Outbox, Outcome, Task};
use crate::client::{Plan, rpc};
use crate::codec;
use crate::error::ClientError;
use crate::failure;
use crate::time::{from_wire, timestamp_to_system};

/// Total and per-attempt timeouts for reporting a result. Generous, because a lost result repeats
/// the activity.
const REPORT_TOTAL: Duration = Duration::from_secs(120);
const REPORT_ATTEMPT: Duration = Duration::from_secs(5);
/// The time for which a result waits for a failing codec.
const REPORT_ENCODING: Duration = Duration::from_secs(10);
/// Maximum time for which flow control delays a result.
const DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) async fn handle(
    shared: Arc<Shared>,
    polled: PollActivityTaskQueueResponse,
    slot: OwnedSemaphorePermit,
    hold: Hold,
) {
    let task = to_task(&polled);
    let heartbeats = HeartbeatState::new();
    let began = Instant::now();
    let window = shared.windows.of(&task.run_id);
    if let Some(test) = &shared.problems.test
        && polled.retry_policy.as_ref().is_some_and(|retry| retry.maximum_attempts == 0)
        && time_to_close(&polled).is_none()
    {
        test.unlimited_attempt(&task.name, &task.run_id, &task.activity_id).await;
    }

    let Some(outcome) = run(&shared, &polled, &task, &heartbeats).await else { return };
    if let Outcome::Failed(failed) = &outcome {
        shared.problems.attempt_failed(&task, failed);
    }

    // The result of a standalone activity enters no workflow's buffer.
    let credits = match event_bytes(&polled, &outcome) {
        Some(bytes) if !task.workflow_id.is_empty() => tokio::select! {
            credits = window.acquire(bytes, delay_max(&polled, &task, began.elapsed())) => credits,
            () = shared.reached(Phase::Stopping) => None,
        },
        _ => None,
    };

    let details = heartbeats.details.borrow().clone();
    let is_recorded = report(&shared, &polled, outcome, details).await;

    // Only the credits are held until the result has left the buffer.
    drop((slot, hold));
    drop(polled);
    if is_recorded && credits.is_some() {
        window.flushed().await;
    }
}

/// The size of an outcome in the history. `None` for a failure that the server will retry, which
/// adds no event.
fn event_bytes(polled: &PollActivityTaskQueueResponse, outcome: &Outcome) -> Option<usize> {
    match outcome {
        Outcome::Completed(result) => Some(result.encoded_len()),
        Outcome::Cancelled => Some(0),
        Outcome::Failed(failed) => {
            let retry = polled.retry_policy.as_ref().zip(failure::retryable_kind(failed));
            let is_final = retry.is_none_or(|(retry, kind)| {
                (1..=polled.attempt).contains(&retry.maximum_attempts)
                    || retry.non_retryable_error_types.iter().any(|never| never == kind)
            });
            is_final.then(|| failed.encoded_len())
        }
    }
}

/// The part of the schedule-to-close timeout that was left when the attempt started.
fn time_to_close(polled: &PollActivityTaskQueueResponse) -> Option<Duration> {
    let timeout = from_wire(polled.schedule_to_close_timeout.as_ref())
        .filter(|timeout| !timeout.is_zero())?;
    let scheduled = timestamp_to_system(polled.scheduled_time.as_ref());
    let waited = timestamp_to_system(polled.started_time.as_ref()).duration_since(scheduled);
    Some(timeout.saturating_sub(waited.unwrap_or_default()))
}

/// The time for which a result may wait: well within the attempt's timeouts, which would repeat the
/// activity.
fn delay_max(polled: &PollActivityTaskQueueResponse, task: &Task, ran: Duration) -> Duration {
    let timeouts = task.start_to_close.into_iter().chain(time_to_close(polled));
    let left = timeouts.map(|timeout| timeout.saturating_sub(ran)).chain(task.heartbeat_timeout);
    left.map(|left| left / 4).fold(DELAY_MAX, Duration::min)
}

/// Runs one attempt. `None` if there is nothing to report: it timed out or will be completed
/// asynchronously.
async fn run(
    shared: &Arc<Shared>,
    polled: &PollActivityTaskQueueResponse,
    task: &Task,
    heartbeats: &Arc<HeartbeatState>,
) -> Option<Outcome> {
    let Some(definition) = shared.registry.find_activity(&task.name) else {
        return Some(Outcome::Failed(unknown_activity(&task.name)));
    };

    let timeout = task.start_to_close;
    let reporter = heartbeat::Reporter {
        shared: Arc::clone(shared),
        heartbeats: Arc::clone(heartbeats),
        name: task.name.clone(),
        task_token: polled.task_token.clone(),
        heartbeat_timeout: task.heartbeat_timeout,
    };

    let acx = Acx::new(task.clone(), Arc::clone(heartbeats), shared.registry.deps());
    if task.workflow_id.is_empty() {
        acx.outbox().send_modify(Outbox::discard);
    }
    let publisher = acx.clone();
    let client = shared.client.clone();
    let input = polled.input.clone();
    let span = tracing::info_span!(
        "activity",
        activity = polled.activity_id,
        name = acx.name(),
        workflow = acx.workflow_id(),
        run = acx.run_id(),
        attempt = acx.attempt()
    );

    // Spawned as a separate task, so that a panic fails only the attempt.
    let mut running = tokio::spawn(
        async move {
            let attempt = (definition.run)(acx.clone(), input.as_ref());
            client.pool.interceptors.activity(&acx, attempt).await
        }
        .instrument(span),
    );
    let aborts = Abort(running.abort_handle());
    let reports = tokio::spawn(reporter.clone().run());
    let reports = Abort(reports.abort_handle());

    let attempt = async {
        let outcome = tokio::select! {
            biased;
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
            () = expires(timeout) => {
                shared.problems.attempt_failed(task, &failure::timed_out("it exceeded its start-to-close timeout"));
                publisher.outbox().send_modify(Outbox::discard);
                None
            }
            () = heartbeats.wait_for_async_completion() => {
                reports.0.abort();
                tokio::select! {
                    () = reporter.leave_open(task.last_details.clone()) => {}
                    () = expires(timeout) => {}
                }
                None
            }
            () = shared.reached(Phase::HandingBack) => {
                Some(Outcome::Failed(Box::new(failure::handed_back())))
            }
        };

        drop(aborts);
        publisher.outbox().send_modify(|outbox| outbox.is_closed = true);
        outcome
    };

    // The workflow must have the items before it learns the outcome.
    let (outcome, sent) = tokio::join!(attempt, publishing::send_items(&shared.client, &publisher));
    drop(reports);
    match (outcome, sent) {
        // Another attempt helps only if no node has answered.
        (Some(Outcome::Completed(_)), Err(error)) => {
            let message = format!("cannot publish to the workflow's stream: {error}");
            let is_retryable = matches!(error, ClientError::Unreachable { .. });
            Some(Outcome::Failed(Box::new(failure::plain(message, "PublishFailed", is_retryable))))
        }
        (outcome, _) => outcome,
    }
}

async fn expires(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => tokio::time::sleep(timeout).await,
        None => std::future::pending().await,
    }
}

/// Reports the outcome. A failure includes the last heartbeat `details`, which may not have been
/// sent yet. Returns whether the server has recorded it.
async fn report(
    shared: &Shared,
    polled: &PollActivityTaskQueueResponse,
    outcome: Outcome,
    details: Option<Payloads>,
) -> bool {
    let namespace = shared.client.namespace().to_owned();
    let identity = shared.client.pool.identity.clone();
    let task_token = polled.task_token.clone();
    let plan = Plan::slow(REPORT_ATTEMPT, REPORT_TOTAL).encoding_within(REPORT_ENCODING);
    let pool = &shared.client.pool;

    let reported = match outcome {
        Outcome::Completed(result) => {
            let request = RespondActivityTaskCompletedRequest {
                task_token,
                result: Some(result),
                resource_id: resource_id(polled),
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
                resource_id: resource_id(polled),
                identity,
                namespace,
                ..Default::default()
            };
            rpc!(pool, plan, respond_activity_task_failed, request).map(drop)
        }
        Outcome::Cancelled => {
            let request = RespondActivityTaskCanceledRequest {
                task_token,
                resource_id: resource_id(polled),
                identity,
                namespace,
                ..Default::default()
            };
            rpc!(pool, plan, respond_activity_task_canceled, request).map(drop)
        }
    };

    let Err(error) = reported else { return true };
    let name = polled.activity_type.as_ref().map_or("", |kind| &kind.name);
    shared.problems.request_failed("report the outcome of activity", name, &error);
    let outcome = if error.is_too_large() {
        let message = format!("the outcome of the activity is too large to report: {error}");
        Outcome::Failed(Box::new(failure::plain(message, "TooLarge", false)))
    } else if matches!(error, ClientError::Codec(_)) {
        codec_failed("encode the outcome")
    } else {
        return false;
    };
    Box::pin(report(shared, polled, outcome, None)).await
}

/// Fails the attempt of a task that the codecs cannot decode. Its retry may reach a worker that has
/// the key.
pub(super) async fn fail_undecodable(shared: &Shared, polled: &PollActivityTaskQueueResponse) {
    report(shared, polled, codec_failed("decode the task"), None).await;
}

/// A failure that needs no codec. It omits the codec's error, which may quote user data.
fn codec_failed(action: &str) -> Outcome {
    let message = format!("a payload codec of the worker failed to {action}; see the worker's log");
    Outcome::Failed(Box::new(codec::in_clear(failure::plain(message, "Codec", true))))
}

/// The entity that a report is about, by which a proxy may route it.
fn resource_id(polled: &PollActivityTaskQueueResponse) -> String {
    match polled.workflow_execution.as_ref().filter(|run| !run.workflow_id.is_empty()) {
        Some(run) => format!("workflow:{}", run.workflow_id),
        None => format!("activity:{}", polled.activity_id),
    }
}

fn to_task(polled: &PollActivityTaskQueueResponse) -> Task {
    let execution = polled.workflow_execution.clone().unwrap_or_default();
    Task {
        name: polled.activity_type.as_ref().map(|kind| kind.name.clone()).unwrap_or_default(),
        activity_id: polled.activity_id.clone(),
        workflow_id: execution.workflow_id,
        run_id: if execution.run_id.is_empty() {
            polled.activity_run_id.clone()
        } else {
            execution.run_id
        },
        attempt: u32::try_from(polled.attempt).unwrap_or(1).max(1),
        scheduled: timestamp_to_system(polled.scheduled_time.as_ref()),
        heartbeat_timeout: from_wire(polled.heartbeat_timeout.as_ref())
            .filter(|timeout| !timeout.is_zero()),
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
