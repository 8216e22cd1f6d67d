//! Heartbeats, completions, failures and cancellations of activity attempts.
//!
//! A task token addresses the attempt that it was issued for; an activity id addresses the current
//! attempt. Oversized payloads are not rejected here: the engine turns them into a failure of the
//! activity.

use everlog_engine::{
    standalone::{
        Kind, StandaloneKey,
        request::{AttemptRef, StandaloneRequest},
    },
    typed::{self, Typed},
    workflow::{
        decide::activity::oversize,
        request::{ActivityRef, Request},
    },
};
use everlog_proto::api::{
    common::v1::Payloads,
    workflowservice::v1::{
        RecordActivityTaskHeartbeatByIdRequest, RecordActivityTaskHeartbeatByIdResponse,
        RecordActivityTaskHeartbeatRequest, RecordActivityTaskHeartbeatResponse,
        RespondActivityTaskCanceledByIdRequest, RespondActivityTaskCanceledByIdResponse,
        RespondActivityTaskCanceledRequest, RespondActivityTaskCanceledResponse,
        RespondActivityTaskCompletedByIdRequest, RespondActivityTaskCompletedByIdResponse,
        RespondActivityTaskCompletedRequest, RespondActivityTaskCompletedResponse,
        RespondActivityTaskFailedByIdRequest, RespondActivityTaskFailedByIdResponse,
        RespondActivityTaskFailedRequest, RespondActivityTaskFailedResponse,
    },
};
use everlog_state::base::{codec::Proto, token::TokenTask};
use everlog_types::{id::ShardId, key::WorkflowKey};
use tonic::Status;
use uuid::Uuid;

use crate::{
    call::{CallResult, Scope, encode},
    checks::validate,
    methods::{standalone, workflow::call_local},
    route::{Retry, RouteError, to_leader},
    status,
};

/// An attempt and the entity that owns it.
enum Target {
    Workflow { key: WorkflowKey, reference: ActivityRef },
    Standalone { key: StandaloneKey, reference: AttemptRef },
}

/// A worker's report about an attempt.
#[derive(Clone)]
enum AttemptReport {
    Completed(Box<RespondActivityTaskCompletedRequest>),
    Failed(Box<RespondActivityTaskFailedRequest>),
    Canceled(Box<RespondActivityTaskCanceledRequest>),
}

impl Target {
    fn id(&self) -> &str {
        match self {
            Target::Workflow { key, .. } => &key.workflow_id,
            Target::Standalone { key, .. } => key.id(),
        }
    }

    /// Sends a report to the owning entity, in a shard that this node leads.
    async fn report(
        &self,
        scope: &Scope,
        shard: ShardId,
        report: AttemptReport,
    ) -> Result<(), RouteError> {
        match self {
            Target::Workflow { key, reference } => {
                let request = Typed::without_data(report.for_workflow(reference.clone()));
                call_local(scope, shard, key, request).await
            }
            Target::Standalone { key, reference } => {
                let request = Typed::without_data(report.for_standalone(reference.clone()));
                standalone::call_local(scope, shard, key, request).await
            }
        }
    }
}

impl AttemptReport {
    fn for_workflow(self, reference: ActivityRef) -> Request {
        match self {
            AttemptReport::Completed(request) => Request::CompleteActivity { reference, request },
            AttemptReport::Failed(request) => Request::FailActivity { reference, request },
            AttemptReport::Canceled(request) => Request::CancelActivity { reference, request },
        }
    }

    fn for_standalone(self, reference: AttemptRef) -> StandaloneRequest {
        match self {
            AttemptReport::Completed(request) => {
                StandaloneRequest::CompleteActivity { reference, request }
            }
            AttemptReport::Failed(request) => {
                StandaloneRequest::FailActivity { reference, request }
            }
            AttemptReport::Canceled(request) => {
                StandaloneRequest::CancelActivity { reference, request }
            }
        }
    }
}

pub(crate) async fn heartbeat(
    scope: Scope,
    request: RecordActivityTaskHeartbeatRequest,
) -> CallResult {
    let target = by_token(&scope)?;
    record_heartbeat(&scope, target, request.details, request.identity, |response| {
        encode(&response)
    })
    .await
}

pub(crate) async fn heartbeat_by_id(
    scope: Scope,
    request: RecordActivityTaskHeartbeatByIdRequest,
) -> CallResult {
    let target = by_id(&scope, &request.workflow_id, &request.run_id, &request.activity_id, None)?;
    record_heartbeat(&scope, target, request.details, request.identity, |response| {
        encode(&RecordActivityTaskHeartbeatByIdResponse {
            cancel_requested: response.cancel_requested,
            activity_paused: response.activity_paused,
            activity_reset: response.activity_reset,
        })
    })
    .await
}

async fn record_heartbeat(
    scope: &Scope,
    target: Target,
    details: Option<Payloads>,
    identity: String,
    respond: impl Fn(RecordActivityTaskHeartbeatResponse) -> bytes::Bytes + Sync,
) -> CallResult {
    let details = &details.map(|details| Box::new(Proto(details)));

    let target = &target;
    let identity = &identity;
    let respond = &respond;
    to_leader(&scope.call, scope.namespace_id(), target.id(), Retry::Unsafe, |shard| async move {
        let response = match target {
            Target::Workflow { key, reference } => {
                let heartbeat = typed::workflow::heartbeat_activity(
                    reference.clone(),
                    details.clone(),
                    identity.clone(),
                );
                call_local(scope, shard, key, heartbeat).await?
            }
            Target::Standalone { key, reference } => {
                let heartbeat = typed::standalone::heartbeat_activity(
                    reference.clone(),
                    details.clone(),
                    identity.clone(),
                );
                standalone::call_local(scope, shard, key, heartbeat).await?
            }
        };
        Ok(respond(response))
    })
    .await
}

pub(crate) async fn completed(
    scope: Scope,
    request: RespondActivityTaskCompletedRequest,
) -> CallResult {
    let target = by_token(&scope)?;
    validate::identity(&request.identity, &scope.limits)?;
    let completion = AttemptReport::Completed(Box::new(request));
    finish_attempt(&scope, target, completion, encode(&RespondActivityTaskCompletedResponse {}))
        .await
}

pub(crate) async fn completed_by_id(
    scope: Scope,
    request: RespondActivityTaskCompletedByIdRequest,
) -> CallResult {
    let identity = Some(request.identity.as_str());
    let target =
        by_id(&scope, &request.workflow_id, &request.run_id, &request.activity_id, identity)?;

    let request = RespondActivityTaskCompletedRequest {
        result: request.result,
        identity: request.identity,
        ..Default::default()
    };
    let completion = AttemptReport::Completed(Box::new(request));
    finish_attempt(&scope, target, completion, encode(&RespondActivityTaskCompletedByIdResponse {}))
        .await
}

pub(crate) async fn failed(scope: Scope, request: RespondActivityTaskFailedRequest) -> CallResult {
    let target = by_token(&scope)?;
    let no_application_failure = request.failure.as_ref().is_some_and(|failure| {
        use everlog_proto::api::failure::v1::failure::FailureInfo;
        !matches!(failure.failure_info, Some(FailureInfo::ApplicationFailureInfo(_)))
    });
    if no_application_failure {
        return Err(Status::invalid_argument("Failure must have ApplicationFailureInfo."));
    }
    validate::identity(&request.identity, &scope.limits)?;

    let failures = oversize(&request, &scope.limits);
    let failed = AttemptReport::Failed(Box::new(request));
    finish_attempt(&scope, target, failed, encode(&RespondActivityTaskFailedResponse { failures }))
        .await
}

pub(crate) async fn failed_by_id(
    scope: Scope,
    request: RespondActivityTaskFailedByIdRequest,
) -> CallResult {
    let identity = Some(request.identity.as_str());
    let target =
        by_id(&scope, &request.workflow_id, &request.run_id, &request.activity_id, identity)?;

    let request = RespondActivityTaskFailedRequest {
        failure: request.failure,
        identity: request.identity,
        last_heartbeat_details: request.last_heartbeat_details,
        cause: request.cause,
        ..Default::default()
    };
    let failures = oversize(&request, &scope.limits);
    let failed = AttemptReport::Failed(Box::new(request));
    finish_attempt(
        &scope,
        target,
        failed,
        encode(&RespondActivityTaskFailedByIdResponse { failures }),
    )
    .await
}

pub(crate) async fn canceled(
    scope: Scope,
    request: RespondActivityTaskCanceledRequest,
) -> CallResult {
    let target = by_token(&scope)?;
    validate::identity(&request.identity, &scope.limits)?;
    let canceled = AttemptReport::Canceled(Box::new(request));
    finish_attempt(&scope, target, canceled, encode(&RespondActivityTaskCanceledResponse {})).await
}

pub(crate) async fn canceled_by_id(
    scope: Scope,
    request: RespondActivityTaskCanceledByIdRequest,
) -> CallResult {
    let identity = Some(request.identity.as_str());
    let target =
        by_id(&scope, &request.workflow_id, &request.run_id, &request.activity_id, identity)?;

    let request = RespondActivityTaskCanceledRequest {
        details: request.details,
        identity: request.identity,
        ..Default::default()
    };
    let canceled = AttemptReport::Canceled(Box::new(request));
    finish_attempt(&scope, target, canceled, encode(&RespondActivityTaskCanceledByIdResponse {}))
        .await
}

/// Finishes an attempt. Not idempotent: a retry finds the attempt closed and is rejected.
async fn finish_attempt(
    scope: &Scope,
    target: Target,
    report: AttemptReport,
    response: bytes::Bytes,
) -> CallResult {
    let target = &target;
    let report = &report;
    let response = &response;
    to_leader(&scope.call, scope.namespace_id(), target.id(), Retry::Unsafe, |shard| async move {
        target.report(scope, shard, report.clone()).await?;
        Ok(response.clone())
    })
    .await
}

fn by_token(scope: &Scope) -> Result<Target, Status> {
    match &scope.token {
        Some(token) if matches!(token.task, TokenTask::Activity { .. }) => Ok(Target::Workflow {
            key: token.workflow().clone(),
            reference: ActivityRef::Token(token.clone()),
        }),
        Some(token) if matches!(token.task, TokenTask::StandaloneActivity { .. }) => {
            let key = StandaloneKey { kind: Kind::Activity, named: token.workflow().clone() };
            Ok(Target::Standalone { key, reference: AttemptRef::Token(token.clone()) })
        }
        _ => Err(status::not_found(
            "invalid activityID or activity already timed out or invoking workflow is completed",
        )),
    }
}

fn by_id(
    scope: &Scope,
    workflow_id: &str,
    run_id: &str,
    activity_id: &str,
    identity: Option<&str>,
) -> Result<Target, Status> {
    if activity_id.is_empty() {
        return Err(Status::invalid_argument("ActivityId is not set on request."));
    }
    if let Some(identity) = identity {
        validate::identity(identity, &scope.limits)?;
    }
    if !run_id.is_empty() && Uuid::parse_str(run_id).is_err() {
        return Err(Status::invalid_argument("RunId is not valid UUID."));
    }

    if workflow_id.is_empty() {
        let key = StandaloneKey::new(Kind::Activity, scope.namespace_id(), activity_id);
        return Ok(Target::Standalone {
            key,
            reference: AttemptRef::Id { run_id: run_id.to_owned() },
        });
    }
    Ok(Target::Workflow {
        key: WorkflowKey::new(scope.namespace_id(), workflow_id),
        reference: ActivityRef::Id {
            run_id: run_id.to_owned(),
            activity_id: activity_id.to_owned(),
        },
    })
}
