//! Task queues as operators and stopping workers see them.

mod concurrency;

use std::collections::HashMap;

use everlog_engine::base::key::slot;
use everlog_proto::api::{
    enums::v1::{DescribeTaskQueueMode, TaskQueueKind, TaskQueueType},
    taskqueue::v1::{TaskQueuePartitionMetadata, TaskQueueTypeInfo, TaskQueueVersionInfo},
    workflowservice::v1::{
        DescribeTaskQueueRequest, DescribeTaskQueueResponse, ListTaskQueuePartitionsRequest,
        ListTaskQueuePartitionsResponse, ShutdownWorkerRequest, ShutdownWorkerResponse,
        UpdateTaskQueueConfigRequest, UpdateTaskQueueConfigResponse,
    },
};
use tonic::Status;

use crate::route::{Failure, Repeat, to_home};
use crate::{
    backend::{Place, WorkerShutdown},
    call::{Answer, Scope, encode},
    checks::validate,
};

/// How Temporal writes the part of a queue; ours have one part.
const PARTITION_PREFIX: &str = "/_sys/";

#[allow(deprecated)]
pub(crate) async fn describe(scope: Scope, mut request: DescribeTaskQueueRequest) -> Answer {
    let enhanced = request.api_mode() == DescribeTaskQueueMode::Enhanced;
    if !enhanced
        && let Some(queue) = &mut request.task_queue
        && let Some(root) = queue.name.strip_prefix(PARTITION_PREFIX).and_then(|name| name.rsplit_once('/'))
    {
        queue.name = root.0.to_owned();
    }
    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?.clone();
    if enhanced && queue.kind == TaskQueueKind::Sticky as i32 {
        return Err(Status::invalid_argument(
            "Enhanced DescribeTaskQueue is not valid for a sticky queue, use api_mode=UNSPECIFIED or a normal \
             queue.",
        ));
    }
    if request.report_stats && queue.kind == TaskQueueKind::Sticky as i32 {
        return Err(Status::invalid_argument(
            "DescribeTaskQueue stats are only supported for the root partition",
        ));
    }
    if enhanced || request.task_queue_type() == TaskQueueType::Unspecified {
        request.task_queue_type = TaskQueueType::Workflow as i32;
    }
    if request.task_queue_types.is_empty() {
        request.task_queue_types = vec![TaskQueueType::Workflow as i32, TaskQueueType::Activity as i32];
    }
    let (scope, request) = (&scope, &request);
    to_home(&scope.call, scope.namespace_id(), &queue.name, Repeat::Safe, |_| async move {
        let described = if enhanced {
            describe_types(scope, request).await?
        } else {
            let backend = &scope.call.shared.backend;
            backend.describe_task_queue(scope.namespace_id(), request.clone()).await?
        };
        Ok(concurrency::answer(&described, concurrency::IN_DESCRIPTION, described.config.as_ref()))
    })
    .await
}

/// The enhanced form tells of several types of tasks, by the version of the workers that take them. There
/// are no versions, so everything is under the empty one.
#[allow(deprecated)]
async fn describe_types(
    scope: &Scope,
    request: &DescribeTaskQueueRequest,
) -> Result<DescribeTaskQueueResponse, Failure> {
    let mut types = HashMap::new();
    for kind in &request.task_queue_types {
        let one = DescribeTaskQueueRequest { task_queue_type: *kind, report_stats: true, ..request.clone() };
        let described = scope.call.shared.backend.describe_task_queue(scope.namespace_id(), one).await?;
        let info = TaskQueueTypeInfo {
            pollers: if request.report_pollers { described.pollers } else { Vec::new() },
            stats: described.stats.filter(|_| request.report_stats),
        };
        types.insert(*kind, info);
    }
    let unversioned = TaskQueueVersionInfo { types_info: types, ..TaskQueueVersionInfo::default() };
    Ok(DescribeTaskQueueResponse {
        versions_info: HashMap::from([(String::new(), unversioned)]),
        ..DescribeTaskQueueResponse::default()
    })
}

/// Every node knows what was set; the leader of shard 0 decides it.
pub(crate) async fn configure(scope: Scope, mut request: UpdateTaskQueueConfigRequest) -> Answer {
    concurrency::read(&scope.call.message, &mut request)?;
    let backend = &scope.call.shared.backend;
    let config = backend.configure_task_queue(scope.namespace_id(), request).await;
    let config = config.map_err(|error| Failure::from(error).into_status())?;
    let response = UpdateTaskQueueConfigResponse { config: Some(config) };
    Ok(concurrency::answer(&response, concurrency::IN_UPDATE, response.config.as_ref()))
}

/// A queue has one home and no parts.
pub(crate) async fn partitions(scope: Scope, mut request: ListTaskQueuePartitionsRequest) -> Answer {
    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?;
    let only = TaskQueuePartitionMetadata {
        key: queue.name.clone(),
        owner_host_name: match scope.call.shared.backend.locate(slot(scope.namespace_id(), &queue.name)) {
            Place::Here(_) => scope.call.shared.backend.cluster().address,
            Place::There(node) => format!("node {node}"),
            Place::Unknown => String::new(),
        },
    };
    Ok(encode(&ListTaskQueuePartitionsResponse {
        activity_task_queue_partitions: vec![only.clone()],
        workflow_task_queue_partitions: vec![only],
    }))
}

/// A worker says goodbye, and may wait for its polls to end.
pub(crate) async fn shutdown_worker(scope: Scope, request: ShutdownWorkerRequest) -> Answer {
    let shared = &scope.call.shared;
    if let Some(last) = &request.worker_heartbeat {
        super::worker::hear(&scope, std::slice::from_ref(last));
    }
    let ends_polls = shared.api(&scope.namespace.name).cancel_polls_on_shutdown;
    let worker = WorkerShutdown {
        namespace_id: scope.namespace.id.clone(),
        sticky_queue: request.sticky_task_queue,
        worker_instance_key: if ends_polls { request.worker_instance_key } else { String::new() },
    };
    shared.backend.shutdown_worker(worker).await;
    Ok(encode(&ShutdownWorkerResponse {}))
}
