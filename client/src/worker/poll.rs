//! Task queue pollers.
//!
//! A poller acquires a slot before it polls, so the worker never holds a task that it cannot start.
//! Errors never stop a poller: it backs off and fails over to the next node.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::enums::v1::TaskQueueKind;
use everlog_proto::api::taskqueue::v1::{PollerScalingDecision, TaskQueue};
use everlog_proto::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollNexusTaskQueueRequest,
    PollNexusTaskQueueResponse, PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
};
use prost::Name;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Request, Response, Status};

use super::leases::Hold;
use super::scaling::Scaling;
use super::shared::{Phase, Shared, Slots};
use super::{
    Version, activities as activity_tasks, operations as operation_tasks,
    workflows as workflow_tasks,
};
use crate::Severity;
use crate::client::Route;
use crate::codec::{CODEC_RETRY_MIN, retry_codecs};
use crate::replay::command::to_queue;
use crate::retry::Backoff;

/// The server answers a long poll within a minute.
const POLL_TIMEOUT: Duration = Duration::from_secs(70);
const FIRST_WAIT: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum backoff after an error that a retry is unlikely to fix.
const REJECTED_WAIT_MAX: Duration = Duration::from_secs(30);
/// Time a stopping worker waits for the server to complete its polls, so that no dispatched task is
/// lost.
const LAST_POLL_MAX: Duration = Duration::from_secs(2);

pub(super) async fn workflows(shared: Arc<Shared>, scaling: Arc<Scaling>, at: usize, sticky: bool) {
    let task_queue = match shared.sticky_queue.clone() {
        Some(name) if sticky => TaskQueue {
            name,
            kind: TaskQueueKind::Sticky as i32,
            normal_name: shared.queue.clone(),
        },
        _ => to_queue(shared.queue.clone()),
    };
    let request = PollWorkflowTaskQueueRequest {
        namespace: shared.client.namespace().to_owned(),
        task_queue: Some(task_queue),
        identity: shared.client.pool.identity.clone(),
        worker_instance_key: shared.instance.clone(),
        deployment_options: shared.version.as_ref().map(Version::to_wire),
        ..Default::default()
    };

    run(
        &shared,
        &shared.workflow_slots,
        &scaling,
        at,
        |route, hold| {
            let mut stub = shared.client.pool.stub(route);
            let request = hold.label(with_timeout(request.clone()));
            async move { stub.poll_workflow_task_queue(request).await }
        },
        |task: &PollWorkflowTaskQueueResponse| {
            (task.task_token.is_empty(), task.poller_scaling_decision)
        },
        |task, slot, hold| shared.spawn(workflow_task(Arc::clone(&shared), task, slot, hold)),
    )
    .await;
}

async fn workflow_task(
    shared: Arc<Shared>,
    mut task: PollWorkflowTaskQueueResponse,
    slot: OwnedSemaphorePermit,
    hold: Hold,
) {
    // Otherwise the server will redeliver the task, possibly to a worker that has the key.
    if decode(&shared, &mut task).await {
        workflow_tasks::handle(shared, task, slot, hold).await;
    }
}

pub(super) async fn activities(shared: Arc<Shared>, scaling: Arc<Scaling>, at: usize) {
    let request = PollActivityTaskQueueRequest {
        namespace: shared.client.namespace().to_owned(),
        task_queue: Some(to_queue(shared.queue.clone())),
        identity: shared.client.pool.identity.clone(),
        worker_instance_key: shared.instance.clone(),
        deployment_options: shared.version.as_ref().map(Version::to_wire),
        ..Default::default()
    };

    run(
        &shared,
        &shared.activity_slots,
        &scaling,
        at,
        |route, hold| {
            let mut stub = shared.client.pool.stub(route);
            let request = hold.label(with_timeout(request.clone()));
            async move { stub.poll_activity_task_queue(request).await }
        },
        |task: &PollActivityTaskQueueResponse| {
            (task.task_token.is_empty(), task.poller_scaling_decision)
        },
        |task, slot, hold| shared.spawn(activity_task(Arc::clone(&shared), task, slot, hold)),
    )
    .await;
}

async fn activity_task(
    shared: Arc<Shared>,
    mut task: PollActivityTaskQueueResponse,
    slot: OwnedSemaphorePermit,
    hold: Hold,
) {
    if decode(&shared, &mut task).await {
        activity_tasks::handle(shared, task, slot, hold).await;
    } else {
        activity_tasks::fail_undecodable(&shared, &task).await;
    }
}

pub(super) async fn operations(shared: Arc<Shared>, scaling: Arc<Scaling>, at: usize) {
    let request = PollNexusTaskQueueRequest {
        namespace: shared.client.namespace().to_owned(),
        task_queue: Some(to_queue(shared.queue.clone())),
        identity: shared.client.pool.identity.clone(),
        worker_instance_key: shared.instance.clone(),
        deployment_options: shared.version.as_ref().map(Version::to_wire),
        ..Default::default()
    };

    run(
        &shared,
        &shared.operation_slots,
        &scaling,
        at,
        |route, _| {
            let mut stub = shared.client.pool.stub(route);
            let request = with_timeout(request.clone());
            async move { stub.poll_nexus_task_queue(request).await }
        },
        |task: &PollNexusTaskQueueResponse| {
            (task.task_token.is_empty(), task.poller_scaling_decision)
        },
        |task, slot, _| shared.spawn(operation_task(Arc::clone(&shared), task, slot)),
    )
    .await;
}

async fn operation_task(
    shared: Arc<Shared>,
    mut task: PollNexusTaskQueueResponse,
    slot: OwnedSemaphorePermit,
) {
    // Otherwise the request times out, and its caller repeats it.
    if decode(&shared, &mut task).await {
        operation_tasks::handle(shared, task, slot).await;
    }
}

/// Returns whether the codecs have decoded the task. It may wait for them, so no poller calls it.
async fn decode<Task: prost::Message + Name + Default>(shared: &Shared, task: &mut Task) -> bool {
    let codecs = &shared.client.pool.codecs;
    let Err(error) = retry_codecs(CODEC_RETRY_MIN, || codecs.decode(&mut *task)).await else {
        return true;
    };
    shared.problems.request_failed("decode a task of task queue", &shared.queue, &error.into());
    false
}

async fn run<Task, Polled>(
    shared: &Shared,
    slots: &Slots,
    scaling: &Scaling,
    at: usize,
    poll: impl Fn(&Route, &Hold) -> Polled,
    inspect: impl Fn(&Task) -> (bool, Option<PollerScalingDecision>),
    begin: impl Fn(Task, OwnedSemaphorePermit, Hold),
) where
    Polled: Future<Output = Result<Response<Task>, Status>>,
{
    let route = Route::new(at);
    let mut retrying: Option<Backoff> = None;
    while !shared.is_stopping() {
        let acquire = async {
            scaling.wants(at).await;
            Arc::clone(&slots.free).acquire_owned().await
        };
        let slot = tokio::select! {
            slot = acquire => slot,
            () = shared.reached(Phase::Stopping) => return,
        };
        let Ok(slot) = slot else { return };

        let hold = Hold::begin(shared.leases.as_ref());
        let answer = tokio::select! {
            answer = tokio::time::timeout(POLL_TIMEOUT, poll(&route, &hold)) => answer,
            () = last_poll(shared) => return,
        };
        let status = match answer {
            Ok(Ok(task)) => {
                hold.set_answered();
                if retrying.take().is_some() {
                    tracing::info!(queue = shared.queue, "polling recovered");
                }

                let task = task.into_inner();
                let (is_empty, advice) = inspect(&task);
                let more_pollers = match advice {
                    Some(advice) => advice.poll_request_delta_suggestion,
                    None if is_empty => -1,
                    None => 0,
                };
                scaling.advise(more_pollers);

                if !is_empty {
                    begin(task, slot, hold);
                }
                continue;
            }
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("the poll timed out"),
        };

        drop((slot, hold));
        if shared.is_stopping() {
            return;
        }

        if status.code() == Code::ResourceExhausted {
            scaling.halve();
        }
        shared.client.pool.fail_over(&route, &status);

        let queue = &shared.queue;
        let reason = crate::client::explain(&status);
        let message =
            format!("a poll of task queue {queue:?} failed and will be retried: {reason}");
        shared.problems.report(Severity::Warning, &format!("poll {:?}", status.code()), &message);

        let backoff = retrying.get_or_insert_with(|| {
            let max = if is_rejection(&status) { REJECTED_WAIT_MAX } else { WAIT_MAX };
            Backoff::new(FIRST_WAIT, max)
        });
        let wait = backoff.wait();
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = shared.reached(Phase::Stopping) => return,
        }
    }
}

async fn last_poll(shared: &Shared) {
    shared.reached(Phase::Stopping).await;
    if shared.completes_polls {
        tokio::time::sleep(LAST_POLL_MAX).await;
    }
}

fn is_rejection(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::NotFound | Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated
    )
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(POLL_TIMEOUT);
    request
}
