//! Time skipping for individual workflows, enabled by `system.workflowTimeSkippingEnabled` as in
//! Temporal.

use everlog_engine::{
    typed,
    workflow::{decide::time_skipping::forwarded, reply::StateReply, request::Until},
};
use everlog_proto::api::{
    common::v1::TimeSkippingConfig,
    enums::v1::FastForwardPollingResult as Polled,
    workflowservice::v1::{
        PollWorkflowExecutionTimeSkippingRequest, PollWorkflowExecutionTimeSkippingResponse,
    },
};
use everlog_types::{id::ShardId, key::WorkflowKey};
use tonic::Status;

use crate::{
    call::{CallResult, LONG_POLL_MARGIN, Scope, encode},
    checks::validate,
    methods::workflow::call_local_within,
    route::{Retry, RouteError, to_leader},
};

/// Validates a time-skipping configuration and fills in defaults.
pub(crate) fn check(scope: &Scope, config: &mut Option<TimeSkippingConfig>) -> Result<(), Status> {
    let Some(config) = config else { return Ok(()) };
    check_is_on(scope)?;

    if let Some(moment) = &config.fast_forward_config {
        if !config.enabled {
            let message = "time_skipping_config: cannot set fast_forward when enabled is false";
            return Err(Status::invalid_argument(message));
        }
        check_id(&moment.id)?;
        if moment.duration.is_none_or(|duration| (duration.seconds, duration.nanos) <= (0, 0)) {
            return Err(invalid("fast_forward duration must be positive"));
        }
    }

    if config.max_session_skip_count <= 0 {
        let max = scope.call.shared.api(&scope.namespace.name).skips_max;
        config.max_session_skip_count = i32::try_from(max).unwrap_or(i32::MAX);
    }
    Ok(())
}

fn check_is_on(scope: &Scope) -> Result<(), Status> {
    if !scope.call.shared.api(&scope.namespace.name).time_skipping {
        return Err(crate::status::disabled(
            "The Time-Skipping feature is not enabled for namespace.",
            "system.workflowTimeSkippingEnabled",
        ));
    }
    Ok(())
}

fn check_id(id: &str) -> Result<(), Status> {
    if id.is_empty() { Err(invalid("fast_forward_id must be set")) } else { Ok(()) }
}

fn invalid(why: &str) -> Status {
    Status::invalid_argument(format!("Time skipping config invalid: {why}"))
}

/// Waits until a workflow reaches the target time of a fast-forward, following its chain of runs.
pub(crate) async fn poll(
    scope: Scope,
    request: PollWorkflowExecutionTimeSkippingRequest,
) -> CallResult {
    check_is_on(&scope)?;
    let execution = validate::execution(request.workflow_execution.as_ref())?;
    check_id(&request.fast_forward_id)?;

    let key = &WorkflowKey::new(scope.namespace_id(), &execution.workflow_id);
    let scope = &scope;
    let id = &request.fast_forward_id;
    let run_id = &execution.run_id;
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &execution.workflow_id,
        Retry::Safe,
        |shard| async move {
            let mut run_id = run_id.clone();
            loop {
                let state = watch(scope, shard, key, &run_id, id).await?;
                let (result, failed_reason) = match forwarded(&state.execution, id) {
                    Some(Ok(())) => (Polled::FastForwardCompleted, ""),
                    Some(Err(why)) => (Polled::FastForwardFailed, why),
                    None if !state.execution.is_running() => {
                        run_id.clone_from(&state.execution.new_run_id);
                        continue;
                    }
                    None => (Polled::PollTimeout, ""),
                };
                return Ok(encode(&PollWorkflowExecutionTimeSkippingResponse {
                    fast_forward_polling_result: result as i32,
                    failed_reason: failed_reason.to_owned(),
                    fast_forward_info: state.execution.skipping.fast_forward(),
                }));
            }
        },
    )
    .await
}

async fn watch(
    scope: &Scope,
    shard: ShardId,
    key: &WorkflowKey,
    run_id: &str,
    id: &str,
) -> Result<StateReply, RouteError> {
    let timeout = scope.call.shared.api(&scope.namespace.name).history_poll_timeout;
    let watch = typed::workflow::watch(
        run_id.to_owned(),
        Until::Forwarded(id.to_owned()),
        u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
    );
    call_local_within(scope, shard, key, watch, timeout + LONG_POLL_MARGIN).await
}
