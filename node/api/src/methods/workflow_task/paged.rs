//! Workflow task completions in pages, for commands that exceed the maximum message size.
//!
//! Every page goes to the leader of the workflow's shard. The final page is completed with the
//! buffered commands, and is then decided and committed like any other completion: atomically.

use bytes::Bytes;
use everlog_common::{status::detailed, tenant::Tenant};
use everlog_engine::{
    typed::{self, Typed},
    workflow::{decide::workflow_task::lost_start, leader_state::StartedTask, request::Request},
};
use everlog_proto::api::{
    errordetails::v1::WorkflowTaskCompletionBufferLostFailure,
    workflowservice::v1::{
        RespondWorkflowTaskCompletedRequest as Page, RespondWorkflowTaskCompletedResponse,
    },
};
use everlog_state::base::{reject::Reject, token::TaskToken};
use everlog_types::id::ShardId;
use tonic::{Code, Status};

use crate::{
    admission::pages::{Overflow, PAGES_MAX},
    call::{CallResult, Scope, encode},
    methods::workflow::call_local,
    route::{Retry, RouteError, to_leader},
};

pub(super) async fn completed(scope: &Scope, token: &TaskToken, page: &Page) -> CallResult {
    // The node that the worker called authorizes the commands.
    super::namespaces(scope, page)?;

    let retry = if page.intermediate_page { Retry::Safe } else { Retry::Unsafe };
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &token.workflow().workflow_id,
        retry,
        |shard| async move {
            let task = started_task(scope, shard, token).await?;
            check(scope, page)?;
            if page.intermediate_page {
                buffer(scope, shard, token, &task, page).await
            } else {
                finish(scope, shard, token, &task, page).await
            }
        },
    )
    .await
}

async fn started_task(
    scope: &Scope,
    shard: ShardId,
    token: &TaskToken,
) -> Result<StartedTask, RouteError> {
    let read = typed::workflow::read(token.run.run_id.to_string());
    let state = call_local(scope, shard, token.workflow(), read).await?;
    let task = state.started.or_else(|| lost_start(&state.execution, token));
    let task = task.filter(|task| state.execution.is_running() && task.has_token(token));
    Ok(task.ok_or_else(Reject::workflow_task_not_found)?)
}

fn check(scope: &Scope, page: &Page) -> Result<(), Status> {
    const WHAT: &str = "workflow task completion pagination";
    let namespace = &scope.namespace.name;
    if !scope.call.shared.api(namespace).paged_completions {
        Err(Status::failed_precondition(format!(
            "{WHAT} is disabled for this namespace {namespace}"
        )))
    } else if page.page_number < 0 {
        Err(Status::invalid_argument(format!("{WHAT} page number must be non-negative")))
    } else if page.page_number >= PAGES_MAX {
        Err(Status::invalid_argument(format!("{WHAT} supports at most {PAGES_MAX} pages")))
    } else if page.intermediate_page && page.commands.is_empty() {
        Err(Status::invalid_argument(
            "intermediate workflow task page must carry at least one command",
        ))
    } else {
        Ok(())
    }
}

async fn buffer(
    scope: &Scope,
    shard: ShardId,
    token: &TaskToken,
    task: &StartedTask,
    page: &Page,
) -> Result<Bytes, RouteError> {
    let shared = &scope.call.shared;
    let number = page.page_number;
    let timeout = task.deadline.since(task.time);
    match shared.admission.pages.add(
        token,
        timeout,
        number,
        &page.commands,
        &shared.api(&scope.namespace.name),
    ) {
        Ok(()) => Ok(encode(&RespondWorkflowTaskCompletedResponse::default())),
        Err(Overflow::Budget) => {
            Err(lost(&format!("memory limit reached while buffering page {number}")))
        }
        Err(Overflow::Task) => {
            let request = Request::CompletionTooLarge {
                token: token.clone(),
                request: Box::new(page.clone()),
            };
            call_local(scope, shard, token.workflow(), Typed::without_data(request)).await?;
            Err(Reject::Internal("an oversized workflow task completion was accepted".into())
                .into())
        }
    }
}

async fn finish(
    scope: &Scope,
    shard: ShardId,
    token: &TaskToken,
    task: &StartedTask,
    page: &Page,
) -> Result<Bytes, RouteError> {
    let count = page.page_number;
    let event_id = task.scheduled_event_id;
    let attempt = task.attempt;

    // Held until the response, so that the budget also limits the completions in flight.
    let Some(mut buffer) = scope.call.shared.admission.pages.take(token) else {
        return Err(lost(&format!("lost for scheduled event {event_id} attempt {attempt}")));
    };

    // Capped, so that the largest completion also fits on a small node, where it runs alone.
    let in_flight = &scope.call.shared.admission.in_flight;
    let mut permit = in_flight.begin(Tenant::Named(scope.namespace.name.as_str().into()));
    permit
        .add(buffer.decoded_bytes.min(in_flight.capacity() / 2))
        .map_err(|_| lost("memory limit reached while decoding its pages"))?;

    let earlier = buffer
        .take_commands(count)
        .map_err(|gap| lost(&format!("missing page {gap} of {count}")))?;
    let mut request = page.clone();
    request.commands.splice(..0, earlier);
    let namespaces = super::prepare_commands(scope, &mut request)?;
    super::complete(scope, shard, token, Box::new(request), namespaces).await
}

/// The error after which a worker sends all pages again.
fn lost(reason: &str) -> RouteError {
    let message = format!("workflow task completion buffer {reason}");
    detailed(Code::Aborted, message, &WorkflowTaskCompletionBufferLostFailure {}).into()
}
