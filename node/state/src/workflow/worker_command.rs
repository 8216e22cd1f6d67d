//! Worker commands, which cancel a started activity without waiting for its next heartbeat.
//!
//! A command is pending while an attempt with a control queue has a cancel request, or its run is
//! closed. Like other messages it is derived from the state, so it survives a leader change.
//! Workers ignore duplicates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    base::token::TaskToken,
    workflow::execution::{Activity, Execution},
};

/// Maximum number of commands in a message: it covers a range of this many scheduled event ids. The
/// others go into further messages.
const COMMANDS_MAX: u64 = 1024;

/// The commands to cancel attempts on one worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CancelCommands {
    pub control_queue: String,
    pub tokens: Vec<TaskToken>,
}

/// Identifies the commands of one message, so that its outcome does not apply to later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CommandGroup {
    /// The hash of the control queue and of the range of scheduled event ids.
    hash: u64,
    /// The id of the latest cancel request that is included, or of the run's close event.
    until_event_id: i64,
}

/// The activities with a pending command, each with its scheduled event id and the earliest group
/// that includes it.
fn waiting(execution: &Execution) -> impl Iterator<Item = (i64, &Activity, CommandGroup)> {
    let flag = if execution.is_running() {
        Activity::AWAITS_CANCEL_COMMAND
    } else {
        Activity::HAS_CONTROL_QUEUE
    };
    execution.activities.flagged(flag).filter_map(move |(id, activity)| {
        let hash = xxh3_64_with_seed(
            activity.control_queue()?.as_bytes(),
            id.unsigned_abs() / COMMANDS_MAX,
        );
        let until_event_id = if activity.cancel_requested() {
            activity.cancel_requested_event_id
        } else {
            execution.close_event_id
        };
        Some((*id, &**activity, CommandGroup { hash, until_event_id }))
    })
}

/// The run's pending commands, grouped into messages.
pub fn pending(execution: &Execution) -> impl Iterator<Item = CommandGroup> {
    let mut groups = BTreeMap::new();
    for (_, _, group) in waiting(execution) {
        let latest = groups.entry(group.hash).or_insert(group);
        *latest = group.max(*latest);
    }
    groups.into_values()
}

impl CommandGroup {
    /// The group's activities whose commands are still pending, with their scheduled event ids.
    pub fn activities(self, execution: &Execution) -> impl Iterator<Item = (i64, &Activity)> {
        waiting(execution)
            .filter(move |(_, _, own)| {
                own.hash == self.hash && own.until_event_id <= self.until_event_id
            })
            .map(|(id, activity, _)| (id, activity))
    }

    pub fn compose(self, execution: &Execution) -> Option<CancelCommands> {
        let control_queue = self.activities(execution).next()?.1.control_queue()?.to_owned();
        let tokens = self
            .activities(execution)
            .filter_map(|(id, activity)| activity.token(execution.key(), id));
        Some(CancelCommands { control_queue, tokens: tokens.collect() })
    }
}
