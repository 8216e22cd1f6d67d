//! The origin of a run, in addition to its first event.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::{Link, Priority},
    sdk::v1::UserMetadata,
};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::Execution;
use crate::base::codec::Proto;

/// From this attempt on, a retry of a workflow counts as failing until it has run for
/// [`RECOVERED_AFTER`].
const FAILING_ATTEMPT_MIN: i32 = 4;
const RECOVERED_AFTER: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the request that created the run.
    pub request_id: String,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The run that was the workflow's latest before this one.
    pub previous_run_id: String,
    /// The links of the first event, which the run's successor inherits.
    pub links: Vec<Proto<Link>>,
    /// The priority before any update of the options, if a retry or cron run may need it.
    pub priority: Option<Proto<Priority>>,
    /// The run is a retry, and has run for so long that the earlier failures are no longer a
    /// problem.
    pub has_recovered: bool,
    /// Set if the run was copied into a standby namespace.
    pub source_revision: Option<SourceRevision>,
    /// The run was imported while it was open.
    #[serde(rename = "+is_imported", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub is_imported: bool,
}

/// How far a run had advanced on another server when it was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRevision {
    pub history_length: i64,
    /// Also counts the changes that add no event, such as heartbeats.
    pub state_transitions: i64,
    /// The attempts of its pending activities that have failed or timed out.
    #[serde(rename = "+failed_attempts", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub failed_attempts: i64,
}

impl Execution {
    /// For a retry after several failures: the time at which it counts as recovered, unless it does
    /// already.
    pub fn recovers_at(&self) -> Option<Time> {
        let is_failing = self.start.attempt >= FAILING_ATTEMPT_MIN && !self.origin.has_recovered;
        is_failing.then(|| self.execution_time + RECOVERED_AFTER)
    }
}
