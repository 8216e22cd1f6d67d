//! The state of a run between its close and its deletion.

use std::time::Duration;

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::Execution;
use crate::cluster::namespace::Datasets;

/// The time for which a run that has failed or timed out is reported as a problem.
pub const FAILURE_REPORTED_FOR: Duration = Duration::from_hours(1);

/// The progress of a closed run towards the archive of its namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Archival {
    /// The namespace had no archival when this was last decided.
    #[default]
    NotRequired,
    /// The run does not expire before it is archived.
    Pending,
    /// The datasets that have the run.
    Done(Datasets),
    /// The run was deleted on request, and stays until the archive no longer has it.
    Deleting,
}

/// The error with which a run has recently closed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecentFailure {
    /// May be truncated.
    pub error: String,
    /// Empty if the error has no type.
    pub error_type: String,
}

impl Execution {
    /// Whether the archiver has yet to add or remove the run.
    pub fn awaits_archival(&self) -> bool {
        match self.archival {
            Archival::Pending => !self.is_deletion_requested,
            Archival::Deleting => true,
            Archival::NotRequired | Archival::Done(_) => false,
        }
    }

    /// The time at which the run's [`RecentFailure`] is no longer reported.
    pub fn failure_reported_until(&self) -> Option<Time> {
        let closed = self.recent_failure.as_ref().and(self.close_time)?;
        Some(closed + FAILURE_REPORTED_FOR)
    }
}
