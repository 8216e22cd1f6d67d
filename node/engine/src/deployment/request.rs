//! Requests to a deployment, and their replies.

use std::{collections::BTreeMap, sync::Arc};

use everlog_proto::api::deployment::v1::VersionMetadata;
use everlog_state::{
    base::{codec::Proto, reject::Reject, shared::Shared},
    deployment::state::{DeploymentState, Head, PolledQueue, Ramp, Version},
    schedule::state::Encoded,
};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

/// A request to a deployment. The API layer has validated names and numbers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum DeploymentRequest {
    Create {
        request_id: String,
        identity: String,
        /// The number of other deployments in the namespace, as far as this node knows.
        others: usize,
    },
    CreateVersion {
        build_id: String,
        request_id: String,
        identity: String,
        /// See [`DeploymentRequest::added_version`].
        evicted: Option<String>,
    },
    /// A worker of this version polls a queue.
    Polled {
        build_id: String,
        queue: PolledQueue,
        others: usize,
        /// See [`DeploymentRequest::added_version`].
        evicted: Option<String>,
    },
    SetCurrent(SetCurrent),
    SetRamping(SetRamping),
    SetManager {
        manager: String,
        identity: String,
        #[serde(with = "serde_bytes")]
        conflict_token: Vec<u8>,
    },
    UpdateMetadata {
        build_id: String,
        upsert: Proto<VersionMetadata>,
        remove: Vec<String>,
        identity: String,
    },
    DeleteVersion {
        build_id: String,
        skip_drainage: bool,
        identity: String,
        /// Whether workers of the version have polled recently.
        is_polled: bool,
    },
    Delete,
    Describe,
    /// Reports whether open workflows are pinned to a version that is neither current nor ramping.
    Counted {
        build_id: String,
        are_open: bool,
    },
    /// Creates or replaces the copy in a standby namespace. Built by [`super::import::request`].
    Import {
        head: Box<Head>,
        versions: BTreeMap<String, Version>,
    },
    /// Removes that copy.
    Discard,
    /// Removes a deployment of a deleted namespace, with its versions.
    Purge,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetCurrent {
    /// `None` means unversioned workers.
    pub build_id: Option<String>,
    pub identity: String,
    #[serde(with = "serde_bytes")]
    pub conflict_token: Vec<u8>,
    pub allow_no_pollers: bool,
    /// Active task queues that the new version must have. Empty to skip the check.
    pub busy: Vec<PolledQueue>,
    pub others: usize,
    /// See [`DeploymentRequest::added_version`].
    pub evicted: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetRamping {
    /// `None` removes the ramp.
    pub ramp: Option<Ramp>,
    pub identity: String,
    #[serde(with = "serde_bytes")]
    pub conflict_token: Vec<u8>,
    pub allow_no_pollers: bool,
    pub busy: Vec<PolledQueue>,
    pub others: usize,
    /// See [`DeploymentRequest::added_version`].
    pub evicted: Option<String>,
}

#[derive(Clone, Debug)]
pub enum DeploymentReply {
    Done,
    Created {
        conflict_token: i64,
    },
    Current {
        conflict_token: i64,
        previous: Option<String>,
    },
    Ramping {
        conflict_token: i64,
        previous: Option<Ramp>,
    },
    Manager {
        conflict_token: i64,
        previous: String,
    },
    /// See [`Version::metadata`].
    Metadata(Shared<Encoded>),
    State(Arc<DeploymentState>),
}

impl DeploymentRequest {
    /// The version that this request creates if it is missing, and the place for the one that a
    /// full deployment gives up for it. Only the runtime can tell which has neither workers nor
    /// workflows.
    pub fn added_version(&mut self) -> Option<(&str, &mut Option<String>)> {
        match self {
            DeploymentRequest::CreateVersion { build_id, evicted, .. }
            | DeploymentRequest::Polled { build_id, evicted, .. } => Some((build_id, evicted)),
            DeploymentRequest::SetCurrent(request) => {
                Some((request.build_id.as_ref()?, &mut request.evicted))
            }
            DeploymentRequest::SetRamping(request) => {
                Some((request.ramp.as_ref()?.build_id.as_ref()?, &mut request.evicted))
            }
            _ => None,
        }
    }

    /// A short name for metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            DeploymentRequest::Create { .. } => "create_deployment",
            DeploymentRequest::CreateVersion { .. } => "create_deployment_version",
            DeploymentRequest::Polled { .. } => "deployment_polled",
            DeploymentRequest::SetCurrent(_) => "set_current_version",
            DeploymentRequest::SetRamping(_) => "set_ramping_version",
            DeploymentRequest::SetManager { .. } => "set_deployment_manager",
            DeploymentRequest::UpdateMetadata { .. } => "update_version_metadata",
            DeploymentRequest::DeleteVersion { .. } => "delete_deployment_version",
            DeploymentRequest::Delete => "delete_deployment",
            DeploymentRequest::Describe => "read_deployment",
            DeploymentRequest::Counted { .. } => "deployment_drainage",
            DeploymentRequest::Import { .. } => "import",
            DeploymentRequest::Discard => "discard",
            DeploymentRequest::Purge => "delete_deployment",
        }
    }
}

/// Encodes a conflict token for clients.
pub fn token_bytes(conflict_token: i64) -> Vec<u8> {
    conflict_token.to_be_bytes().to_vec()
}

/// Temporal's error for a missing deployment.
pub(super) fn not_found(name: &str) -> Reject {
    Reject::NotFound(format!(
        "no Worker Deployment found with name '{name}'; does your Worker Deployment have pollers?"
    ))
}

/// Temporal's error where it exposes the workflow that implements a deployment.
pub(super) fn workflow_not_found(name: &str) -> Reject {
    Reject::NotFound(format!("workflow not found for ID: temporal-sys-worker-deployment:{name}"))
}

pub(super) fn version_not_found(name: &str, build_id: &str) -> Reject {
    Reject::NotFound(format!("build ID '{build_id}' not found in Worker Deployment '{name}'"))
}

/// Timing of drainage checks. The grace period lets recently started workflows become visible
/// before the first count.
#[derive(Clone, Copy, Debug)]
pub struct DrainageTimes {
    pub grace: std::time::Duration,
    pub refresh: std::time::Duration,
}

impl DrainageTimes {
    /// Whether a draining version is due for a check.
    pub fn is_due(&self, changed: Time, checked: Time, now: Time) -> bool {
        now >= changed + self.grace && (checked <= changed || now >= checked + self.refresh)
    }
}
