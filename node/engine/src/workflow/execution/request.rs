//! The request ids that a run has seen, for deduplication.

use serde::{Deserialize, Serialize};

use crate::base::trie::{Item, Trie};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Requests {
    pub signal_count: i64,
    pub signal_ids: Trie<String, ()>,
    /// Request ids attached to this run, each with its event.
    pub attached: Trie<String, AttachedRequest>,
    pub cancel_requested: bool,
    pub cancel_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AttachedRequest {
    pub event_type: i32,
    /// 0 while the event is buffered.
    pub event_id: i64,
}

impl Item for AttachedRequest {}
