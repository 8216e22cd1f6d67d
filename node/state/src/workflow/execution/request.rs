//! The request ids that a run has seen, for deduplication.

use serde::{Deserialize, Serialize};

use crate::base::{
    dedup::RecentCommands,
    trie::{Item, Trie},
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Requests {
    pub signal_count: i64,
    /// The request ids of signals, each with its event id: 0 while the event is buffered, `None` if a reset dropped it.
    pub signal_ids: Trie<String, Option<i64>>,
    /// Request ids attached to this run, each with its event.
    pub attached: Trie<String, AttachedRequest>,
    pub cancel_requested: bool,
    pub cancel_id: String,
    pub commands: RecentCommands,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AttachedRequest {
    pub event_type: i32,
    /// 0 while the event is buffered.
    pub event_id: i64,
}

impl Item for AttachedRequest {}
