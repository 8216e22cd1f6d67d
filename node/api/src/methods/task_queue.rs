//! Task queue descriptions and configuration, and worker shutdown.

mod enhanced;

use everlog_engine::typed;
use everlog_proto::api::{
    enums::v1::{DescribeTaskQueueMode, TaskQueueKind, TaskQueueType},
    taskqueue::v1::TaskQueuePartitionMetadata,
    workflowservice::v1::{
        DescribeTaskQueueRequest, ListTaskQueuePartitionsRequest, ListTaskQueuePartitionsResponse,
        ShutdownWorkerRequest, ShutdownWorkerResponse, UpdateTaskQueueConfigRequest,
        UpdateTaskQueueConfigResponse,
    },
};
use everlog_state::base::codec::Proto;
use everlog_types::key::slot;
use tonic::Status;

use crate::{
    backend::{Place, WorkerShutdown},
    call::{CallResult, Scope, encode},
    checks::validate,
    lease,
    route::{Retry, to_leader, to_sticky_host},
};

/// The prefix of Temporal's partition names. Everlog's queues have a single partition.
const PARTITION_PREFIX: &str = "/_sys/";

#[allow(deprecated)]
pub(crate) async fn describe(scope: Scope, mut request: DescribeTaskQueueRequest) -> CallResult {
    let enhanced = request.api_mode() == DescribeTaskQueueMode::Enhanced;
    if !enhanced
        && let Some(queue) = &mut request.task_queue
        && let Some(root) =
            queue.name.strip_prefix(PARTITION_PREFIX).and_then(|name| name.rsplit_once('/'))
    {
        queue.name = root.0.to_owned();
    }

    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?.clone();
    let is_sticky = queue.kind == TaskQueueKind::Sticky as i32;
    if enhanced && is_sticky {
        return Err(Status::invalid_argument(
            "Enhanced DescribeTaskQueue is not valid for a sticky queue, use api_mode=UNSPECIFIED or a normal \
             queue.",
        ));
    }
    if request.report_stats && is_sticky {
        return Err(Status::invalid_argument(
            "DescribeTaskQueue stats are only supported for the root partition",
        ));
    }

    if enhanced || request.task_queue_type() == TaskQueueType::Unspecified {
        request.task_queue_type = TaskQueueType::Workflow as i32;
    }
    if request.task_queue_types.is_empty() {
        request.task_queue_types =
            vec![TaskQueueType::Workflow as i32, TaskQueueType::Activity as i32];
    }

    let scope = &scope;
    let request = &request;
    let here = |_| async move {
        let described = if enhanced {
            enhanced::describe(scope, request).await?
        } else {
            let backend = &scope.call.shared.backend;
            backend.matching.describe_task_queue(scope.namespace_id(), request.clone()).await?
        };
        Ok(encode(&described))
    };
    if is_sticky && request.task_queue_type() == TaskQueueType::Workflow {
        to_sticky_host(&scope.call, scope.namespace_id(), &queue.name, here).await
    } else {
        to_leader(&scope.call, scope.namespace_id(), &queue.name, Retry::Safe, here).await
    }
}

/// Updates a queue's configuration, which is part of the cluster state and so is replicated to
/// every node.
pub(crate) async fn configure(scope: Scope, request: UpdateTaskQueueConfigRequest) -> CallResult {
    let namespace_id = scope.namespace.id.clone();
    let request = Proto(request);
    let queue = &request.task_queue;
    let kind = request.task_queue_type();
    let weights_max =
        scope.call.shared.dynamic.of_queue(&scope.namespace.name, queue, kind).fairness_weights_max;

    let change = typed::cluster::configure_task_queue(namespace_id, request, weights_max);
    let settings = scope.call.shared.backend.change_metadata(change).await?;
    let response = UpdateTaskQueueConfigResponse { config: Some(settings.config()) };
    Ok(encode(&response))
}

/// Lists the queue's single partition, with its owner.
pub(crate) async fn partitions(
    scope: Scope,
    mut request: ListTaskQueuePartitionsRequest,
) -> CallResult {
    let queue = validate::task_queue(&mut request.task_queue, &scope.limits)?;
    let backend = &scope.call.shared.backend;
    let only = TaskQueuePartitionMetadata {
        key: queue.name.clone(),
        owner_host_name: match backend.shards.locate(slot(scope.namespace_id(), &queue.name)) {
            Place::Here(_) => backend.metadata.info().address,
            Place::There(node) => format!("node {node}"),
            Place::Unknown => String::new(),
        },
    };

    Ok(encode(&ListTaskQueuePartitionsResponse {
        activity_task_queue_partitions: vec![only.clone()],
        workflow_task_queue_partitions: vec![only],
    }))
}

/// Handles a worker's shutdown notice. The worker may be waiting for its polls to return.
pub(crate) async fn shutdown_worker(scope: Scope, request: ShutdownWorkerRequest) -> CallResult {
    let shared = &scope.call.shared;
    if let Some(last) = &request.worker_heartbeat {
        super::worker::record_heartbeats(&scope, std::slice::from_ref(last));
    }
    lease::observe_shutdown(&scope, &request);

    let cancels_polls =
        scope.call.client.has_polls_completed_on_shutdown(&shared.api(&scope.namespace.name));
    let worker = WorkerShutdown {
        namespace_id: scope.namespace.id.clone(),
        sticky_queue: request.sticky_task_queue,
        worker_instance_key: if cancels_polls {
            lease::shutdown_key(&scope, &request.task_queue, &request.worker_instance_key)
        } else {
            String::new()
        },
    };
    shared.backend.workers.shutdown_worker(worker).await;
    Ok(encode(&ShutdownWorkerResponse {}))
}
