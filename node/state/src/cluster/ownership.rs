//! The cluster's relation to what is outside it: archives, backup targets, and receivers of calls.

use std::collections::BTreeSet;

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::ApiKey;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ownership {
    /// The id of the first cluster from which this one descends, by restores and recoveries. Empty
    /// in that cluster itself.
    pub lineage: String,
    /// The time of the last promotion. Of the clusters of a lineage, the latest owns the stores.
    pub epoch: Time,
    /// The time of the backup that was last restored.
    pub restored_from: Time,
    /// Set from a restore until the promotion, since the original may still be running.
    pub copy: Option<RestoredCopy>,
    /// The backup targets that have been given a marker.
    pub backup_targets: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The hashes of the backup's API keys, any of which may have been revoked since.
    pub suspended_keys: BTreeSet<Vec<u8>>,
}

impl Ownership {
    pub fn is_copy(&self) -> bool {
        self.copy.is_some()
    }

    pub fn suspends(&self, key: &ApiKey) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.suspended_keys.contains(&key.hash))
    }
}
