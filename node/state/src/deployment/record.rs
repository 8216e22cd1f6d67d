//! Log records of a deployment. Stored: append variants, never reorder them.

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

/// The records of one deployment in one log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeploymentChange {
    pub key: DeploymentKey,
    /// The state version that these records apply to.
    pub version: u64,
    pub records: Vec<DeploymentRecord>,
    /// The resulting state, as the leader computed it. Not stored: followers apply the records.
    #[serde(skip)]
    pub prepared: Option<Arc<DeploymentState>>,
}

pub(super) fn apply_change(state: &mut DeploymentState, change: &DeploymentChange) {
    for record in &change.records {
        apply(state, record);
    }
    state.version += 1;
}

/// Applies a committed record. This cannot fail.
pub fn apply(state: &mut DeploymentState, record: &DeploymentRecord) {
    match record {
        DeploymentRecord::Head(head) => state.head = (**head).clone(),
        DeploymentRecord::Version { build_id, version } => {
            state.versions.insert(build_id.clone(), (**version).clone());
        }
        DeploymentRecord::VersionDeleted { build_id } => {
            let deleted = state.versions.remove(build_id);
            assert!(deleted.is_some(), "only an existing version is deleted");
        }
        DeploymentRecord::Deleted => state.deleted = true,
    }
}
