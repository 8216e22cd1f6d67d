//! The requests that a run has received: their ids for deduplication, and the latest ones for `everlog why`.

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::base::{
    dedup::RecentCommands,
    shared::Shared,
    trie::{Item, Trie},
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Requests {
    pub signal_count: i64,
    /// The request ids of signals, each with its event id: 0 while the event is buffered, `None` if a reset dropped it.
    pub signal_ids: Trie<String, Option<i64>>,
    /// Request ids attached to this run, each with its event.
    pub attached: Trie<String, AttachedRequest>,
    /// The last signal of each of the names that were used last, the newest first.
    pub last_signals: Option<Shared<Vec<ReceivedSignal>>>,
    pub cancellation: Option<Shared<Cancellation>>,
    pub cancel_id: String,
    pub commands: RecentCommands,
}

/// The number of signal names, and the size of a name or reason, that the state keeps. Part of the stored format.
pub(crate) const LAST_SIGNALS_MAX: usize = 3;
const TEXT_BYTES_MAX: usize = 100;

/// The part of a name or reason that the state keeps.
pub(crate) fn kept(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

impl Requests {
    /// False if it is certain that no signal of this name has arrived after `time`.
    pub fn may_have_signal_after(&self, name: &str, time: Time) -> bool {
        let later = || self.last_signals().iter().filter(|signal| signal.time > time);
        later().count() == LAST_SIGNALS_MAX || later().any(|signal| signal.name == kept(name))
    }

    pub fn last_signals(&self) -> &[ReceivedSignal] {
        self.last_signals.as_ref().map_or(&[], |signals| signals)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReceivedSignal {
    /// May be truncated.
    pub name: String,
    pub time: Time,
}

/// A request to cancel the run. Its texts may be truncated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cancellation {
    pub time: Time,
    pub identity: String,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AttachedRequest {
    pub event_type: i32,
    /// 0 while the event is buffered.
    pub event_id: i64,
}

impl Item for AttachedRequest {}
