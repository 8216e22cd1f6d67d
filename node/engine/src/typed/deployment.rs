//! Typed requests to a worker deployment.

use std::sync::Arc;

use everlog_proto::api::deployment::v1::VersionMetadata;
use everlog_state::{
    base::{codec::Proto, shared::Shared},
    deployment::state::{DeploymentState, Ramp},
    schedule::state::Encoded,
};

use super::Typed;
use crate::{
    deployment::request::{DeploymentReply, DeploymentRequest, SetCurrent, SetRamping},
    workflow::reply::Reply,
};

/// The reply is the conflict token.
pub fn create(
    request_id: String,
    identity: String,
    others: usize,
) -> Typed<DeploymentRequest, i64> {
    typed!(
        DeploymentRequest::Create { request_id, identity, others },
        Reply::Deployment(DeploymentReply::Created { conflict_token }) => conflict_token,
    )
}

pub fn describe() -> Typed<DeploymentRequest, Arc<DeploymentState>> {
    typed!(DeploymentRequest::Describe, Reply::Deployment(DeploymentReply::State(state)) => state)
}

/// The reply is the conflict token and the previous build id.
pub fn set_current(request: SetCurrent) -> Typed<DeploymentRequest, (i64, Option<String>)> {
    typed!(
        DeploymentRequest::SetCurrent(request),
        Reply::Deployment(DeploymentReply::Current { conflict_token, previous }) => (conflict_token, previous),
    )
}

/// The reply is the conflict token and the previous ramp.
pub fn set_ramping(request: SetRamping) -> Typed<DeploymentRequest, (i64, Option<Ramp>)> {
    typed!(
        DeploymentRequest::SetRamping(request),
        Reply::Deployment(DeploymentReply::Ramping { conflict_token, previous }) => (conflict_token, previous),
    )
}

/// The reply is the conflict token and the previous manager.
pub fn set_manager(
    manager: String,
    identity: String,
    conflict_token: Vec<u8>,
) -> Typed<DeploymentRequest, (i64, String)> {
    typed!(
        DeploymentRequest::SetManager { manager, identity, conflict_token },
        Reply::Deployment(DeploymentReply::Manager { conflict_token, previous }) => (conflict_token, previous),
    )
}

pub fn update_metadata(
    build_id: String,
    upsert: VersionMetadata,
    remove: Vec<String>,
    identity: String,
) -> Typed<DeploymentRequest, Shared<Encoded>> {
    typed!(
        DeploymentRequest::UpdateMetadata { build_id, upsert: Proto(upsert), remove, identity },
        Reply::Deployment(DeploymentReply::Metadata(metadata)) => metadata,
    )
}
