//! Standalone Nexus operations: start, describe, poll, list, count, cancel, terminate and delete.
//! They are disabled by default, as in Temporal.
//!
//! Workers receive and respond to their tasks through the same methods as for workflow operations
//! ([`crate::methods::nexus_task`]).

use everlog_common::time_skipping::Wait;
use everlog_engine::{
    standalone::{
        Kind, Standalone, StandaloneKey,
        list::operation_entry,
        operation::{self, Ended},
        request::{StandaloneRequest, StopRequest, Until},
    },
    typed,
    workflow::decide::nexus::RESERVED_HEADERS,
};
use everlog_proto::api::{
    enums::v1::NexusOperationWaitStage as Stage,
    workflowservice::v1::{
        CountNexusOperationExecutionsRequest, CountNexusOperationExecutionsResponse,
        DeleteNexusOperationExecutionRequest, DeleteNexusOperationExecutionResponse,
        DescribeNexusOperationExecutionRequest, DescribeNexusOperationExecutionResponse,
        ListNexusOperationExecutionsRequest, ListNexusOperationExecutionsResponse,
        PollNexusOperationExecutionRequest, PollNexusOperationExecutionResponse,
        RequestCancelNexusOperationExecutionRequest, RequestCancelNexusOperationExecutionResponse,
        StartNexusOperationExecutionRequest, StartNexusOperationExecutionResponse,
        TerminateNexusOperationExecutionRequest, TerminateNexusOperationExecutionResponse,
        count_nexus_operation_executions_response::AggregationGroup,
        describe_nexus_operation_execution_response::Outcome as Described,
        poll_nexus_operation_execution_response::Outcome as Polled,
    },
};
use everlog_types::time::{self, Time, duration};
use tonic::Status;
use uuid::Uuid;

use crate::{
    backend::ListKind,
    call::{CallResult, Scope, encode},
    checks::validate,
    methods::{
        callbacks, search_attributes,
        standalone::{
            SeenToken, call_leader, check_bytes, check_metadata, check_size, ensure_request_id,
            submit, timeout_ms,
        },
        visibility,
    },
    route::Retry,
    status,
};

/// `nexusoperation.limit.reason.length`
const REASON_BYTES_MAX: usize = 1000;

fn key(scope: &Scope, operation_id: &str) -> StandaloneKey {
    StandaloneKey::new(Kind::Operation, scope.namespace_id(), operation_id)
}

pub(crate) fn check_enabled(scope: &Scope) -> Result<(), Status> {
    if scope.call.shared.api(&scope.namespace.name).standalone_nexus_operations {
        return Ok(());
    }
    Err(crate::status::disabled(
        "Standalone Nexus operation is disabled",
        "nexusoperation.enableStandalone",
    ))
}

pub(crate) async fn start(
    mut scope: Scope,
    mut request: StartNexusOperationExecutionRequest,
) -> CallResult {
    check_enabled(&scope)?;
    let is_id_generated = ensure_request_id(&mut request.request_id);
    prepare_start(&scope, &mut request)?;
    let endpoint_id = endpoint_id(&scope, &request.endpoint).await?;
    if is_id_generated {
        scope.call.rewrite(&request);
    }

    let key = key(&scope, &request.operation_id);
    let request = Box::new(request);
    let start = typed::standalone::start_operation(request, endpoint_id);
    call_leader(&scope, &key, Retry::Safe, start, &|(run_id, started)| {
        encode(&StartNexusOperationExecutionResponse { run_id, started })
    })
    .await
}

/// Resolves an endpoint name. On a miss it refreshes the cluster state first, because the endpoint
/// may be new.
async fn endpoint_id(scope: &Scope, name: &str) -> Result<String, Status> {
    let shared = &scope.call.shared;
    let find = || shared.cluster().endpoint_by_name(name).map(|endpoint| endpoint.id.clone());
    if find().is_none() {
        shared.refresh().await?;
    }
    find()
        .ok_or_else(|| status::not_found(format!("could not find Nexus endpoint by name: {name}")))
}

/// Validates and normalizes a start request. The order of the checks must match Temporal's.
fn prepare_start(
    scope: &Scope,
    request: &mut StartNexusOperationExecutionRequest,
) -> Result<(), Status> {
    let invalid = |message: String| Err(Status::invalid_argument(message));
    let limits = &scope.limits;

    check_length(scope, "request_id", &request.request_id)?;
    check_id(scope, &request.operation_id)?;
    check_length(scope, "identity", &request.identity)?;
    for (name, value) in [
        ("endpoint", &request.endpoint),
        ("service", &request.service),
        ("operation", &request.operation),
    ] {
        if value.is_empty() {
            return invalid(format!("{name} is required"));
        }
        if name != "endpoint" {
            check_length(scope, name, value)?;
        }
    }

    for (name, timeout) in [
        ("schedule_to_close_timeout", &request.schedule_to_close_timeout),
        ("schedule_to_start_timeout", &request.schedule_to_start_timeout),
        ("start_to_close_timeout", &request.start_to_close_timeout),
    ] {
        if let Some(fault) = time::fault(timeout.as_ref()) {
            return invalid(format!("{name} is invalid: {fault}"));
        }
    }

    // No part of the operation may take longer than the whole.
    let limit = duration(request.schedule_to_close_timeout.as_ref());
    for timeout in [&mut request.schedule_to_start_timeout, &mut request.start_to_close_timeout] {
        if !limit.is_zero() && duration(timeout.as_ref()) > limit {
            *timeout = request.schedule_to_close_timeout;
        }
    }

    check_size("input", request.input.as_ref(), limits.blob_bytes_max)?;
    check_metadata(request.user_metadata.as_ref(), limits)?;

    let mut header_bytes = 0;
    for (name, value) in &request.nexus_header {
        let lower = name.to_lowercase();
        header_bytes += lower.len() + value.len();
        if RESERVED_HEADERS.contains(&lower.as_str()) || lower == REDIRECTION_HEADER {
            return invalid(format!("nexus_header contains a disallowed key: {name:?}"));
        }
    }
    if header_bytes > limits.nexus_header_bytes_max {
        return invalid("nexus_header exceeds size limit".into());
    }
    request.nexus_header = std::mem::take(&mut request.nexus_header)
        .into_iter()
        .map(|(name, value)| (name.to_lowercase(), value))
        .collect();

    // Temporal has no kind of callback enabled for them either, by default.
    callbacks::prepare(scope, &mut request.completion_callbacks, false)?;
    validate::links(&request.links, &scope.call.shared.api(&scope.namespace.name))?;

    // Not annotated with types, because descriptions return them exactly as given.
    search_attributes::validate(scope, request.search_attributes.as_ref())
}

/// A header that is reserved for standalone operations, in addition to `RESERVED_HEADERS`.
const REDIRECTION_HEADER: &str = "xdc-redirection";

fn check_id(scope: &Scope, operation_id: &str) -> Result<(), Status> {
    if operation_id.is_empty() {
        return Err(Status::invalid_argument("operation_id is required"));
    }
    check_length(scope, "operation_id", operation_id)
}

fn check_length(scope: &Scope, what: &str, value: &str) -> Result<(), Status> {
    check_bytes(what, value.len(), scope.limits.id_bytes_max, "length")
}

fn check_run_id(run_id: &str) -> Result<(), Status> {
    if !run_id.is_empty() && Uuid::parse_str(run_id).is_err() {
        return Err(Status::invalid_argument("run_id is not a valid UUID"));
    }
    Ok(())
}

fn check_stop_request(
    scope: &Scope,
    operation_id: &str,
    details: &StopRequest,
) -> Result<(), Status> {
    check_length(scope, "request_id", &details.request_id)?;
    check_id(scope, operation_id)?;
    check_run_id(&details.run_id)?;
    check_length(scope, "identity", &details.identity)?;
    check_bytes("reason", details.reason.len(), REASON_BYTES_MAX, "length")
}

pub(crate) async fn describe(
    scope: Scope,
    request: DescribeNexusOperationExecutionRequest,
) -> CallResult {
    check_enabled(&scope)?;
    check_id(&scope, &request.operation_id)?;
    let token = &request.long_poll_token;
    if !token.is_empty() && request.run_id.is_empty() {
        return Err(Status::invalid_argument(
            "run_id is required when long_poll_token is provided",
        ));
    }
    check_run_id(&request.run_id)?;

    let key = key(&scope, &request.operation_id);
    let run_id = request.run_id.clone();
    let read = if token.is_empty() {
        typed::standalone::read(run_id)
    } else {
        let seen = SeenToken::seen(token, &key.run(&run_id))?;
        typed::standalone::watch(
            run_id,
            Until::Changed { seen },
            timeout_ms(&scope, Kind::Operation),
        )
    };

    let now = || scope.call.shared.backend.node.now();
    call_leader(&scope, &key, Retry::Safe, read, &|state| match state {
        Some(state) => encode(&description(&state, &request, now())),
        None => encode(&DescribeNexusOperationExecutionResponse::default()),
    })
    .await
}

fn description(
    state: &Standalone,
    request: &DescribeNexusOperationExecutionRequest,
    now: Time,
) -> DescribeNexusOperationExecutionResponse {
    let input = state.operation().and_then(|body| body.operation.scheduled.input.clone());
    let outcome = if request.include_outcome { operation::outcome(state) } else { None };

    DescribeNexusOperationExecutionResponse {
        run_id: state.run_id().to_owned(),
        info: Some(operation::info(state, now)),
        input: if request.include_input { input } else { None },
        outcome: outcome.map(|ended| match ended {
            Ended::Result(result) => Described::Result(result),
            Ended::Failure(failure) => Described::Failure(failure),
        }),
        long_poll_token: SeenToken::of(state, now).encode(),
        ..Default::default()
    }
}

pub(crate) async fn poll(scope: Scope, request: PollNexusOperationExecutionRequest) -> CallResult {
    check_enabled(&scope)?;
    let until = match Stage::try_from(request.wait_stage) {
        Ok(Stage::Started) => Until::Started,
        Ok(Stage::Closed | Stage::Unspecified) => Until::Closed,
        Err(_) => {
            let message = format!("unsupported wait_stage: {}", request.wait_stage);
            return Err(Status::invalid_argument(message));
        }
    };
    check_id(&scope, &request.operation_id)?;
    check_run_id(&request.run_id)?;

    let key = key(&scope, &request.operation_id);
    let wait = || Wait::Standalone { kind: key.kind, run: key.named.run(&request.run_id) };
    let _awaited = matches!(until, Until::Closed).then(|| scope.call.shared.await_result(wait));

    let watch =
        typed::standalone::watch(request.run_id, until, timeout_ms(&scope, Kind::Operation));
    call_leader(&scope, &key, Retry::Safe, watch, &|state| match state {
        Some(state) => encode(&stage(&state)),
        None => encode(&PollNexusOperationExecutionResponse::default()),
    })
    .await
}

fn stage(state: &Standalone) -> PollNexusOperationExecutionResponse {
    let token = state.operation().map(|body| body.operation.operation_token.clone());
    PollNexusOperationExecutionResponse {
        run_id: state.run_id().to_owned(),
        wait_stage: if state.is_running() { Stage::Started } else { Stage::Closed } as i32,
        operation_token: token.unwrap_or_default(),
        outcome: operation::outcome(state).map(|ended| match ended {
            Ended::Result(result) => Polled::Result(result),
            Ended::Failure(failure) => Polled::Failure(failure),
        }),
        propagated_nexus_serialization_context: state.serialization_context(),
    }
}

pub(crate) async fn list(scope: Scope, request: ListNexusOperationExecutionsRequest) -> CallResult {
    check_enabled(&scope)?;
    let page = visibility::list_rows(
        &scope,
        ListKind::Operations,
        &request.query,
        request.page_size,
        &request.next_page_token,
    )
    .await?;

    let mut operations: Vec<_> = page.rows.iter().map(operation_entry).collect();
    let attributes = operations.iter_mut().filter_map(|it| it.search_attributes.as_mut());
    search_attributes::set_registered_types(&scope, attributes);
    Ok(encode(&ListNexusOperationExecutionsResponse {
        operations,
        next_page_token: page.next_page_token,
    }))
}

pub(crate) async fn count(
    scope: Scope,
    request: CountNexusOperationExecutionsRequest,
) -> CallResult {
    check_enabled(&scope)?;
    let counted = visibility::count_rows(&scope, ListKind::Operations, &request.query).await?;
    let groups = counted
        .groups
        .into_iter()
        .map(|group| AggregationGroup { group_values: group.group_values, count: group.count })
        .collect();
    Ok(encode(&CountNexusOperationExecutionsResponse { count: counted.count, groups }))
}

pub(crate) async fn cancel(
    mut scope: Scope,
    mut request: RequestCancelNexusOperationExecutionRequest,
) -> CallResult {
    check_enabled(&scope)?;
    if ensure_request_id(&mut request.request_id) {
        scope.call.rewrite(&request);
    }

    let details = StopRequest {
        run_id: request.run_id,
        request_id: request.request_id,
        identity: request.identity,
        reason: request.reason,
    };
    check_stop_request(&scope, &request.operation_id, &details)?;

    let response = encode(&RequestCancelNexusOperationExecutionResponse {});
    let key = key(&scope, &request.operation_id);
    submit(&scope, &key, Retry::Safe, StandaloneRequest::Cancel(details), response).await
}

pub(crate) async fn terminate(
    mut scope: Scope,
    mut request: TerminateNexusOperationExecutionRequest,
) -> CallResult {
    check_enabled(&scope)?;
    if ensure_request_id(&mut request.request_id) {
        scope.call.rewrite(&request);
    }

    let details = StopRequest {
        run_id: request.run_id,
        request_id: request.request_id,
        identity: request.identity,
        reason: request.reason,
    };
    check_stop_request(&scope, &request.operation_id, &details)?;

    let response = encode(&TerminateNexusOperationExecutionResponse {});
    let key = key(&scope, &request.operation_id);
    submit(&scope, &key, Retry::Safe, StandaloneRequest::Terminate(details), response).await
}

pub(crate) async fn delete(
    scope: Scope,
    request: DeleteNexusOperationExecutionRequest,
) -> CallResult {
    check_enabled(&scope)?;
    check_id(&scope, &request.operation_id)?;
    check_run_id(&request.run_id)?;

    let key = key(&scope, &request.operation_id);
    let deletion = StandaloneRequest::Delete { run_id: request.run_id };
    submit(&scope, &key, Retry::Unsafe, deletion, encode(&DeleteNexusOperationExecutionResponse {}))
        .await
}
