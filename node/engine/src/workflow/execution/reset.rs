//! What resets have to do with a run; for nearly all runs nothing.

use serde::{Deserialize, Serialize};

use crate::base::time::Time;

/// How a run came out of a reset, and which runs came out of resetting it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Resets {
    /// Whose events this run begins with, oldest first. Empty if no reset has made it.
    pub copied: Vec<Copied>,
    /// When the run that the first event was written for was started.
    pub original_start_time: Option<Time>,
    /// The request that made this run.
    pub request_id: String,
    /// The runs that resetting this one has made, by request, latest last.
    pub made: Vec<MadeByReset>,
    /// A reset has ended this run: what it had begun belongs to the run that the reset made.
    pub has_ended_it: bool,
}

/// A part of a history that was written for another run.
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
