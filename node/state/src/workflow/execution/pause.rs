//! The pause state of a run.

use serde::{Deserialize, Serialize};

use crate::activity::Pause;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pauses {
    /// The workflow's pause, until it is unpaused. It remains if the run closes while paused.
    pub workflow: Option<Pause>,
    /// The values of the `TemporalPauseInfo` search attribute.
    pub info: Vec<String>,
}
