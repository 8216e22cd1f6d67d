//! Typed requests to a standalone activity or Nexus operation.

use std::sync::Arc;

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::Payloads,
    workflowservice::v1::{
        RecordActivityTaskHeartbeatResponse, StartActivityExecutionRequest,
        StartNexusOperationExecutionRequest, UpdateActivityExecutionOptionsRequest,
    },
};
use everlog_state::{base::codec::Proto, standalone::Standalone};

use super::Typed;
use crate::{
    standalone::request::{AttemptRef, StandaloneRequest, Until},
    workflow::{message::Outcome, nexus::callback::Completion, reply::Reply},
};

/// The reply is the run id, and whether the run is new.
pub fn start_activity(
    request: Box<StartActivityExecutionRequest>,
) -> Typed<StandaloneRequest, (String, bool)> {
    typed!(
        StandaloneRequest::StartActivity(request),
        Reply::StandaloneStarted { run_id, started } => (run_id, started),
    )
}

/// The reply is the run id, and whether the run is new.
pub fn start_operation(
    request: Box<StartNexusOperationExecutionRequest>,
    endpoint_id: String,
) -> Typed<StandaloneRequest, (String, bool)> {
    typed!(
        StandaloneRequest::StartOperation { request, endpoint_id },
        Reply::StandaloneStarted { run_id, started } => (run_id, started),
    )
}

pub fn read(run_id: String) -> Typed<StandaloneRequest, Option<Arc<Standalone>>> {
    typed!(StandaloneRequest::Read { run_id }, Reply::Standalone(state) => state)
}

/// The reply is `None` after the timeout.
pub fn watch(
    run_id: String,
    until: Until,
    timeout_ms: u64,
) -> Typed<StandaloneRequest, Option<Arc<Standalone>>> {
    typed!(StandaloneRequest::Watch { run_id, until, timeout_ms }, Reply::Standalone(state) => state)
}

pub fn update_activity_options(
    request: Box<UpdateActivityExecutionOptionsRequest>,
) -> Typed<StandaloneRequest, Box<ActivityOptions>> {
    typed!(StandaloneRequest::UpdateActivityOptions(request), Reply::ActivityOptions(options) => options)
}

pub fn complete_operation(
    run_id: String,
    completion: Box<Completion>,
    by_run: String,
    from_namespace: String,
) -> Typed<StandaloneRequest, Outcome> {
    typed!(
        StandaloneRequest::CompleteOperation { run_id, completion, by_run, from_namespace },
        Reply::Message(outcome) => outcome,
    )
}

pub fn heartbeat_activity(
    reference: AttemptRef,
    details: Option<Box<Proto<Payloads>>>,
    identity: String,
) -> Typed<StandaloneRequest, RecordActivityTaskHeartbeatResponse> {
    typed!(
        StandaloneRequest::HeartbeatActivity { reference, details, identity },
        Reply::Heartbeat { cancel_requested, paused: activity_paused, reset: activity_reset } =>
            RecordActivityTaskHeartbeatResponse { cancel_requested, activity_paused, activity_reset },
    )
}
