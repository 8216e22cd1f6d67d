//! Requests to an existing workflow: signal, cancel, terminate, delete, and reset of its sticky
//! queue.

use std::time::Duration;

use everlog_engine::{
    typed::{self, Typed},
    workflow::request::Request,
};
use everlog_proto::api::{
    enums::v1::EventType,
    workflowservice::v1::{
        DeleteWorkflowExecutionRequest, DeleteWorkflowExecutionResponse,
        RequestCancelWorkflowExecutionRequest, RequestCancelWorkflowExecutionResponse,
        ResetStickyTaskQueueRequest, ResetStickyTaskQueueResponse, SignalWorkflowExecutionRequest,
        SignalWorkflowExecutionResponse, TerminateWorkflowExecutionRequest,
        TerminateWorkflowExecutionResponse,
    },
};
use everlog_types::{id::ShardId, key::WorkflowKey};
use tonic::Status;

use crate::{
    call::{CallResult, Scope, encode},
    checks::validate,
    methods::{archival, links::request_link},
    route::{ROUTE_TIMEOUT, Retry, RouteError, to_leader},
};

/// The default identity and reason of a termination.
const TERMINATE_IDENTITY: &str = "frontend-service";
const TERMINATE_REASON: &str = "terminated by user via frontend";

pub(crate) async fn signal(scope: Scope, request: SignalWorkflowExecutionRequest) -> CallResult {
    let limits = &scope.limits;
    let execution = validate::execution(request.workflow_execution.as_ref())?.clone();
    validate::signal_name(&request.signal_name, limits)?;
    validate::request_id(&request.request_id, limits)?;
    validate::links(&request.links, &scope.call.shared.api(&scope.namespace.name))?;
    validate::blob(request.input.as_ref(), limits)?;

    // Without a request id, a retried signal cannot be deduplicated.
    let retry = if request.request_id.is_empty() { Retry::Unsafe } else { Retry::Safe };
    let request_id = request.request_id.clone();
    let key = &WorkflowKey::new(scope.namespace_id(), &execution.workflow_id);
    let entity_request = typed::workflow::signal(Box::new(request));

    let scope = &scope;
    let entity_request = &entity_request;
    let request_id = &request_id;
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &execution.workflow_id,
        retry,
        |shard| async move {
            let run_id = call_local(scope, shard, key, entity_request.clone()).await?;

            let signaled = EventType::WorkflowExecutionSignaled;
            let link = request_link(scope, &key.workflow_id, &run_id, request_id, signaled);
            Ok(encode(&SignalWorkflowExecutionResponse { link: Some(link) }))
        },
    )
    .await
}

pub(crate) async fn cancel(
    scope: Scope,
    request: RequestCancelWorkflowExecutionRequest,
) -> CallResult {
    let execution = validate::execution(request.workflow_execution.as_ref())?.clone();
    validate::links(&request.links, &scope.call.shared.api(&scope.namespace.name))?;
    // Cancel requests are idempotent.
    submit(&scope, &execution.workflow_id, Retry::Safe, Request::Cancel(Box::new(request))).await?;
    Ok(encode(&RequestCancelWorkflowExecutionResponse {}))
}

pub(crate) async fn terminate(
    scope: Scope,
    mut request: TerminateWorkflowExecutionRequest,
) -> CallResult {
    let execution = validate::execution(request.workflow_execution.as_ref())?.clone();
    validate::links(&request.links, &scope.call.shared.api(&scope.namespace.name))?;

    if request.reason.is_empty() {
        request.reason = TERMINATE_REASON.to_owned();
    }
    if request.identity.is_empty() {
        request.identity = TERMINATE_IDENTITY.to_owned();
    }

    submit(&scope, &execution.workflow_id, Retry::Unsafe, Request::Terminate(Box::new(request)))
        .await?;
    Ok(encode(&TerminateWorkflowExecutionResponse {}))
}

pub(crate) async fn delete(scope: Scope, request: DeleteWorkflowExecutionRequest) -> CallResult {
    let execution = validate::execution(request.workflow_execution.as_ref())?.clone();
    let deletion = Request::Delete { run_id: execution.run_id.clone() };
    let stored = submit(&scope, &execution.workflow_id, Retry::Unsafe, deletion).await;
    archival::delete(&scope, &execution, stored).await?;
    Ok(encode(&DeleteWorkflowExecutionResponse {}))
}

pub(crate) async fn reset_sticky(scope: Scope, request: ResetStickyTaskQueueRequest) -> CallResult {
    let execution = validate::execution(request.execution.as_ref())?.clone();
    let reset = Request::ResetSticky { run_id: execution.run_id };
    submit(&scope, &execution.workflow_id, Retry::Safe, reset).await?;
    Ok(encode(&ResetStickyTaskQueueResponse {}))
}

/// Sends a request whose reply carries no data to a workflow on its shard's leader. The response of
/// a forwarded call is discarded, because it is empty too.
pub(crate) async fn submit(
    scope: &Scope,
    workflow_id: &str,
    retry: Retry,
    request: Request,
) -> Result<(), Status> {
    let key = &WorkflowKey::new(scope.namespace_id(), workflow_id);
    let request = &request;
    to_leader(&scope.call, scope.namespace_id(), workflow_id, retry, |shard| async move {
        call_local(scope, shard, key, Typed::without_data(request.clone()))
            .await
            .map(|()| bytes::Bytes::new())
    })
    .await?;
    Ok(())
}

/// Sends a request to a workflow in a shard that this node leads.
pub(crate) async fn call_local<T>(
    scope: &Scope,
    shard: ShardId,
    key: &WorkflowKey,
    request: Typed<Request, T>,
) -> Result<T, RouteError> {
    call_local_within(scope, shard, key, request, ROUTE_TIMEOUT).await
}

/// Like [`call_local`], with `default` as the timeout if the caller has no deadline. For long
/// polls.
pub(crate) async fn call_local_within<T>(
    scope: &Scope,
    shard: ShardId,
    key: &WorkflowKey,
    request: Typed<Request, T>,
    default: Duration,
) -> Result<T, RouteError> {
    let deadline = scope.call.deadline_or(default);
    Ok(scope.call.shared.backend.ask(shard, request.to(key.clone()), deadline).await?)
}

/// Without a request id, the retry of an operator command could undo another command that came in
/// between.
pub(crate) fn retry_of_command(command: &Request) -> Retry {
    if matches!(command, Request::Once { .. }) { Retry::Safe } else { Retry::Unsafe }
}
