//! What of a run is paused, and by whom.

use serde::{Deserialize, Serialize};

use crate::base::time::Time;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pauses {
    /// Who has paused the run, until it goes on. What is closed meanwhile stays so.
    pub workflow: Option<Pause>,
    /// What of this run is paused, as the search attribute `TemporalPauseInfo` has it.
    pub info: Vec<String>,
}

/// Who paused a workflow or an activity, and why.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pause {
    pub time: Time,
    pub identity: String,
    pub reason: String,
    pub request_id: String,
}
