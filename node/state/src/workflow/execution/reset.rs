//! The reset state of a run. It is empty for most runs.

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

/// The reset that created this run, and the runs created by resetting it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Resets {
    /// The runs whose events this run begins with, oldest first. Empty unless a reset created it.
    pub copied: Vec<Copied>,
    /// The start time of the run that wrote the first event.
    pub original_start_time: Option<Time>,
    /// The id of the reset request that created this run.
    pub request_id: String,
    /// The runs created by resetting this one, oldest first.
    pub made: Vec<MadeByReset>,
    /// A reset terminated this run. Its children and pending requests now belong to the new run.
    pub has_ended_it: bool,
}

/// A range of events copied from another run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Copied {
    pub run_id: String,
    pub last_event_id: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MadeByReset {
    pub request_id: String,
    pub run_id: String,
}
