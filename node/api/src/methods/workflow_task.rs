//! Workflow task completions and failures.

mod paged;

use std::collections::BTreeMap;

use bytes::Bytes;
use everlog_engine::{
    deployment::WorkerVersion,
    typed::{self, Typed},
    workflow::{
        nexus::SYSTEM_ENDPOINT,
        request::{Namespaces, Request},
    },
};
use everlog_proto::api::{
    command::v1::{Command, command::Attributes},
    deployment::v1::WorkerDeploymentOptions,
    enums::v1::{VersioningBehavior, WorkerVersioningMode},
    failure::v1::{ApplicationFailureInfo, Failure, ServerFailureInfo, failure::FailureInfo},
    workflowservice::v1::{
        RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskFailedRequest,
        RespondWorkflowTaskFailedResponse,
    },
};
use everlog_state::base::token::{TaskToken, TokenTask};
use everlog_types::{access::Role, id::ShardId};
use tonic::Status;

use crate::{
    auth::Requirement,
    backend::DiskLevel,
    call::{CallResult, Scope, encode},
    checks::validate,
    lease,
    methods::{events, poll, query, search_attributes, system_endpoint, workflow::call_local},
    replay,
    route::{Retry, RouteError, to_leader},
    status,
};

pub(crate) async fn completed(
    scope: Scope,
    mut request: RespondWorkflowTaskCompletedRequest,
) -> CallResult {
    validate::identity(&request.identity, &scope.limits)?;
    if query::is_of_replay(&scope) {
        return Box::pin(query::fail_replay(scope, replay::failure_of_completion(request))).await;
    }

    #[allow(deprecated, reason = "older workers name their version only here")]
    if let Some(older) = request.deployment.take()
        && !older.series_name.is_empty()
    {
        request.deployment_options.get_or_insert(WorkerDeploymentOptions {
            deployment_name: older.series_name,
            build_id: older.build_id,
            worker_versioning_mode: WorkerVersioningMode::Versioned as i32,
        });
    }

    let sticky_queue =
        request.sticky_attributes.as_ref().and_then(|sticky| sticky.worker_task_queue.as_ref());
    #[allow(deprecated)]
    let stamp = request.worker_version_stamp.as_ref();
    poll::worker_version(&scope, stamp, request.deployment_options.as_ref(), sticky_queue)?;
    let behaves = request.versioning_behavior != VersioningBehavior::Unspecified as i32;
    if behaves && WorkerVersion::of_worker(request.deployment_options.as_ref()).is_none() {
        return Err(Status::invalid_argument(
            "versioning behavior cannot be specified without deployment options being set with versioned mode",
        ));
    }

    // At the hard limit of the quota or of the disks, a worker gets no further task.
    request.return_new_workflow_task &=
        !scope.call.shared.admission.quotas.is_full(&scope.namespace)
            && scope.call.shared.backend.node.disk_level() < DiskLevel::Critical;

    let scope = &scope;
    let token = &workflow_token(scope)?;
    if request.intermediate_page || request.page_number > 0 {
        return Box::pin(paged::completed(scope, token, &request)).await;
    }

    let namespaces = prepare_commands(scope, &mut request)?;
    // Not idempotent: a retry finds the task gone and normally gets `NOT_FOUND`, after which the
    // worker moves on.
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &token.workflow().workflow_id,
        Retry::Unsafe,
        |shard| complete(scope, shard, token, Box::new(request.clone()), namespaces.clone()),
    )
    .await
}

/// Validates the commands against the cluster metadata, and collects the part of it that the engine
/// needs.
fn prepare_commands(
    scope: &Scope,
    request: &mut RespondWorkflowTaskCompletedRequest,
) -> Result<Namespaces, Status> {
    let mut namespaces = namespaces(scope, request)?;
    for (index, command) in request.commands.iter_mut().enumerate() {
        if let Err(status) = check_attributes(scope, command) {
            if status.code() == tonic::Code::Unimplemented {
                return Err(status);
            }
            namespaces.rejected_attributes.insert(index, status.message().to_owned());
        }
    }

    let control_queue = &request.worker_control_task_queue;
    namespaces.lease = lease::on_workflow_task(scope, control_queue);
    namespaces.activity_lease = lease::on_activities(scope, control_queue, eager_queues(request));
    request.worker_control_task_queue = poll::control_queue(scope, control_queue);
    Ok(namespaces)
}

/// The task queues of the activities that the worker offers to run eagerly.
fn eager_queues(request: &RespondWorkflowTaskCompletedRequest) -> impl Iterator<Item = &str> {
    request.commands.iter().filter_map(|command| match &command.attributes {
        Some(Attributes::ScheduleActivityTaskCommandAttributes(a)) if a.request_eager_execution => {
            Some(a.task_queue.as_ref().map_or("", |queue| &queue.name))
        }
        _ => None,
    })
}

/// Completes a task in a shard that this node leads.
async fn complete(
    scope: &Scope,
    shard: ShardId,
    token: &TaskToken,
    request: Box<RespondWorkflowTaskCompletedRequest>,
    namespaces: Namespaces,
) -> Result<Bytes, RouteError> {
    let delivery = scope.call.delivery().map(|delivery| delivery.id());
    let namespaces = Namespaces { delivery, ..namespaces };
    let completion = typed::workflow::complete_workflow_task(token.clone(), request, namespaces);
    let Some(mut completed) = call_local(scope, shard, token.workflow(), completion).await? else {
        return Err(RouteError::Status(status::not_found("workflow task heartbeat timeout")));
    };

    for task in &mut completed.response.activity_tasks {
        poll::finalize_activity_task(scope, task);
    }
    let next = match completed.workflow_task.take() {
        Some(task) => Some(events::inline_workflow_task(&scope.call, task).await?),
        None => None,
    };

    // The task is already encoded, so it is appended under its field number.
    const WORKFLOW_TASK: u32 = 1;
    Ok(events::with_message(&completed.response, WORKFLOW_TASK, next.as_deref()))
}

pub(crate) async fn failed(
    scope: Scope,
    mut request: RespondWorkflowTaskFailedRequest,
) -> CallResult {
    validate::identity(&request.identity, &scope.limits)?;
    if validate::is_too_large(request.failure.as_ref(), &scope.limits) {
        request.failure = Some(oversized_failure(request.failure.take()));
    }
    if query::is_of_replay(&scope) {
        return Box::pin(query::fail_replay(scope, request.failure.unwrap_or_default())).await;
    }

    let token = workflow_token(&scope)?;
    let scope = &scope;
    let token = &token;
    let request = &request;
    let key = token.workflow();
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &key.workflow_id,
        Retry::Unsafe,
        |shard| async move {
            let failed = Request::FailWorkflowTask {
                token: token.clone(),
                request: Box::new(request.clone()),
            };
            call_local(scope, shard, key, Typed::without_data(failed)).await?;
            Ok(encode(&RespondWorkflowTaskFailedResponse {}))
        },
    )
    .await
}

/// Resolves and authorizes the namespaces that commands refer to. An unknown one fails the call,
/// not the task.
fn namespaces(
    scope: &Scope,
    request: &RespondWorkflowTaskCompletedRequest,
) -> Result<Namespaces, Status> {
    let mut ids = BTreeMap::new();
    for command in &request.commands {
        #[allow(deprecated, reason = "workers still set this field")]
        let name = match &command.attributes {
            Some(Attributes::StartChildWorkflowExecutionCommandAttributes(a)) => &a.namespace,
            Some(Attributes::SignalExternalWorkflowExecutionCommandAttributes(a)) => &a.namespace,
            Some(Attributes::RequestCancelExternalWorkflowExecutionCommandAttributes(a)) => {
                &a.namespace
            }
            _ => continue,
        };
        if name.is_empty() || *name == scope.namespace.name || ids.contains_key(name) {
            continue;
        }
        scope.call.caller.check(
            &scope.call.shared.backend,
            Requirement::Role(Role::Write),
            Some(name),
        )?;
        let id =
            scope.call.shared.cluster().namespace(name).map_err(status::of_reject)?.id.to_string();
        ids.insert(name.clone(), id);
    }

    let endpoints = endpoints(scope, request);
    #[allow(deprecated, reason = "older workers set this field")]
    let binary = &request.binary_checksum;
    let bad_binary = scope.namespace.bad_binaries.contains_key(binary).then(|| binary.clone());

    Ok(Namespaces {
        own: scope.namespace.name.clone(),
        ids,
        endpoints,
        bad_binary,
        ..Namespaces::default()
    })
}

/// Resolves the Nexus endpoints that commands refer to, omitting those that this node does not
/// know.
fn endpoints(
    scope: &Scope,
    request: &RespondWorkflowTaskCompletedRequest,
) -> BTreeMap<String, String> {
    let named = request.commands.iter().filter_map(|command| match &command.attributes {
        Some(Attributes::ScheduleNexusOperationCommandAttributes(a)) => Some(&a.endpoint),
        _ => None,
    });
    let known = named.filter_map(|name| {
        if name == SYSTEM_ENDPOINT {
            return Some((name.clone(), String::new()));
        }
        Some((name.clone(), scope.call.shared.cluster().endpoint_by_name(name)?.id.clone()))
    });
    known.collect()
}

/// Validates a command's search attributes, or its request to the system endpoint. Also removes
/// null values from the memo and search attributes of a new run.
fn check_attributes(scope: &Scope, command: &mut Command) -> Result<(), Status> {
    let (memo, attributes) = match &mut command.attributes {
        Some(Attributes::UpsertWorkflowSearchAttributesCommandAttributes(a)) => {
            return search_attributes::check_of_command(scope, a.search_attributes.as_mut());
        }
        Some(Attributes::ContinueAsNewWorkflowExecutionCommandAttributes(a)) => {
            (&mut a.memo, &mut a.search_attributes)
        }
        Some(Attributes::StartChildWorkflowExecutionCommandAttributes(a)) => {
            (&mut a.memo, &mut a.search_attributes)
        }
        Some(Attributes::ScheduleNexusOperationCommandAttributes(a))
            if a.endpoint == SYSTEM_ENDPOINT =>
        {
            return system_endpoint::check(scope, a);
        }
        _ => return Ok(()),
    };

    validate::remove_nulls(memo);
    search_attributes::check_new_of_command(scope, attributes)
}

fn workflow_token(scope: &Scope) -> Result<TaskToken, Status> {
    match &scope.token {
        Some(token) if matches!(token.task, TokenTask::Workflow { .. }) => Ok(token.clone()),
        // A token for another kind of task cannot match any workflow task.
        _ => Err(status::not_found("Workflow task not found.")),
    }
}

/// The size to which an oversized failure is truncated: Temporal's blob size warning threshold.
const FAILURE_KEPT_BYTES_MAX: usize = 512 << 10;

/// Replaces an oversized failure with a server failure whose cause is the truncated original.
fn oversized_failure(failure: Option<Failure>) -> Failure {
    Failure {
        message: "Failure exceeds size limit.".to_owned(),
        failure_info: Some(FailureInfo::ServerFailureInfo(ServerFailureInfo {
            non_retryable: true,
            ..Default::default()
        })),
        cause: failure.map(|failure| Box::new(truncated(failure))),
        ..Failure::default()
    }
}

/// Keeps the message, source, type and as much of the stack trace as fits. Drops details and
/// causes.
fn truncated(failure: Failure) -> Failure {
    let mut budget = FAILURE_KEPT_BYTES_MAX;
    let mut keep = |mut text: String| {
        if text.len() > budget {
            text.truncate(text.floor_char_boundary(budget));
        }
        budget -= text.len();
        text
    };

    let message = keep(failure.message);
    let source = keep(failure.source);
    let failure_info = match failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) => {
            Some(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo {
                r#type: keep(info.r#type),
                non_retryable: info.non_retryable,
                ..ApplicationFailureInfo::default()
            }))
        }
        Some(FailureInfo::ServerFailureInfo(info)) => Some(FailureInfo::ServerFailureInfo(info)),
        _ => None,
    };
    let stack_trace = keep(failure.stack_trace);
    Failure { message, source, stack_trace, failure_info, ..Failure::default() }
}

#[allow(deprecated)]
#[cfg(test)]
mod tests {
    use everlog_proto::prost::Message;

    use super::*;

    #[test]
    fn an_oversized_failure_keeps_its_message_and_type() {
        let failure = Failure {
            message: "é".repeat(10),
            stack_trace: "s".repeat(3 << 20),
            cause: Some(Box::new(Failure { message: "c".repeat(1 << 20), ..Failure::default() })),
            failure_info: Some(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo {
                r#type: "Mine".into(),
                ..Default::default()
            })),
            ..Failure::default()
        };
        let kept = oversized_failure(Some(failure));
        assert_eq!(kept.message, "Failure exceeds size limit.");
        assert!(kept.encoded_len() < FAILURE_KEPT_BYTES_MAX + 100);
        let cause = kept.cause.unwrap();
        assert_eq!(cause.message, "é".repeat(10));
        assert!(
            matches!(cause.failure_info, Some(FailureInfo::ApplicationFailureInfo(info)) if info.r#type == "Mine")
        );
        let long = truncated(Failure {
            message: "é".repeat(FAILURE_KEPT_BYTES_MAX),
            ..Failure::default()
        });
        assert_eq!(long.message.len(), FAILURE_KEPT_BYTES_MAX);
    }
}
