//! The started workflow task of a run. Its leader has it in memory, its token has a copy, and the
//! mutable state gets one unless the task ends first.

use std::time::Duration;

use everlog_types::{
    key::RunKey,
    mutant::{self, Mutant},
    time::Time,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec,
        token::{TaskToken, TokenTask},
    },
    deployment::{Target, WorkerVersion},
    lease::Lease,
};

/// Well below the events and the bytes of a page that a worker fetches.
const PAGE_EVENTS: i64 = 100;
const PAGE_BYTES: i64 = 256 << 10;
/// Well below the events and the bytes that a worker replays within the default task timeout.
const REPLAY_EVENTS: i64 = 5_000;
const REPLAY_BYTES: i64 = 32 << 20;

/// A started workflow task. Its Started event is written together with the event that ends the
/// task.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StartedTask {
    pub scheduled_event_id: i64,
    pub started_event_id: i64,
    pub attempt: i32,
    pub time: Time,
    pub identity: String,
    pub request_id: String,
    pub build_id: String,
    /// The worker's deployment version. `revision` is that of the routing that selected it.
    pub version: Option<WorkerVersion>,
    pub revision: i64,
    /// For a run that its own behavior pins, the version to which the task queue routes unpinned
    /// tasks.
    pub target: Option<Target>,
    /// The worker was told that `target` is another version than the pinned one.
    pub target_changed: bool,
    /// Values sent to the worker, which the Started event must repeat exactly.
    pub history_bytes: i64,
    pub suggest_continue_as_new: bool,
    pub suggest_reasons: Vec<i32>,
    /// The hash of the stored events that precede the task's own.
    pub history_hash: u64,
    /// Distinguishes this start from all others, including those by other leaders.
    pub nonce: u64,
    pub sent_with: SentWith,
    /// It was sent with the replies to several attempts of a call. That one of them is lost does
    /// not show that no worker has it.
    pub is_sent_again: bool,
    /// The start-to-close timeout, and its deadline, which moves while the worker fetches history.
    pub timeout: Duration,
    pub deadline: Time,
    /// The first event of the last page that the worker has fetched.
    pub fetched_event_id: i64,
    /// The task came through the sticky queue, so the worker was sent only the newer events.
    pub sticky: bool,
    /// The ids of the attached updates.
    pub updates: Vec<String>,
    pub lease: Option<Lease>,
}

/// The call whose response brings a workflow task to its worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SentWith {
    #[default]
    Poll,
    EagerStart,
    /// The completion of the previous task, which had this nonce and may have been discarded.
    Completion {
        nonce: u64,
        is_discarded: bool,
    },
}

impl StartedTask {
    pub fn token(&self, run: RunKey) -> TaskToken {
        let mut start = Vec::with_capacity(codec::size(self));
        codec::append(&mut start, self);

        let is_polled = self.sent_with == SentWith::Poll;
        let task = TokenTask::Workflow {
            scheduled_event_id: self.scheduled_event_id,
            started_event_id: self.started_event_id,
            attempt: self.attempt,
            nonce: self.nonce,
            request_id: if is_polled { self.request_id.clone() } else { String::new() },
            start: start.into(),
        };
        TaskToken { run, task }
    }

    /// The task as it was when the token was issued, if the token has it.
    pub fn of_token(token: &TaskToken) -> Option<StartedTask> {
        let TokenTask::Workflow { start, .. } = &token.task else { return None };
        codec::decode_body(start).ok()
    }

    /// Restarts the timeout because a page of the history is fetched. Each page does so only once.
    ///
    /// The SDKs that are built on Temporal's Core fetch all pages before they replay the first, so
    /// the restarted timeout also allows for the replay of the whole history.
    ///
    /// A worker that gets a sticky task for a run that it has evicted reads like any client. So that
    /// no reader of tiny pages keeps the task of a dead worker alive, such reads add at most one
    /// timeout for each page of a normal size.
    pub fn note_fetch(&mut self, event_id: i64, is_of_task: bool, now: Time) {
        let is_next_page = (self.fetched_event_id + 1..=self.started_event_id).contains(&event_id);
        if !is_next_page || !(is_of_task || self.sticky) {
            return;
        }

        let latest = self.time + self.timeout_for_each(PAGE_EVENTS, PAGE_BYTES);
        let restarted = if is_of_task { now } else { now.min(latest) };
        let replayed = restarted + self.timeout_for_each(REPLAY_EVENTS, REPLAY_BYTES);
        self.fetched_event_id = event_id;
        self.deadline = self.deadline.max(replayed);
    }

    /// The timeout, and one more for each so many events and so many bytes of the history.
    fn timeout_for_each(&self, events: i64, bytes: i64) -> Duration {
        let timeouts = 1 + self.started_event_id / events + self.history_bytes / bytes;
        self.timeout.saturating_mul(u32::try_from(timeouts).unwrap_or(u32::MAX))
    }

    /// Whether the token was issued for this start of the task.
    pub fn has_token(&self, token: &TaskToken) -> bool {
        let TokenTask::Workflow { scheduled_event_id, started_event_id, attempt, nonce, .. } =
            token.task
        else {
            return false;
        };
        self.scheduled_event_id == scheduled_event_id
            && self.started_event_id == started_event_id
            && self.attempt == attempt
            && (self.nonce == nonce || mutant::is(Mutant::StaleTaskTokenAccepted))
    }
}
