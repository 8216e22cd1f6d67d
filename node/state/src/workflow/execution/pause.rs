//! The pause state of a run.

use serde::{Deserialize, Serialize};

use crate::base::time::Time;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pauses {
    /// The workflow's pause, until it is unpaused. It remains if the run closes while paused.
    pub workflow: Option<Pause>,
    /// The values of the `TemporalPauseInfo` search attribute.
    pub info: Vec<String>,
}

/// The time, author and reason of a pause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pause {
    pub time: Time,
    pub identity: String,
    pub reason: String,
    pub request_id: String,
}

impl Pause {
    /// The request id of a pause at the history limit, and its entry in `TemporalPauseInfo`.
    pub const HISTORY_LIMIT: &str = "Limit:History";
}
