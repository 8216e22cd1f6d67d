//! The operator commands that a run remembers, to recognize their retries.

use serde::{Deserialize, Serialize};

/// Maximum number of operator commands that a run keeps for deduplication; the oldest are dropped.
/// A retry of a dropped one would take effect again.
const COMMANDS_REMEMBERED_MAX: usize = 64;

/// The hash of the kind and the request id of an operator command: a pause, an unpause, or a reset
/// or option update of an activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandId(u64);

impl CommandId {
    /// Returns `None` for a request without an id. `target` names the activity, if the run can have
    /// several.
    pub fn new(kind: &str, target: &str, request_id: &str) -> Option<CommandId> {
        if request_id.is_empty() {
            return None;
        }
        Some(CommandId(xxhash_rust::xxh3::xxh3_64(
            format!("{kind}\0{target}\0{request_id}").as_bytes(),
        )))
    }
}

/// The latest operator commands that have succeeded on a run, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecentCommands(Vec<CommandId>);

impl RecentCommands {
    pub fn contains(&self, id: CommandId) -> bool {
        self.0.contains(&id)
    }

    pub(crate) fn push(&mut self, id: CommandId) {
        if self.0.len() == COMMANDS_REMEMBERED_MAX {
            self.0.remove(0);
        }
        self.0.push(id);
    }
}
