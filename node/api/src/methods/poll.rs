//! Long polls for workflow, activity and Nexus tasks.
//!
//! A poll is routed to the queue's owner and waits there for a task. It returns empty shortly
//! before the caller's deadline, because a task in a response that races the deadline would be
//! started without reaching a worker.

use std::time::Duration;

use everlog_common::random;
use everlog_engine::deployment::WorkerVersion;
use everlog_proto::api::{
    common::v1::WorkerVersionStamp,
    deployment::v1::WorkerDeploymentOptions,
    enums::v1::{TaskQueueKind, TaskQueueType, WorkerVersioningMode},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollNexusTaskQueueRequest,
        PollNexusTaskQueueResponse, PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
    },
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    backend::Poll,
    call::{CallResult, LONG_POLL_MARGIN, Scope, encode},
    checks::validate,
    lease,
    methods::events,
    route::{RouteError, to_queue},
};

/// The minimum poll timeout. With a shorter one, the poll would return before a task could arrive.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const STANDBY_POLL_TIMEOUT: Duration = Duration::from_secs(5);
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn workflow_task(
    mut scope: Scope,
    mut request: PollWorkflowTaskQueueRequest,
) -> CallResult {
    check_timeout(&scope)?;
    if scope.namespace.is_standby() {
        return await_cutover(&scope).await;
    }

    validate::identity(&request.identity, &scope.limits)?;
    validate::no_sessions(request.session_options.as_ref())?;
    #[allow(deprecated)]
    let stamp = request.worker_version_capabilities.as_ref().map(version_stamp);
    worker_version(
        &scope,
        stamp.as_ref(),
        request.deployment_options.as_ref(),
        request.task_queue.as_ref(),
    )?;
    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?;

    #[allow(deprecated)]
    let binary = &request.binary_checksum;
    if scope.namespace.bad_binaries.contains_key(binary) {
        return Err(Status::invalid_argument(format!(
            "Binary {binary} already marked as bad deployment."
        )));
    }

    let build_id = stamp.map(|stamp| stamp.build_id).unwrap_or_default();
    let deployment = request.deployment_options;
    let poll = Poll {
        build_id,
        deployment,
        lease: lease::on_workflow_task(&scope, &request.worker_control_task_queue),
        ..poll(
            &mut scope,
            queue,
            TaskQueueType::Workflow,
            &request.identity,
            &request.worker_instance_key,
        )
    };

    let scope = &scope;
    let poll = &poll;
    to_queue(&scope.call, poll, || async move {
        let task =
            scope.call.shared.backend.matching.poll_workflow_task(attempt(scope, poll)).await?;
        let Some(task) = task else {
            return Ok(encode(&PollWorkflowTaskQueueResponse::default()));
        };

        let run = task.history.run.clone();
        match events::workflow_task(&scope.call, task).await {
            // A failed poll would make the worker pause, or exit, for all its workflows, and the
            // task would be delivered again in a loop. It times out instead.
            Err(RouteError::Status(status)) if status.code() == Code::DataLoss => {
                scope.call.shared.backend.matching.report_unreadable_task(&run);
                Ok(encode(&PollWorkflowTaskQueueResponse::default()))
            }
            response => response,
        }
    })
    .await
}

pub(crate) async fn activity_task(
    mut scope: Scope,
    mut request: PollActivityTaskQueueRequest,
) -> CallResult {
    check_timeout(&scope)?;
    if scope.namespace.is_standby() {
        return await_cutover(&scope).await;
    }

    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?.clone();
    validate::identity(&request.identity, &scope.limits)?;
    validate::no_sessions(request.session_options.as_ref())?;
    #[allow(deprecated)]
    let stamp = request.worker_version_capabilities.as_ref().map(version_stamp);
    worker_version(&scope, stamp.as_ref(), request.deployment_options.as_ref(), Some(&queue))?;

    let tasks_per_second =
        request.task_queue_metadata.as_ref().and_then(|m| m.max_tasks_per_second);
    let poll = Poll {
        build_id: stamp.map(|stamp| stamp.build_id).unwrap_or_default(),
        deployment: request.deployment_options.clone(),
        tasks_per_second_max: tasks_per_second,
        control_queue: control_queue(&scope, &request.worker_control_task_queue),
        ..poll(
            &mut scope,
            &queue,
            TaskQueueType::Activity,
            &request.identity,
            &request.worker_instance_key,
        )
    };

    let scope = &scope;
    let poll = &poll;
    let granted =
        || lease::on_activities(scope, &request.worker_control_task_queue, [&*queue.name]);
    to_queue(&scope.call, poll, || async move {
        let (shared, lease) = (&scope.call.shared, granted());
        let polling =
            shared.backend.matching.poll_activity_task(Poll { lease, ..attempt(scope, poll) });
        let task = tokio::select! {
            biased;
            task = polling => task?,
            // The poll is repeated, so that a change of the setting applies to the very next task.
            () = shared.dynamic.until(|| granted() != lease) => return Err(RouteError::Lost),
        };
        let Some(mut task) = task else {
            return Ok(encode(&PollActivityTaskQueueResponse::default()));
        };
        finalize_activity_task(scope, &mut task);
        Ok(encode(&*task))
    })
    .await
}

/// The control queue to store with a started activity. Empty if it is to get no commands, or cannot
/// be polled.
pub(super) fn control_queue(scope: &Scope, name: &str) -> String {
    let is_enabled = scope.call.shared.api(&scope.namespace.name).cancel_by_worker_command;
    if is_enabled && name.len() <= scope.limits.id_bytes_max {
        name.to_owned()
    } else {
        String::new()
    }
}

/// Adds the namespace name and the token signature, which the engine does not have, to an activity
/// task.
pub(super) fn finalize_activity_task(scope: &Scope, task: &mut PollActivityTaskQueueResponse) {
    task.workflow_namespace = scope.namespace.name.clone();
    scope.call.shared.signer().sign(&mut task.task_token);
}

pub(crate) async fn nexus_task(
    mut scope: Scope,
    mut request: PollNexusTaskQueueRequest,
) -> CallResult {
    check_timeout(&scope)?;
    if scope.namespace.is_standby() {
        return await_cutover(&scope).await;
    }

    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?.clone();
    validate::identity(&request.identity, &scope.limits)?;
    #[allow(deprecated)]
    let stamp = request.worker_version_capabilities.as_ref().map(version_stamp);
    worker_version(&scope, stamp.as_ref(), request.deployment_options.as_ref(), Some(&queue))?;

    if !scope.call.forwarded {
        super::worker::record_heartbeats(&scope, &request.worker_heartbeat);
    }

    let build_id = stamp.map(|stamp| stamp.build_id).unwrap_or_default();
    // A control queue belongs to one worker, so nothing is routed to it by version.
    let deployment = request
        .deployment_options
        .clone()
        .filter(|_| queue.kind() != TaskQueueKind::WorkerCommands);
    let poll = Poll {
        build_id,
        deployment,
        ..poll(
            &mut scope,
            &queue,
            TaskQueueType::Nexus,
            &request.identity,
            &request.worker_instance_key,
        )
    };

    let scope = &scope;
    let poll = &poll;
    to_queue(&scope.call, poll, || async move {
        let task = scope.call.shared.backend.matching.poll_nexus_task(attempt(scope, poll)).await?;
        let Some(mut task) = task else {
            return Ok(encode(&PollNexusTaskQueueResponse::default()));
        };
        scope.call.shared.signer().sign(&mut task.task_token);
        Ok(encode(&*task))
    })
    .await
}

/// Returns an empty response of any kind of poll, soon after the namespace has become active or
/// else after a while.
async fn await_cutover(scope: &Scope) -> CallResult {
    let until = Instant::now() + scope.call.long_poll_timeout(STANDBY_POLL_TIMEOUT);
    while Instant::now() < until
        && scope.call.shared.cluster().suspended.contains(scope.namespace_id())
    {
        tokio::time::sleep(STANDBY_CHECK_INTERVAL).await;
    }
    Ok(bytes::Bytes::new())
}

/// Shortens the wait of a poll by a random amount: by 2 to 10 s of the default 60 s. So it ends
/// before a proxy cuts it off, and the polls of a worker do not all end at once.
fn shortened(wait: Duration) -> Duration {
    wait - random::between(wait / 30, wait / 6)
}

fn check_timeout(scope: &Scope) -> Result<(), Status> {
    // A forwarded poll was checked by the first node, and has used some of its timeout since.
    match scope.call.remaining() {
        Some(remaining) if remaining < TIMEOUT_MIN && !scope.call.forwarded => {
            Err(Status::failed_precondition("Context timeout is too short."))
        }
        None => Err(Status::failed_precondition("Context timeout is not set.")),
        Some(_) => Ok(()),
    }
}

fn poll(
    scope: &mut Scope,
    queue: &TaskQueue,
    kind: TaskQueueType,
    identity: &str,
    worker_instance_key: &str,
) -> Poll {
    let is_sticky = queue.kind == TaskQueueKind::Sticky as i32;
    let normal_name = if is_sticky { &queue.normal_name } else { &queue.name };
    let api = scope.call.shared.dynamic.of_queue(&scope.namespace.name, normal_name, kind);
    let wait = if scope.call.forwarded { api.poll_timeout } else { shortened(api.poll_timeout) };
    let timeout_max = wait + LONG_POLL_MARGIN;
    let deadline = scope.call.deadline_or(timeout_max).min(Instant::now() + timeout_max);
    // A poll that is forwarded again, after a leader change, must not begin a new wait.
    scope.call.deadline = Some(deadline);

    Poll {
        namespace_id: scope.namespace.id.clone(),
        namespace: scope.namespace.name.clone(),
        queue: queue.name.clone(),
        sticky: is_sticky && kind == TaskQueueType::Workflow,
        normal_queue: queue.normal_name.clone(),
        identity: identity.to_owned(),
        worker_instance_key: lease::shutdown_key(scope, &queue.name, worker_instance_key),
        control_queue: String::new(),
        lease: None,
        request_id: String::new(),
        build_id: String::new(),
        deployment: None,
        sdk_name: scope.call.client.name.clone(),
        sdk_version: scope.call.client.version.clone(),
        tasks_per_second_max: None,
        listed_for: api.poller_listed,
        deadline,
    }
}

/// Gives a poll the id of its current attempt. A retry is safe because the tasks of the earlier
/// attempts return to their queues.
fn attempt(scope: &Scope, poll: &Poll) -> Poll {
    let delivery = scope.call.delivery().expect("a poll that is being routed has a delivery");
    Poll { request_id: delivery.id().request_id(), ..poll.clone() }
}

#[allow(deprecated)]
fn version_stamp(
    capabilities: &everlog_proto::api::common::v1::WorkerVersionCapabilities,
) -> everlog_proto::api::common::v1::WorkerVersionStamp {
    everlog_proto::api::common::v1::WorkerVersionStamp {
        build_id: capabilities.build_id.clone(),
        use_versioning: capabilities.use_versioning,
    }
}

pub(crate) fn worker_version(
    scope: &Scope,
    stamp: Option<&WorkerVersionStamp>,
    deployment: Option<&WorkerDeploymentOptions>,
    queue: Option<&TaskQueue>,
) -> Result<(), Status> {
    let (build_id, use_versioning) =
        stamp.map_or(("", false), |stamp| (stamp.build_id.as_str(), stamp.use_versioning));
    let nameless = |queue: &TaskQueue| {
        queue.kind == TaskQueueKind::Sticky as i32 && queue.normal_name.is_empty()
    };
    if queue.is_some_and(nameless) && (use_versioning || deployment.is_some()) {
        return Err(Status::invalid_argument(
            "NormalName must be set on sticky queue when UseVersioning is true or DeploymentOptions are set.",
        ));
    }

    if use_versioning && build_id.is_empty() {
        return Err(Status::invalid_argument(
            "WorkerVersionStamp must be present if UseVersioning is true.",
        ));
    }
    if build_id.len() > scope.call.shared.api(&scope.namespace.name).build_id_bytes_max {
        return Err(Status::invalid_argument(
            "Build ID exceeds configured limit.workerBuildIdSize, use a shorter build ID.",
        ));
    }

    // Served like an unversioned worker, it would get the workflows of incompatible builds.
    if use_versioning && WorkerVersion::of_worker(deployment).is_none() {
        tracing::warn!(
            namespace = scope.namespace.name,
            "rejected a worker that uses versioning by build id"
        );
        return Err(Status::failed_precondition(
            "this server has no versioning by build id; give the worker deployment options, or turn its versioning off",
        ));
    }

    let Some(deployment) = deployment else { return Ok(()) };
    let versioned = deployment.worker_versioning_mode == WorkerVersioningMode::Versioned as i32;
    if versioned && (deployment.deployment_name.is_empty() || deployment.build_id.is_empty()) {
        return Err(Status::invalid_argument("Deployment name and build id must be set together."));
    }
    if versioned {
        crate::methods::deployment::check_name(
            "WorkerDeploymentName",
            &deployment.deployment_name,
            scope,
        )?;
        crate::methods::deployment::check_name("BuildID", &deployment.build_id, scope)?;
    }
    Ok(())
}
