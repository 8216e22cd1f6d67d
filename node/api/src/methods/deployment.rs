//! Worker deployments. Requests are validated here and decided by the deployment entity.
//!
//! The order of the checks and their error texts are Temporal's.

use std::cmp::Reverse;

use everlog_common::random;
use everlog_engine::{
    deployment::{
        DeploymentKey, DeploymentState, UNVERSIONED, WorkerVersion,
        decide::no_version,
        describe,
        request::{DeploymentRequest, SetCurrent, SetRamping, token_bytes},
    },
    typed::{self, Typed},
    workflow::reply::Reply,
};
use everlog_proto::{
    api::{
        deployment::v1::{VersionMetadata, WorkerDeploymentVersion},
        enums::v1::RoutingConfigUpdateState,
        workflowservice::v1::{
            describe_worker_deployment_version_response::VersionTaskQueue,
            set_worker_deployment_manager_request::NewManagerIdentity, *,
        },
    },
    prost::Message,
};
use everlog_state::{
    base::reject::Reject,
    deployment::{
        name::invalid_dotted,
        state::{PolledQueue, Ramp},
    },
};
use tonic::Status;

use crate::{
    call::{CallResult, Scope, encode},
    checks::validate,
    route::{ROUTE_TIMEOUT, Retry, to_slot_leader},
};

/// The bytes that Temporal adds to a version's name to form a workflow id. The deployment name and
/// the build id may each use half of the remaining id length.
const ID_OVERHEAD_BYTES: usize = 39;

pub(crate) async fn create(
    mut scope: Scope,
    mut request: CreateWorkerDeploymentRequest,
) -> CallResult {
    check_named(&request.deployment_name)?;
    check_name("WorkerDeploymentName", &request.deployment_name, &scope)?;

    if request.request_id.is_empty() {
        request.request_id = random::uuid().to_string();
        scope.call.rewrite(&request);
    }

    let entity_request =
        typed::deployment::create(request.request_id, request.identity, count_deployments(&scope));
    call_leader(&scope, &request.deployment_name, Retry::Safe, entity_request, &|conflict_token| {
        encode(&CreateWorkerDeploymentResponse { conflict_token: token_bytes(conflict_token) })
    })
    .await
}

pub(crate) async fn create_version(
    mut scope: Scope,
    mut request: CreateWorkerDeploymentVersionRequest,
) -> CallResult {
    let version = WorkerVersion::from_api(&request.deployment_version.clone().unwrap_or_default());
    check_named(&version.deployment)?;
    if version.build_id.is_empty() {
        return Err(Status::invalid_argument("build ID cannot be empty"));
    }
    check_name("WorkerDeploymentName", &version.deployment, &scope)?;
    check_name("BuildID", &version.build_id, &scope)?;

    if let Some(config) = &request.compute_config {
        let first = config.scaling_groups.iter().min_by_key(|(name, _)| name.as_str());
        if let Some((name, group)) = first {
            let provider = group.provider.as_ref().map_or("", |provider| &provider.r#type);
            return Err(no_provider(name, provider));
        }
    }

    if request.request_id.is_empty() {
        request.request_id = random::uuid().to_string();
        scope.call.rewrite(&request);
    }

    let entity_request = DeploymentRequest::CreateVersion {
        evicted: None,
        build_id: version.build_id,
        request_id: request.request_id,
        identity: request.identity,
    };
    let done = encode(&CreateWorkerDeploymentVersionResponse {});
    call_leader(
        &scope,
        &version.deployment,
        Retry::Safe,
        Typed::without_data(entity_request),
        &|()| done.clone(),
    )
    .await
}

/// The compute providers that Temporal recognizes, although its development server can use none of
/// them.
const PROVIDERS: [&str; 5] =
    ["aws-agentcore", "aws-ecs", "aws-lambda", "gcp-cloud-run", "subprocess"];

/// Returns the error for a compute provider. Everlog does not start workers, so it supports none.
fn no_provider(group: &str, provider: &str) -> Status {
    if PROVIDERS.contains(&provider) {
        let message =
            format!("{group}: Could not instantiate compute provider with type '{provider}'");
        return Status::invalid_argument(message);
    }
    Status::invalid_argument(format!("entry {group}: invalid compute provider type '{provider}'"))
}

pub(crate) async fn describe(scope: Scope, request: DescribeWorkerDeploymentRequest) -> CallResult {
    check_name("WorkerDeploymentName", &request.deployment_name, &scope)?;
    let scope = &scope;
    let key = &DeploymentKey::new(scope.namespace_id(), &request.deployment_name);

    to_slot_leader(&scope.call, DeploymentKey::SLOT, Retry::Safe, |shard| async move {
        let deadline = scope.call.deadline_or(ROUTE_TIMEOUT);
        let backend = &scope.call.shared.backend;
        let Typed { request, expected } = typed::deployment::describe();
        let reply = backend.shards.call(shard, (key.clone(), request).into(), deadline).await?;
        let state = expected.extract(reply)?;

        let mut info = describe::deployment(&state);
        if !backend.versioning.await_routing(key).await {
            info.set_routing_config_update_state(RoutingConfigUpdateState::InProgress);
        }
        Ok(encode(&DescribeWorkerDeploymentResponse {
            conflict_token: token_bytes(state.head.conflict_token),
            worker_deployment_info: Some(info),
        }))
    })
    .await
}

#[allow(deprecated)]
pub(crate) async fn describe_version(
    scope: Scope,
    request: DescribeWorkerDeploymentVersionRequest,
) -> CallResult {
    let version = named(
        request.deployment_version.as_ref(),
        &request.version,
        "deployment version cannot be empty",
    )?;
    check_reserved("WorkerDeploymentName", &version.deployment)?;
    check_reserved("BuildID", &version.build_id)?;
    check_length("WorkerDeploymentName", &version.deployment, &scope)?;
    check_length("BuildID", &version.build_id, &scope)?;

    let report_stats = request.report_task_queue_stats;
    let key = &DeploymentKey::new(scope.namespace_id(), &version.deployment);
    let scope = &scope;
    let version = &version;
    to_slot_leader(&scope.call, DeploymentKey::SLOT, Retry::Safe, |shard| async move {
        let deadline = scope.call.deadline_or(ROUTE_TIMEOUT);
        let backend = &scope.call.shared.backend;
        let reply =
            backend.ask(shard, typed::deployment::describe().to(key.clone()), deadline).await;
        let state = match reply {
            Ok(state) => state,
            Err(crate::backend::CallError::Reject(Reject::NotFound(_))) => {
                return Err(no_version().into());
            }
            Err(error) => return Err(error.into()),
        };
        let info = describe::version(&state, &version.build_id).ok_or_else(no_version)?;

        let mut queues = Vec::new();
        for queue in
            state.versions.get(&version.build_id).into_iter().flat_map(|version| &version.queues)
        {
            let mut shown = VersionTaskQueue {
                name: queue.name.clone(),
                r#type: queue.kind,
                ..VersionTaskQueue::default()
            };
            if report_stats {
                let seen =
                    backend.versioning.queue_stats(scope.namespace_id(), version, queue).await?;
                shown.stats_by_priority_key = seen.stats_by_priority().collect();
                shown.stats = Some(seen.stats());
            }
            queues.push(shown);
        }

        Ok(encode(&DescribeWorkerDeploymentVersionResponse {
            worker_deployment_version_info: Some(info),
            version_task_queues: queues,
        }))
    })
    .await
}

pub(crate) async fn list(scope: Scope, request: ListWorkerDeploymentsRequest) -> CallResult {
    let limit = scope.call.shared.api(&scope.namespace.name).visibility_page_rows_max;
    let rows = usize::try_from(request.page_size)
        .ok()
        .filter(|rows| (1..=limit).contains(rows))
        .unwrap_or(limit);
    let states =
        scope.call.shared.backend.versioning.list_deployments(scope.namespace_id()).await?;

    // The page token is the sort key of the previous page's last deployment, which may be changed
    // or deleted by now.
    let from = match request.next_page_token.split_first_chunk::<8>() {
        Some((changed_at, name)) => {
            let last = (Reverse(i64::from_be_bytes(*changed_at)), name);
            states.partition_point(|state| {
                (Reverse(state.changed_at().0), state.key.name().as_bytes()) <= last
            })
        }
        None if request.next_page_token.is_empty() => 0,
        None => return Err(Status::invalid_argument("Invalid NextPageToken.")),
    };
    let page: Vec<_> = states.iter().skip(from).take(rows).collect();

    let next_page_token = match page.last() {
        Some(last) if page.len() == rows => {
            [last.changed_at().0.to_be_bytes().as_slice(), last.key.name().as_bytes()].concat()
        }
        _ => Vec::new(),
    };
    Ok(encode(&ListWorkerDeploymentsResponse {
        next_page_token,
        worker_deployments: page.into_iter().map(|state| describe::in_list(state)).collect(),
    }))
}

#[allow(deprecated)]
pub(crate) async fn set_current(
    scope: Scope,
    request: SetWorkerDeploymentCurrentVersionRequest,
) -> CallResult {
    check_named(&request.deployment_name)?;
    check_name_only("WorkerDeploymentName", &request.deployment_name, &scope)?;
    let build_id =
        build_id_of(&scope, &request.deployment_name, &request.version, &request.build_id)?;

    let ignores_missing = request.ignore_missing_task_queues;
    let busy = busy(&scope, &request.deployment_name, build_id.as_deref(), ignores_missing).await?;
    let entity_request = typed::deployment::set_current(SetCurrent {
        evicted: None,
        build_id,
        identity: request.identity.clone(),
        conflict_token: request.conflict_token.clone(),
        allow_no_pollers: request.allow_no_pollers,
        busy,
        others: count_deployments(&scope),
    });

    let name = request.deployment_name.as_str();
    call_leader(&scope, name, Retry::Unsafe, entity_request, &|(conflict_token, previous)| {
        let previous = previous.map(|build_id| WorkerVersion::new(name, &build_id));
        encode(&SetWorkerDeploymentCurrentVersionResponse {
            conflict_token: token_bytes(conflict_token),
            previous_version: previous
                .as_ref()
                .map_or_else(describe::unversioned, WorkerVersion::dotted),
            previous_deployment_version: previous.as_ref().map(WorkerVersion::api),
        })
    })
    .await
}

#[allow(deprecated)]
pub(crate) async fn set_ramping(
    scope: Scope,
    request: SetWorkerDeploymentRampingVersionRequest,
) -> CallResult {
    check_name_only("WorkerDeploymentName", &request.deployment_name, &scope)?;
    if !(0.0..=100.0).contains(&request.percentage) {
        return Err(Status::invalid_argument("Percentage must be between 0 and 100 (inclusive)"));
    }
    let build_id =
        build_id_of(&scope, &request.deployment_name, &request.version, &request.build_id)?;

    let ignores_missing = request.ignore_missing_task_queues;
    let busy = busy(&scope, &request.deployment_name, build_id.as_deref(), ignores_missing).await?;
    let is_unset = build_id.is_none() && request.percentage == 0.0;
    let entity_request = typed::deployment::set_ramping(SetRamping {
        evicted: None,
        busy,
        ramp: if is_unset { None } else { Some(Ramp { build_id, percentage: request.percentage }) },
        identity: request.identity.clone(),
        conflict_token: request.conflict_token.clone(),
        allow_no_pollers: request.allow_no_pollers,
        others: count_deployments(&scope),
    });

    let name = request.deployment_name.as_str();
    call_leader(&scope, name, Retry::Unsafe, entity_request, &|(conflict_token, previous)| {
        let version = previous
            .as_ref()
            .map(|ramp| ramp.build_id.as_ref().map(|build_id| WorkerVersion::new(name, build_id)));
        encode(&SetWorkerDeploymentRampingVersionResponse {
            conflict_token: token_bytes(conflict_token),
            previous_version: match &version {
                Some(Some(version)) => version.dotted(),
                Some(None) => describe::unversioned(),
                None => String::new(),
            },
            previous_deployment_version: version.flatten().as_ref().map(WorkerVersion::api),
            previous_percentage: previous.map_or(0.0, |ramp| ramp.percentage),
        })
    })
    .await
}

pub(crate) async fn set_manager(
    scope: Scope,
    request: SetWorkerDeploymentManagerRequest,
) -> CallResult {
    check_name_only("WorkerDeploymentName", &request.deployment_name, &scope)?;
    let manager = match &request.new_manager_identity {
        Some(NewManagerIdentity::ManagerIdentity(identity)) => identity.clone(),
        Some(NewManagerIdentity::Self_(true)) => request.identity.clone(),
        Some(NewManagerIdentity::Self_(false)) | None => String::new(),
    };

    let entity_request = typed::deployment::set_manager(
        manager,
        request.identity.clone(),
        request.conflict_token.clone(),
    );
    let name = request.deployment_name.as_str();
    call_leader(&scope, name, Retry::Unsafe, entity_request, &|(conflict_token, previous)| {
        encode(&manager_set(conflict_token, previous))
    })
    .await
}

#[allow(deprecated)]
fn manager_set(conflict_token: i64, previous: String) -> SetWorkerDeploymentManagerResponse {
    SetWorkerDeploymentManagerResponse {
        conflict_token: token_bytes(conflict_token),
        previous_manager_identity: previous,
    }
}

#[allow(deprecated)]
pub(crate) async fn update_metadata(
    scope: Scope,
    request: UpdateWorkerDeploymentVersionMetadataRequest,
) -> CallResult {
    if request.upsert_entries.is_empty() && request.remove_entries.is_empty() {
        return Err(Status::invalid_argument(
            "At least one of remove_entries or upsert_entries must be provided",
        ));
    }
    let version = named(request.deployment_version.as_ref(), &request.version, EMPTY_VERSION)?;
    validate::blob(Some(&request), &scope.limits)?;

    let entity_request = typed::deployment::update_metadata(
        version.build_id,
        VersionMetadata { entries: request.upsert_entries },
        request.remove_entries,
        request.identity,
    );

    call_leader(&scope, &version.deployment, Retry::Unsafe, entity_request, &|metadata| {
        let metadata = VersionMetadata::decode(&metadata[..]).expect("the engine encoded it");
        encode(&UpdateWorkerDeploymentVersionMetadataResponse { metadata: Some(metadata) })
    })
    .await
}

#[allow(deprecated)]
pub(crate) async fn delete_version(
    scope: Scope,
    request: DeleteWorkerDeploymentVersionRequest,
) -> CallResult {
    let version = named(request.deployment_version.as_ref(), &request.version, EMPTY_VERSION)?;
    check_length("WorkerDeploymentName", &version.deployment, &scope)?;

    let backend = &scope.call.shared.backend;
    let mut is_polled = false;
    let key = DeploymentKey::new(scope.namespace_id(), &version.deployment);
    let known = backend
        .versioning
        .deployment(&key)
        .and_then(|state| state.versions.get(&version.build_id).cloned());
    if let Some(known) = known {
        for queue in &known.queues {
            is_polled |= backend
                .versioning
                .queue_stats(scope.namespace_id(), &version, queue)
                .await?
                .is_polled;
        }
    }

    let entity_request = DeploymentRequest::DeleteVersion {
        build_id: version.build_id,
        skip_drainage: request.skip_drainage,
        identity: request.identity.clone(),
        is_polled,
    };
    let done = encode(&DeleteWorkerDeploymentVersionResponse {});
    call_leader(
        &scope,
        &version.deployment,
        Retry::Unsafe,
        Typed::without_data(entity_request),
        &|()| done.clone(),
    )
    .await
}

pub(crate) async fn delete(scope: Scope, request: DeleteWorkerDeploymentRequest) -> CallResult {
    check_name_only("WorkerDeploymentName", &request.deployment_name, &scope)?;
    let done = encode(&DeleteWorkerDeploymentResponse {});
    let entity_request = DeploymentRequest::Delete;
    call_leader(
        &scope,
        &request.deployment_name,
        Retry::Unsafe,
        Typed::without_data(entity_request),
        &|()| done.clone(),
    )
    .await
}

pub(crate) async fn update_compute(
    scope: Scope,
    request: UpdateWorkerDeploymentVersionComputeConfigRequest,
) -> CallResult {
    let version = WorkerVersion::from_api(&request.deployment_version.clone().unwrap_or_default());
    check_named(&version.deployment)?;

    let done = encode(&UpdateWorkerDeploymentVersionComputeConfigResponse {});
    let first = request.compute_config_scaling_groups.iter().min_by_key(|(name, _)| name.as_str());
    let rejected = first.map(|(name, update)| {
        let group = update.scaling_group.as_ref();
        let provider = group.and_then(|group| group.provider.as_ref());
        no_provider(name, provider.map_or("", |provider| &provider.r#type))
    });
    let build_id = &version.build_id;
    let rejected = &rejected;
    let missing = Reject::NotFound(format!(
        "build ID '{build_id}' not found in Worker Deployment '{}'",
        version.deployment
    ));

    let key = &DeploymentKey::new(scope.namespace_id(), &version.deployment);
    let scope = &scope;
    let missing = &missing;
    let done = &done;
    to_slot_leader(&scope.call, DeploymentKey::SLOT, Retry::Safe, |shard| async move {
        let deadline = scope.call.deadline_or(ROUTE_TIMEOUT);
        let backend = &scope.call.shared.backend;
        match backend.ask(shard, typed::deployment::describe().to(key.clone()), deadline).await {
            Ok(state) if state.versions.contains_key(build_id) => {}
            Ok(_) | Err(crate::backend::CallError::Reject(_)) => {
                return Err(missing.clone().into());
            }
            Err(error) => return Err(error.into()),
        }

        match rejected {
            Some(rejected) => Err(rejected.clone().into()),
            None => Ok(done.clone()),
        }
    })
    .await
}

pub(crate) async fn validate_compute(
    _scope: Scope,
    request: ValidateWorkerDeploymentVersionComputeConfigRequest,
) -> CallResult {
    match request.compute_config_scaling_groups.iter().min_by_key(|(name, _)| name.as_str()) {
        Some((name, update)) => {
            let group = update.scaling_group.as_ref();
            let provider = group.and_then(|group| group.provider.as_ref());
            Err(no_provider(name, provider.map_or("", |provider| &provider.r#type)))
        }
        None => Err(Status::invalid_argument(
            "No prior compute config found, which means nothing can be removed and something needs to be added to \
             be valid",
        )),
    }
}

/// Sends a request to a deployment on its shard's leader. `respond` encodes the reply.
async fn call_leader<T>(
    scope: &Scope,
    name: &str,
    retry: Retry,
    request: Typed<DeploymentRequest, T>,
    respond: &(dyn Fn(T) -> bytes::Bytes + Sync),
) -> CallResult {
    let Typed { request, expected } = request;
    send(scope, name, retry, request, &|reply| expected.extract(reply).map(respond)).await
}

/// The part of [`call_leader`] that is compiled only once.
async fn send(
    scope: &Scope,
    name: &str,
    retry: Retry,
    request: DeploymentRequest,
    respond: &(dyn Fn(Reply) -> Result<bytes::Bytes, Reject> + Sync),
) -> CallResult {
    let key = &DeploymentKey::new(scope.namespace_id(), name);
    let request = &request;
    to_slot_leader(&scope.call, DeploymentKey::SLOT, retry, |shard| async move {
        let deadline = scope.call.deadline_or(ROUTE_TIMEOUT);
        let backend = &scope.call.shared.backend;
        let reply =
            backend.shards.call(shard, (key.clone(), request.clone()).into(), deadline).await?;
        if matches!(request, DeploymentRequest::SetCurrent(_) | DeploymentRequest::SetRamping(_)) {
            backend.versioning.await_routing(key).await;
        }

        Ok(respond(reply)?)
    })
    .await
}

/// Counts the namespace's existing deployments, for the limit on creating another.
fn count_deployments(scope: &Scope) -> usize {
    scope.call.shared.backend.versioning.count_deployments(scope.namespace_id())
}

/// Returns the current version's queues that have tasks and that the proposed version does not
/// poll.
async fn busy(
    scope: &Scope,
    name: &str,
    build_id: Option<&str>,
    ignore: bool,
) -> Result<Vec<PolledQueue>, Status> {
    if ignore {
        return Ok(Vec::new());
    }
    let Some(build_id) = build_id else { return Ok(Vec::new()) };

    let backend = &scope.call.shared.backend;
    let state = backend.versioning.deployment(&DeploymentKey::new(scope.namespace_id(), name));
    let Some(state) = state else { return Ok(Vec::new()) };
    let Some(current) = state.head.routing.current.clone() else { return Ok(Vec::new()) };

    let version = state.named(&current);
    let mut busy = Vec::new();
    for queue in missing_queues(&state, &current, build_id) {
        if backend.versioning.queue_stats(scope.namespace_id(), &version, queue).await?.is_busy {
            busy.push(queue.clone());
        }
    }
    Ok(busy)
}

fn missing_queues<'a>(
    state: &'a DeploymentState,
    current: &str,
    build_id: &'a str,
) -> impl Iterator<Item = &'a PolledQueue> {
    let queues = state.versions.get(current).into_iter().flat_map(|version| &version.queues);
    queues.filter(|queue| !state.has_queue(build_id, queue))
}

const EMPTY_VERSION: &str =
    "invalid version string \"\", expected format is \"<deployment_name>.<build_id>\"";

/// Returns the version that a request names, as a message or as a deprecated version string.
fn named(
    version: Option<&WorkerDeploymentVersion>,
    text: &str,
    if_empty: &str,
) -> Result<WorkerVersion, Status> {
    let text = match version {
        Some(version) => format!("{}.{}", version.deployment_name, version.build_id),
        None if text.is_empty() => return Err(Status::invalid_argument(if_empty)),
        None => text.to_owned(),
    };

    if let Some(version) = version
        && !version.deployment_name.is_empty()
        && !version.build_id.is_empty()
    {
        return Ok(WorkerVersion::from_api(version));
    }
    WorkerVersion::from_dotted(&text).ok_or_else(|| Status::invalid_argument(invalid_dotted(&text)))
}

/// Returns the build id that a routing change targets, or `None` for unversioned workers.
fn build_id_of(
    scope: &Scope,
    name: &str,
    text: &str,
    build_id: &str,
) -> Result<Option<String>, Status> {
    if text == UNVERSIONED || (text.is_empty() && build_id.is_empty()) {
        return Ok(None);
    }

    let build_id = if text.is_empty() {
        if name.contains(['.', ':']) {
            let text = format!("{name}.{build_id}");
            return Err(other_deployment(&text, name));
        }
        build_id.to_owned()
    } else {
        let Some((deployment, build_id)) = text.split_once(['.', ':']) else {
            return Err(Status::invalid_argument(format!(
                "invalid version string: expected delimiter ':' or '.' not found in version string {text}"
            )));
        };
        if deployment != name {
            return Err(other_deployment(text, name));
        }
        build_id.to_owned()
    };

    check_reserved("BuildID", &build_id)?;
    check_length("BuildID", &build_id, scope)?;
    Ok(Some(build_id))
}

fn other_deployment(text: &str, name: &str) -> Status {
    Status::invalid_argument(format!(
        "invalid version string '{text}' does not match deployment name '{name}'"
    ))
}

fn check_named(name: &str) -> Result<(), Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument("deployment name cannot be empty"));
    }
    Ok(())
}

/// Validates a new deployment name or build id.
pub(crate) fn check_name(field: &str, name: &str, scope: &Scope) -> Result<(), Status> {
    check_name_only(field, name, scope)?;
    if field == "WorkerDeploymentName" {
        for mark in ['.', ':'] {
            if name.contains(mark) {
                return Err(Status::invalid_argument(format!(
                    "worker deployment name cannot contain '{mark}'"
                )));
            }
        }
    }
    Ok(())
}

fn check_name_only(field: &str, name: &str, scope: &Scope) -> Result<(), Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument(format!("{field} cannot be empty")));
    }
    check_length(field, name, scope)?;
    check_reserved(field, name)
}

fn check_length(field: &str, name: &str, scope: &Scope) -> Result<(), Status> {
    if name.len() > scope.limits.id_bytes_max.saturating_sub(ID_OVERHEAD_BYTES) / 2 {
        return Err(Status::invalid_argument(format!(
            "size of {field} larger than the maximum allowed"
        )));
    }
    Ok(())
}

fn check_reserved(field: &str, name: &str) -> Result<(), Status> {
    if name.starts_with("__") {
        return Err(Status::invalid_argument(format!("{field} cannot start with '__'")));
    }
    Ok(())
}
