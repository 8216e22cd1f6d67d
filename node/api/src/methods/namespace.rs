//! Namespace management. Namespaces are part of the cluster state, which every node replicates.

use std::{sync::Arc, time::Duration};

use everlog_engine::{
    cluster::{self, Namespace, namespace_config},
    typed,
};
use everlog_proto::api::{
    enums::v1::{NamespaceRestoreState, NamespaceState, ReplicationState},
    namespace::v1::{
        NamespaceInfo, UpdateNamespaceInfo,
        namespace_info::{Capabilities, Limits as ShownLimits},
    },
    operatorservice::v1::{
        DeleteNamespaceRequest, DeleteNamespaceResponse, DescribeNamespaceRestoreRequest,
        DescribeNamespaceRestoreResponse, RestoreNamespaceRequest, RestoreNamespaceResponse,
        SoftDeleteNamespaceRequest, SoftDeleteNamespaceResponse,
    },
    replication::v1::{ClusterReplicationConfig, NamespaceReplicationConfig},
    workflowservice::v1::{
        DeprecateNamespaceRequest, DeprecateNamespaceResponse, DescribeNamespaceRequest,
        DescribeNamespaceResponse, ListNamespacesRequest, ListNamespacesResponse,
        RegisterNamespaceRequest, RegisterNamespaceResponse, UpdateNamespaceRequest,
        UpdateNamespaceResponse,
    },
};
use everlog_state::base::{codec::Proto, reject::Reject};
use everlog_types::time::{is_negative, proto_duration, set_duration};
use tonic::Status;

use crate::{
    backend::{CallError, DEFAULT_NAMESPACE, namespace_state},
    call::{Call, CallResult, encode},
    methods::archival,
    shared::Shared,
    status,
};

/// The default page size of `ListNamespaces`.
const PAGE_NAMESPACES: usize = 100;

pub(crate) async fn register(call: Call, request: RegisterNamespaceRequest) -> CallResult {
    let shared = &call.shared;
    check_name(shared, &request.namespace)?;
    if request.is_global_namespace {
        return Err(Status::invalid_argument("Cannot register global namespace when not enabled"));
    }
    let retention = retention(shared, request.workflow_execution_retention_period.as_ref())?;

    let name = request.namespace;
    let mut supported = RegisterNamespaceRequest {
        namespace: name.clone(),
        description: request.description,
        owner_email: request.owner_email,
        data: request.data,
        active_cluster_name: request.active_cluster_name,
        clusters: request.clusters,
        history_archival_state: request.history_archival_state,
        history_archival_uri: request.history_archival_uri,
        visibility_archival_state: request.visibility_archival_state,
        visibility_archival_uri: request.visibility_archival_uri,
        workflow_execution_retention_period: Some(proto_duration(retention)),
        ..Default::default()
    };

    let taken = || Reject::NamespaceAlreadyExists(format!("Namespace \"{name}\" already exists"));
    if shared.cluster().namespace(&name).is_ok() {
        return Err(status::of_reject(taken()));
    }
    // A role in the namespace is not enough: its holder could undo a deletion.
    call.caller.check(&shared.backend, call.requirement, None)?;

    let states = [supported.history_archival_state(), supported.visibility_archival_state()];
    let uris = [&mut supported.history_archival_uri, &mut supported.visibility_archival_uri];
    archival::prepare(shared, &name, None, states, uris).await?;

    match shared
        .backend
        .metadata
        .change(cluster::Request::RegisterNamespace(Proto(supported)))
        .await
    {
        Ok(_) => {
            warn_of_archival(shared, &name);
            Ok(encode(&RegisterNamespaceResponse {}))
        }
        // Another node registered the name concurrently; report it with the same text.
        Err(CallError::Reject(Reject::NamespaceAlreadyExists(_))) => {
            Err(status::of_reject(taken()))
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn describe(call: Call, request: DescribeNamespaceRequest) -> CallResult {
    let shared = &call.shared;
    let namespace = match (request.namespace.is_empty(), request.id.is_empty()) {
        (true, true) => return Err(Status::invalid_argument("Namespace not set on request.")),
        (false, false) => {
            return Err(Status::invalid_argument(
                "GetNamespace operation failed.  Both ID and Name specified in request.",
            ));
        }
        (false, true) => {
            check_name(shared, &request.namespace)?;
            shared.namespace(&request.namespace).await?
        }
        (true, false) => shared.namespace_by_id(&request.id.as_str().into()).await?,
    };
    Ok(encode(&description(&call, &namespace)))
}

pub(crate) async fn list(call: Call, request: ListNamespacesRequest) -> CallResult {
    let shared = &call.shared;
    let include_deleted = request.namespace_filter.is_some_and(|filter| filter.include_deleted);
    let page = match usize::try_from(request.page_size) {
        Ok(0) => PAGE_NAMESPACES,
        Ok(page) => page,
        Err(_) => return Err(Status::invalid_argument("Invalid PageSize.")),
    };
    // The token is the last name returned, so concurrent registrations and deletions do not shift
    // pages.
    let seen = String::from_utf8(request.next_page_token)
        .map_err(|_| Status::invalid_argument("Invalid NextPageToken."))?;

    let mut namespaces = shared.cluster().namespaces.values().cloned().collect::<Vec<_>>();
    namespaces.sort_by(|a, b| a.name.cmp(&b.name));
    let shown: Vec<_> = namespaces
        .into_iter()
        .filter(|namespace| seen.is_empty() || namespace.name > seen)
        .filter(|namespace| {
            include_deleted || namespace_state(namespace) != NamespaceState::Deleted
        })
        .filter(|namespace| call.caller.may_read(&namespace.name))
        .take(page)
        .collect();

    let next_page_token = match shown.last() {
        Some(last) if shown.len() == page => last.name.clone().into_bytes(),
        _ => Vec::new(),
    };
    let namespaces = shown.iter().map(|namespace| description(&call, namespace)).collect();
    Ok(encode(&ListNamespacesResponse { namespaces, next_page_token }))
}

pub(crate) async fn update(call: Call, mut request: UpdateNamespaceRequest) -> CallResult {
    let shared = &call.shared;
    check_name(shared, &request.namespace)?;
    let namespace = shared.namespace(&request.namespace).await?;
    if request.promote_namespace {
        return Err(Status::invalid_argument(format!(
            "global namespace is not enabled on this cluster, cannot update global namespace or promote local \
             namespace: {}",
            namespace.name
        )));
    }

    let info = request.update_info.get_or_insert_default();
    if info.state() == NamespaceState::Unspecified || info.state == namespace.state {
        info.set_state(NamespaceState::Unspecified);
    } else if info.state < namespace.state {
        // States only advance: registered, deprecated, deleted.
        return Err(Status::invalid_argument("Invalid namespace state update."));
    }
    if info.state() == NamespaceState::Deleted {
        check_unprotected(shared, &namespace.name)?;
    }

    if let Some(ttl) =
        request.config.as_ref().and_then(|config| config.workflow_execution_retention_ttl)
    {
        retention(shared, Some(&ttl))?;
    }

    if let Some(config) = &mut request.config {
        let states = [config.history_archival_state(), config.visibility_archival_state()];
        let uris = [&mut config.history_archival_uri, &mut config.visibility_archival_uri];
        archival::prepare(shared, &namespace.name, Some(&namespace), states, uris).await?;
    }

    let updated = change_namespace(shared, &namespace, request).await?;
    warn_of_archival(shared, &updated.name);
    let description = description(&call, &updated);
    Ok(encode(&UpdateNamespaceResponse {
        namespace_info: description.namespace_info,
        config: description.config,
        replication_config: description.replication_config,
        failover_version: description.failover_version,
        is_global_namespace: description.is_global_namespace,
    }))
}

pub(crate) async fn deprecate(call: Call, request: DeprecateNamespaceRequest) -> CallResult {
    let shared = &call.shared;
    check_name(shared, &request.namespace)?;
    let namespace = shared.namespace(&request.namespace).await?;
    let allowed = [NamespaceState::Registered, NamespaceState::Deprecated];
    if !allowed.contains(&namespace_state(&namespace)) {
        return Err(status::namespace_state(
            &namespace.name,
            namespace_state(&namespace),
            &allowed,
        ));
    }

    let info =
        UpdateNamespaceInfo { state: NamespaceState::Deprecated as i32, ..Default::default() };
    let update = UpdateNamespaceRequest {
        namespace: request.namespace,
        update_info: Some(info),
        ..Default::default()
    };
    change_namespace(shared, &namespace, update).await?;
    Ok(encode(&DeprecateNamespaceResponse {}))
}

/// Deletes a namespace. Its name becomes available immediately; its contents are deleted in the
/// background.
pub(crate) async fn delete(call: Call, request: DeleteNamespaceRequest) -> CallResult {
    let shared = &call.shared;
    let name = if request.namespace.is_empty() && !request.namespace_id.is_empty() {
        shared.namespace_by_id(&request.namespace_id.as_str().into()).await?.name.clone()
    } else {
        request.namespace.clone()
    };
    check_unprotected(shared, &name)?;

    let delay = set_duration(request.namespace_delete_delay.as_ref());
    let deletion = typed::cluster::delete_namespace(request.namespace, request.namespace_id, delay);
    let namespace = shared.backend.change_metadata(deletion).await?;
    Ok(encode(&DeleteNamespaceResponse { deleted_namespace: namespace.name }))
}

/// Suspends a namespace: its calls are rejected and its executions make no progress, but nothing is
/// removed.
pub(crate) async fn soft_delete(call: Call, request: SoftDeleteNamespaceRequest) -> CallResult {
    let namespace = find(&call.shared, &request.namespace, &request.namespace_id).await?;
    check_unprotected(&call.shared, &namespace.name)?;

    let deletion = cluster::Request::SoftDeleteNamespace { id: namespace.id.clone() };
    call.shared.backend.metadata.change(deletion).await?;
    Ok(encode(&SoftDeleteNamespaceResponse {}))
}

pub(crate) async fn restore(call: Call, request: RestoreNamespaceRequest) -> CallResult {
    let namespace = find(&call.shared, &request.namespace, &request.namespace_id).await?;
    let restoration = cluster::Request::RestoreNamespace { id: namespace.id.clone() };
    call.shared.backend.metadata.change(restoration).await?;
    Ok(encode(&RestoreNamespaceResponse {}))
}

/// Describes the latest restore. No execution needs to be refreshed, so it is always complete and
/// its counts are zero.
pub(crate) async fn describe_restore(
    call: Call,
    request: DescribeNamespaceRestoreRequest,
) -> CallResult {
    let namespace = find(&call.shared, &request.namespace, &request.namespace_id).await?;
    let Some(restore) = &namespace.restore else {
        return Err(status::of_reject(Reject::NotFound(format!(
            "namespace {} has never been restored",
            namespace.name
        ))));
    };

    let at = Some(restore.at.proto());
    Ok(encode(&DescribeNamespaceRestoreResponse {
        state: NamespaceRestoreState::Completed as i32,
        host_cluster: call.shared.backend.metadata.info().cluster_name,
        start_time: at,
        close_time: at,
        estimated_completion_time: at,
        run_id: restore.run_id.clone(),
        ..Default::default()
    }))
}

/// Looks up a namespace by either its name or its id. Linearizable.
async fn find(shared: &Shared, name: &str, id: &str) -> Result<Arc<Namespace>, Status> {
    shared.refresh().await?;
    shared.cluster().namespace_by(name, id).cloned().map_err(status::of_reject)
}

fn warn_of_archival(shared: &Shared, name: &str) {
    if let Some(warning) =
        shared.cluster().namespace(name).ok().and_then(|it| cluster::archival_warning(it))
    {
        tracing::warn!("{warning}");
    }
}

fn check_unprotected(shared: &Shared, name: &str) -> Result<(), Status> {
    if shared.api(name).protected_namespaces.iter().any(|protected| protected == name) {
        return Err(Status::failed_precondition(format!(
            "namespace {name} is protected from deletion"
        )));
    }
    Ok(())
}

/// Commits an update and returns the updated namespace.
async fn change_namespace(
    shared: &Shared,
    namespace: &Namespace,
    request: UpdateNamespaceRequest,
) -> Result<Arc<Namespace>, Status> {
    shared.backend.metadata.change(cluster::Request::UpdateNamespace(Proto(request))).await?;
    shared.cluster().namespace_by_id(&namespace.id).cloned().map_err(status::of_reject)
}

fn check_name(shared: &Shared, name: &str) -> Result<(), Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument("Namespace not set on request."));
    }
    if name.len() > shared.dynamic.settings(name).limits.id_bytes_max {
        return Err(Status::invalid_argument("Namespace length exceeds limit."));
    }
    Ok(())
}

fn retention(shared: &Shared, given: Option<&prost_types::Duration>) -> Result<Duration, Status> {
    let min = shared.api("").retention_min;
    match set_duration(given) {
        Some(retention) if !is_negative(given) && retention >= min => Ok(retention),
        _ => Err(Status::invalid_argument("A valid retention period is not set on request.")),
    }
}

fn description(call: &Call, namespace: &Namespace) -> DescribeNamespaceResponse {
    let shared = &call.shared;
    let settings = shared.dynamic.settings(&namespace.name);
    let shown = |bytes: usize| i64::try_from(bytes).unwrap_or(i64::MAX);
    let completion_bytes_max = crate::admission::pages::task_bytes_max(&settings.api);
    let cluster_name = shared.backend.metadata.info().cluster_name;

    DescribeNamespaceResponse {
        namespace_info: Some(NamespaceInfo {
            name: namespace.name.clone(),
            state: namespace.state,
            description: namespace.description.clone(),
            owner_email: namespace.owner_email.clone(),
            data: namespace.data.clone().into_iter().collect(),
            id: namespace.id.to_string(),
            // Capabilities that are not listed are unsupported, and SDKs do not use them.
            capabilities: Some(Capabilities {
                eager_workflow_start: settings.limits.eager_workflow_start,
                sync_update: settings.api.updates,
                async_update: true,
                worker_heartbeats: settings.api.worker_heartbeats,
                worker_commands: settings.api.worker_commands,
                workflow_task_completion_pagination: settings.api.paged_completions,
                reported_problems_search_attribute: settings.limits.task_problems_before_report > 0,
                poller_autoscaling: true,
                worker_poll_complete_on_shutdown: call
                    .client
                    .has_polls_completed_on_shutdown(&settings.api),
                poller_autoscaling_auto_enroll: settings.api.pollers_scale_by_default,
                standalone_activities: settings.api.standalone_activities,
                standalone_activity_start_delay: settings.api.standalone_activities,
                standalone_activity_operator_commands: settings.api.standalone_activities,
                standalone_activity_batch_operations: settings.api.has_activity_batches(),
                standalone_nexus_operation_batch_operations: settings
                    .api
                    .standalone_nexus_operations,
                standalone_nexus_operation: settings.api.standalone_nexus_operations,
                workflow_update_callbacks: settings.api.update_callbacks,
                workflow_pause: settings.api.workflow_pause,
                ..Capabilities::default()
            }),
            limits: Some(ShownLimits {
                blob_size_limit_error: shown(settings.limits.blob_bytes_max),
                memo_size_limit_error: shown(settings.limits.memo_bytes_max),
                workflow_task_completion_size_limit_error: shown(completion_bytes_max),
            }),
            supports_schedules: settings.api.schedules,
        }),
        config: Some(namespace_config(namespace)),
        replication_config: Some(NamespaceReplicationConfig {
            active_cluster_name: cluster_name.clone(),
            clusters: vec![ClusterReplicationConfig { cluster_name, ..Default::default() }],
            // The default namespace was never registered, so it has no replication state.
            state: if namespace.name == DEFAULT_NAMESPACE {
                ReplicationState::Unspecified
            } else {
                ReplicationState::Normal
            } as i32,
        }),
        ..DescribeNamespaceResponse::default()
    }
}
