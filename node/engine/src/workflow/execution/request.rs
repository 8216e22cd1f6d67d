//! Requests that a run has heard, so that a repetition is known.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::shared::Shared;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Requests {
    pub signal_count: i64,
    pub signal_ids: Shared<BTreeSet<String>>,
    /// Request ids attached to this run, with the event that tells of them.
    pub attached: Shared<BTreeMap<String, AttachedRequest>>,
    pub cancel_requested: bool,
    pub cancel_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AttachedRequest {
    pub event_type: i32,
    /// 0 while the event is buffered.
    pub event_id: i64,
}
