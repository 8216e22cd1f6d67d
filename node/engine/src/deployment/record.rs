//! What happens to a deployment, as the log has it. Appended to, never reordered.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::state::{DeploymentKey, DeploymentState, Head, Version};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DeploymentRecord {
    Head(Box<Head>),
    Version { build_id: String, version: Box<Version> },
    VersionDeleted { build_id: String },
    Deleted,
}

/// What happened to one deployment in one entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeploymentChange {
    pub key: DeploymentKey,
    /// The version of the state that these records follow.
    pub version: u64,
    pub records: Vec<DeploymentRecord>,
    /// The state after these records, as the leader computed it. Never stored: replicas fold.
    #[serde(skip)]
    pub prepared: Option<Arc<DeploymentState>>,
}

pub fn evolve_change(state: &mut DeploymentState, change: &DeploymentChange) {
    for record in &change.records {
        evolve(state, record);
    }
    state.version += 1;
}

/// Never fails: what was committed has happened.
pub fn evolve(state: &mut DeploymentState, record: &DeploymentRecord) {
    match record {
        DeploymentRecord::Head(head) => state.head = (**head).clone(),
        DeploymentRecord::Version { build_id, version } => {
            state.versions.insert(build_id.clone(), (**version).clone());
        }
        DeploymentRecord::VersionDeleted { build_id } => {
            state.versions.remove(build_id);
        }
        DeploymentRecord::Deleted => state.deleted = true,
    }
}
