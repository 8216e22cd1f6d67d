//! The reach of request deduplication, for workflows and standalone executions alike.

use std::time::Duration;

use everlog_proto::conventions::TIMED_ID_TAG;
use serde::{Deserialize, Serialize};

use super::time::Time;

/// The longest time for which clients are assumed to retry a request. The official SDKs give up sooner.
pub const CLIENT_RETRY_MAX: Duration = Duration::from_secs(5 * 60);
/// Maximum earlier runs that are checked for a client request, not counting those since its [`creation_time`].
pub const RUNS_CHECKED_MAX: usize = 16;
/// The clock skew between nodes that deduplication tolerates.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
/// Maximum number of operator commands that a run keeps for deduplication; the oldest are dropped.
const COMMANDS_REMEMBERED_MAX: usize = 64;

/// The time in a request id of Everlog's Rust SDK; see [`TIMED_ID_TAG`].
pub fn creation_time(request_id: &str) -> Option<Time> {
    let mut groups = request_id.split('-');
    let mut group =
        |digits| u64::from_str_radix(groups.next().filter(|group| group.len() == digits)?, 16).ok();
    let millis = group(8)? << 16 | group(4)?;
    if group(4)? != u64::from(TIMED_ID_TAG) {
        return None;
    }
    Some(Time::default() + Duration::from_millis(millis))
}

/// The hash of the kind and the request id of an operator command: a pause, an unpause, or a reset or option update of
/// an activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandId(u64);

impl CommandId {
    /// Returns `None` for a request without an id. `target` names the activity, if the run can have several.
    pub fn new(kind: &str, target: &str, request_id: &str) -> Option<CommandId> {
        let hash = || xxhash_rust::xxh3::xxh3_64(format!("{kind}\0{target}\0{request_id}").as_bytes());
        (!request_id.is_empty()).then(|| CommandId(hash()))
    }
}

/// The latest operator commands that have succeeded on a run, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecentCommands(Vec<CommandId>);

impl RecentCommands {
    pub fn contains(&self, id: CommandId) -> bool {
        self.0.contains(&id)
    }

    pub fn push(&mut self, id: CommandId) {
        if self.0.len() == COMMANDS_REMEMBERED_MAX {
            self.0.remove(0);
        }
        self.0.push(id);
    }
}
