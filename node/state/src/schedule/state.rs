//! The state of one schedule: the result of applying its records.
//!
//! Client data (the definition, memo, search attributes and results) is kept as the bytes from the
//! log, because protobuf maps have no canonical encoding and replicas must write identical bytes.
//! The values that the engine changes (paused, notes, remaining actions) are kept separately.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use everlog_proto::api::schedule::v1::Schedule;
use everlog_types::{
    id::{NamespaceId, SlotId},
    key::WorkflowKey,
    mutant::{self, Mutant},
    time::Time,
};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::base::{
    codec::{self, CodecError},
    field::{Visitor, Whole, fields},
    overflow::MEMO_TAG,
    rows::StoredState,
};

const SCHEDULE_KIND: u8 = b'S';
const SCHEDULE_VERSION: u8 = 1;

/// Number of request ids of updates and patches that are kept for deduplication.
pub(crate) const REQUEST_IDS_MAX: usize = 100;
/// Number of recent actions that `DescribeSchedule` returns.
pub const RECENT_ACTIONS_MAX: usize = 10;

/// A schedule is blocked once a running workflow has held up this many actions.
const BLOCKED_ACTIONS_MIN: usize = 3;

/// An encoded protobuf message, kept byte for byte.
pub type Encoded = serde_bytes::ByteBuf;

/// The identity of a schedule. It is hashed to a slot like a workflow id, but is a separate id
/// space.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ScheduleKey(WorkflowKey);

impl ScheduleKey {
    pub fn new(namespace_id: &NamespaceId, schedule_id: &str) -> ScheduleKey {
        ScheduleKey(WorkflowKey::new(namespace_id, schedule_id))
    }

    /// The namespace id and the schedule id.
    pub fn routing_key(&self) -> &WorkflowKey {
        &self.0
    }

    pub fn namespace_id(&self) -> &NamespaceId {
        &self.0.namespace_id
    }

    pub fn schedule_id(&self) -> &str {
        &self.0.workflow_id
    }

    pub fn slot(&self) -> SlotId {
        self.0.slot()
    }
}

impl fmt::Debug for ScheduleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "schedule {:?}", self.0)
    }
}

/// The state of a schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduleState {
    pub key: ScheduleKey,
    pub version: u64,
    /// The name of the namespace at creation, used in the identity of the schedule's requests.
    pub namespace: String,
    /// A unique id of this creation, which distinguishes it from earlier schedules with the same
    /// id.
    pub incarnation: String,
    /// The canonical specification, action and policies. The API's `state` is in `flags`.
    pub definition: Encoded,
    pub flags: Flags,
    pub memo: BTreeMap<String, Encoded>,
    pub search_attributes: BTreeMap<String, Encoded>,
    pub create_request_id: String,
    pub request_ids: Vec<String>,
    pub conflict_token: i64,
    pub create_time: Time,
    pub update_time: Option<Time>,
    /// All action times up to this one have been processed.
    pub last_processed: Time,
    /// The number of the next start.
    pub next_start: u64,
    /// Starts that are due but not yet launched.
    pub buffered: Vec<BufferedStart>,
    /// Starts that were sent to a workflow's shard and await its reply.
    pub launching: Vec<Launch>,
    /// Workflows that are considered running.
    pub running: Vec<Running>,
    pub recent: Vec<Action>,
    /// The time of the latest trigger whose workflow is not tracked. Kept because backfills may
    /// evict it from `recent`.
    pub last_untracked_trigger: Option<Time>,
    pub backfills: Vec<Backfill>,
    pub counts: Counts,
    pub last_result: Option<Encoded>,
    pub last_failure: Option<Encoded>,
    /// The time at which the schedule must next be processed.
    pub wake: Option<Time>,
    /// The next action times, for list entries.
    pub future: Vec<Time>,
    /// Set when the schedule is deleted or expires. The state is kept until then for retried
    /// requests, without its payloads.
    pub closed_until: Option<Time>,
    /// The retention period is over, and the state is deleted.
    pub purged: bool,
    /// It was deleted on request, so its rows are erased sooner than those of one that has expired.
    #[serde(rename = "+is_deletion_requested", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub is_deletion_requested: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flags {
    pub notes: String,
    pub paused: bool,
    pub limited_actions: bool,
    pub remaining_actions: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub actions: i64,
    pub missed: i64,
    pub skipped: i64,
    /// The regular actions that were skipped since the last one that was taken.
    pub skipped_in_a_row: i64,
    pub dropped: i64,
}

/// A start that is due.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BufferedStart {
    pub number: u64,
    pub nominal: Time,
    /// The nominal time as moved by jitter.
    pub at: Time,
    /// The API's `ScheduleOverlapPolicy` as given. Zero means the schedule's policy at the time of
    /// the decision.
    pub overlap: i32,
    /// Triggered or backfilled, and therefore exempt from a pause and from the action limit.
    pub manual: bool,
    /// Triggered: gets its own run even if another start has the same time.
    pub triggered: bool,
}

/// An in-flight start. Its request id makes retries idempotent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Launch {
    pub start: BufferedStart,
    pub workflow_id: String,
    pub request_id: String,
    /// The workflow counts as running for the overlap policy, and its outcome is passed to the next
    /// run.
    pub tracked: bool,
    /// The deadline for retries.
    pub give_up_at: Time,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Running {
    pub workflow_id: String,
    /// The first run of the chain.
    pub run_id: String,
    pub stop: Option<Stop>,
}

/// A decision of the overlap policy to stop a running workflow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    pub terminate: bool,
    /// The cancellation or termination has been delivered.
    pub delivered: bool,
}

/// An action that was taken.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Action {
    pub at: Time,
    pub taken: Time,
    pub workflow_id: String,
    pub run_id: String,
    /// The last known `WorkflowExecutionStatus`.
    pub status: i32,
}

/// A range of past action times to process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Backfill {
    /// The times after this one are not yet processed.
    pub after: Time,
    pub until: Time,
    pub overlap: i32,
}

impl ScheduleState {
    /// The state before the first record.
    pub fn fresh(key: ScheduleKey) -> ScheduleState {
        ScheduleState {
            key,
            version: 0,
            namespace: String::new(),
            incarnation: String::new(),
            definition: Encoded::new(),
            flags: Flags::default(),
            memo: BTreeMap::new(),
            search_attributes: BTreeMap::new(),
            create_request_id: String::new(),
            request_ids: Vec::new(),
            conflict_token: 0,
            create_time: Time::default(),
            update_time: None,
            last_processed: Time::default(),
            next_start: 1,
            buffered: Vec::new(),
            launching: Vec::new(),
            running: Vec::new(),
            recent: Vec::new(),
            last_untracked_trigger: None,
            backfills: Vec::new(),
            counts: Counts::default(),
            last_result: None,
            last_failure: None,
            wake: None,
            future: Vec::new(),
            closed_until: None,
            purged: false,
            is_deletion_requested: false,
        }
    }

    pub fn is_open(&self) -> bool {
        self.closed_until.is_none() && !self.purged
    }

    /// Decodes the definition, which cannot fail because it was validated.
    pub fn schedule(&self) -> Schedule {
        Schedule::decode(&self.definition[..]).unwrap_or_default()
    }

    /// Whether a request to a workflow is pending, so that the leader must keep the schedule in
    /// memory.
    pub fn has_pending_requests(&self) -> bool {
        let launches = !self.launching.is_empty() && !mutant::is(Mutant::ScheduleStartLost);
        let waits = !self.buffered.is_empty() && !self.running.is_empty();
        let stops =
            self.running.iter().any(|running| running.stop.is_some_and(|stop| !stop.delivered));
        let watches = self.watches_running();
        self.is_open() && (launches || waits || stops || watches)
    }

    /// The time at which a leader must load the schedule, if it is not in memory.
    pub fn wake_row(&self) -> Option<Time> {
        if self.purged {
            None
        } else if self.closed_until.is_some() {
            self.closed_until
        } else if self.has_pending_requests() {
            Some(Time(0))
        } else {
            self.wake
        }
    }

    /// Whether the schedule must learn at once when a running workflow closes, even if no start
    /// waits for that.
    pub fn watches_running(&self) -> bool {
        let pauses_on_failure =
            || self.schedule().policies.is_some_and(|policies| policies.pause_on_failure);
        !self.running.is_empty() && (self.is_blocked() || pauses_on_failure())
    }

    /// Whether a running workflow has made the schedule skip or buffer several of its regular
    /// actions.
    pub fn is_blocked(&self) -> bool {
        let buffered = self.buffered.iter().filter(|start| !start.manual).count();
        let held_up = buffered + self.counts.skipped_in_a_row as usize;
        self.is_open()
            && !self.flags.paused
            && !self.running.is_empty()
            && held_up >= BLOCKED_ACTIONS_MIN
    }

    /// The time of the latest action, or else of the creation.
    pub fn last_action_time(&self) -> Time {
        self.recent.last().map_or(self.create_time, |action| action.taken)
    }

    /// The time of the latest creation, update or action.
    pub fn last_event(&self) -> Time {
        let acted = self.recent.last().map(|action| action.taken);
        self.update_time.into_iter().chain(acted).fold(self.create_time, Time::max)
    }

    /// Whether an action may be taken. Manual actions are always allowed.
    pub fn may_act(&self, manual: bool) -> bool {
        manual
            || !self.flags.paused
                && (!self.flags.limited_actions || self.flags.remaining_actions > 0)
    }

    /// Panics if no sequence of changes should have led to this state.
    pub fn check_invariants(&self) {
        assert!(self.conflict_token > 0, "the first change creates the schedule");
        assert!(self.request_ids.len() <= REQUEST_IDS_MAX, "old request ids are dropped");

        let actions = self.counts.actions as usize;
        assert!(
            self.recent.len() <= actions.min(RECENT_ACTIONS_MAX),
            "only the latest actions are kept"
        );
        assert!(self.running.len() <= actions, "an action has started each running workflow");

        let mut numbers = BTreeSet::new();
        for start in self.buffered.iter().chain(self.launching.iter().map(|launch| &launch.start)) {
            assert!(start.number < self.next_start, "the number of a start is not issued again");
            assert!(
                numbers.insert(start.number),
                "a start is either buffered or in flight, and only once"
            );
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(SCHEDULE_KIND, SCHEDULE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<ScheduleState, CodecError> {
        codec::decode(SCHEDULE_KIND, SCHEDULE_VERSION, bytes)
    }
}

impl StoredState for ScheduleState {
    fn fields(visitor: &mut impl Visitor<Self>) {
        fields! { visitor;
            b'S' => Whole: definition,
            MEMO_TAG => Whole: memo,
            b'm' => Whole: search_attributes,
            b'R' => Whole: last_result,
            b'F' => Whole: last_failure,
        }
    }

    fn encode(&self) -> Vec<u8> {
        ScheduleState::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<ScheduleState, CodecError> {
        ScheduleState::decode(bytes)
    }

    fn heap_bytes(&self) -> usize {
        size_of::<ScheduleState>() + codec::size(self)
    }
}
