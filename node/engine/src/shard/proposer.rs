//! The leader state that all actors of a shard share: the entry being built, proposals in flight
//! and pending reads.
//!
//! Every proposal passes through here, so the same size limits apply to all kinds of entities. An
//! entity stops deciding once it has filled an entry alone; its remaining requests are decided
//! after the commit.
//!
//! An entry is also limited by the rows it writes: a termination of a few bytes rewrites a state
//! and all its index rows, and every replica holds the rows of one entry in memory at once.
//!
//! Before an actor accepts a decision, its records are validated: they must fit into an entry, and
//! followers must be able to decode them. This is the last chance to reject. Once an entry is
//! committed, every replica has to apply it, now and on every replay.

use std::collections::{BTreeMap, VecDeque};

use everlog_state::{
    activity::ActivityRecord,
    base::{
        audit::{AuditEvent, AuditedCall},
        codec,
        reject::Reject,
    },
    deployment::record::DeploymentRecord,
    entity::entry::{Entry, Part},
    schedule::record::ScheduleRecord,
    standalone::record::StandaloneRecord,
    workflow::record::{InternalRecord, Record},
};
use everlog_types::key::WorkflowKey;
use serde::{Serialize, de::DeserializeOwned};

use super::{Call, CallReply, Offer, Output, pins::Pins, workflow_call::WorkflowCall};
use crate::{
    base::{
        nesting::{self, is_deeper},
        outputs::take_next,
    },
    entity::Entity,
    lease::{LeaseChange, LeasedTask},
    schedule::{ScheduleKey, outbound::OutboundRequest},
    workflow::reply::Reply,
};

pub use everlog_types::sizes::{ENTRY_BYTES_FULL, ENTRY_BYTES_MAX, REQUEST_RECORDS_BYTES_MAX};

/// Soft limit on the records in an entry. A tick that decides more proposes several entries.
pub const ENTRY_RECORDS_MAX: usize = 4096;
/// Soft limit on the memory for the rows of an entry, by a conservative estimate. The entity that
/// crosses it is the entry's last.
pub(super) const ENTRY_OUTPUT_BYTES_FULL: usize = 16 << 20;

/// The size of a set of decisions, measured against the limits of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weight {
    records: usize,
    bytes: usize,
    output_bytes: usize,
}

impl Weight {
    pub(super) fn add<F: Serialize>(&mut self, records: &[F]) {
        self.records += records.len();
        self.bytes += records.iter().map(codec::size).sum::<usize>();
    }

    /// Adds to the estimated memory for the rows that applying will write.
    pub(super) fn add_output(&mut self, bytes: usize) {
        self.output_bytes += bytes;
    }

    pub(super) fn records(&self) -> usize {
        self.records
    }

    /// Whether further decisions must go into another entry.
    pub(super) fn is_full(&self) -> bool {
        self.is_full_of_records() || self.output_bytes >= ENTRY_OUTPUT_BYTES_FULL
    }

    pub(super) fn is_full_of_records(&self) -> bool {
        self.records >= ENTRY_RECORDS_MAX || self.bytes >= ENTRY_BYTES_FULL
    }
}

/// A record that may contain user input, and so has to be validated before it is proposed.
pub(super) trait Validate: Serialize + DeserializeOwned {
    /// Whether the record is known to be decodable without a trial decode.
    fn is_readable(&self) -> bool {
        false
    }
}

impl Validate for ScheduleRecord {}
impl Validate for DeploymentRecord {}
impl Validate for StandaloneRecord {}

impl Validate for Record {
    /// We encoded the event ourselves, so only its nesting depth can make it undecodable. Checking
    /// that is much cheaper than decoding.
    fn is_readable(&self) -> bool {
        match self {
            Record::Event(event) | Record::Flushed(event) => {
                !is_deeper(&event.bytes, nesting::LEVELS_MAX, &nesting::Unknown)
            }
            Record::Copied(_) | Record::Drafted { .. } => true,
            // The most frequent internal records contain no API message.
            Record::Internal(record) => matches!(
                record,
                InternalRecord::Activity(_, ActivityRecord::Started { .. })
                    | InternalRecord::TaskStarted(_)
            ),
        }
    }
}

/// Checks that the records of a request fit into an entry and can be decoded.
pub(super) fn validate<F: Validate>(records: &[F]) -> Result<(), Reject> {
    let rejected = |why: String| {
        Reject::InvalidArgument(format!("the result of this request cannot be stored: {why}"))
    };

    let bytes: usize = records.iter().map(codec::size).sum();
    if bytes > REQUEST_RECORDS_BYTES_MAX {
        return Err(rejected(format!(
            "its size of {bytes} bytes exceeds the maximum of {REQUEST_RECORDS_BYTES_MAX}"
        )));
    }

    let mut unchecked = records.iter().filter(|record| !record.is_readable());
    unchecked.try_for_each(codec::check_round_trip).map_err(|error| rejected(error.to_string()))
}

/// A change of a stored task, as the leader sees it. A task that a worker has started may keep its
/// row for a while.
#[derive(Debug)]
pub(super) enum TaskChange {
    Added(Offer),
    /// The task has left its queue for a worker.
    Started(Offer),
    Removed(Offer),
}

#[derive(Debug, Default)]
pub(super) struct Proposer {
    /// Set while this node is the leader.
    term: Option<u64>,
    /// Set from [`Input::HandOver`](super::Input::HandOver) until it steps down.
    pub(super) is_handing_over: bool,
    seed: u64,
    decisions: u64,
    draft: Draft,
    /// The entities of each proposal in flight.
    proposals: BTreeMap<u64, Vec<Entity>>,
    next_proposal: u64,
    /// Replies that wait for a read index to confirm leadership.
    reads: BTreeMap<u64, Vec<CallReply>>,
    reads_of_tick: Vec<CallReply>,
    next_read: u64,
    /// Calls in flight from schedules to workflows.
    workflow_calls: BTreeMap<u64, (ScheduleKey, WorkflowCall)>,
    next_workflow_call: u64,
    /// Audit information of the calls that are not decided yet.
    audited: BTreeMap<Call, AuditedCall>,
    /// The calls whose audit events are not committed yet.
    recording: BTreeMap<Call, Recording>,
    task_changes: VecDeque<TaskChange>,
    /// Whether a lease has been reported in this term.
    has_leases: bool,
    pub(super) pins: Pins,
    outputs: VecDeque<Output>,
}

#[derive(Debug)]
struct Recording {
    /// The proposal that has the call's event.
    proposal: u64,
    /// The reply, if it waits for nothing else.
    reply: Option<Result<Reply, Reject>>,
}

#[derive(Debug, Default)]
struct Draft {
    entry: Entry,
    /// The kinds of the requests that wait for this entry, for metrics.
    kinds: Vec<&'static str>,
    entities: Vec<Entity>,
    weight: Weight,
}

impl Proposer {
    pub(super) fn become_leader(&mut self, term: u64, seed: u64) {
        debug_assert!(self.proposals.is_empty(), "no proposal outlives its term");
        self.term = Some(term);
        self.seed = seed;
    }

    pub(super) fn is_leader(&self) -> bool {
        self.term.is_some()
    }

    /// Drops all leader-only state. `calls` and the pending reads get a retryable error.
    pub(super) fn step_down(&mut self, mut calls: Vec<Call>) {
        self.term = None;
        self.is_handing_over = false;
        self.draft = Draft::default();
        self.proposals.clear();
        self.workflow_calls.clear();
        self.audited.clear();
        self.pins = Pins::default();
        self.task_changes.clear();
        if std::mem::take(&mut self.has_leases) {
            self.emit(Output::Lease(LeaseChange::AllDropped));
        }

        let recording = std::mem::take(&mut self.recording).into_iter();
        calls.extend(recording.filter(|(_, it)| it.reply.is_some()).map(|(call, _)| call));

        let reads = std::mem::take(&mut self.reads).into_values().flatten();
        let waiting: Vec<CallReply> =
            reads.chain(std::mem::take(&mut self.reads_of_tick)).collect();
        for call in calls.into_iter().chain(waiting.into_iter().map(|(call, _)| call)) {
            self.reply(call, Err(not_leader()));
        }
    }

    /// The random seed for the next decision.
    pub(super) fn next_seed(&mut self) -> u64 {
        self.decisions += 1;
        self.seed ^ self.decisions.wrapping_mul(0xD6E8_FEB8_6659_FD93)
    }

    pub(super) fn emit(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Reports to the backlogs that a stored task was replaced. `is_started` says whether a worker
    /// has the old one.
    pub(super) fn replace_task(
        &mut self,
        old: Option<Offer>,
        new: Option<Offer>,
        is_started: bool,
    ) {
        if old == new {
            return;
        }

        if let Some(old) = old {
            let change =
                if is_started { TaskChange::Started(old) } else { TaskChange::Removed(old) };
            self.task_changes.push_back(change);
        }
        if let Some(new) = new {
            self.task_changes.push_back(TaskChange::Added(new));
        }
    }

    /// Reports that the lease on a task was replaced.
    pub(super) fn replace_lease(&mut self, old: Option<LeasedTask>, new: Option<LeasedTask>) {
        if old != new {
            self.has_leases |= new.is_some();
            let changes =
                old.map(LeaseChange::Ended).into_iter().chain(new.map(LeaseChange::Began));
            self.outputs.extend(changes.map(Output::Lease));
        }
    }

    pub(super) fn has_task_changes(&self) -> bool {
        !self.task_changes.is_empty()
    }

    pub(super) fn next_task_change(&mut self) -> Option<TaskChange> {
        take_next(&mut self.task_changes)
    }

    pub(super) fn next_output(&mut self) -> Option<Output> {
        take_next(&mut self.outputs)
    }

    /// Sends a reply once the call's audit event is committed. An error that leaves the outcome open
    /// does not wait, since the shard may have no quorum.
    pub(super) fn reply(&mut self, call: Call, reply: Result<Reply, Reject>) {
        self.audited.remove(&call);
        if let Some(recording) = self.recording.get_mut(&call)
            && !matches!(reply, Err(Reject::Unavailable(_)))
        {
            recording.reply = Some(reply);
        } else {
            self.emit(Output::Reply { call, reply });
        }
    }

    pub(super) fn reply_all(&mut self, replies: Vec<CallReply>) {
        self.outputs.extend(replies.into_iter().map(|(call, reply)| Output::Reply { call, reply }));
    }

    /// Sends replies once the read index requested at the end of this tick has confirmed
    /// leadership.
    pub(super) fn reply_after_read(&mut self, replies: Vec<CallReply>) {
        self.reads_of_tick.extend(replies);
    }

    pub(super) fn read_ended(&mut self, read: u64, is_confirmed: bool) {
        // The reads of an earlier term were rejected when it ended.
        for (call, reply) in self.reads.remove(&read).unwrap_or_default() {
            self.reply(call, if is_confirmed { reply } else { Err(not_leader()) });
        }
    }

    /// Sends a schedule's call to a workflow.
    pub(super) fn call_workflow(
        &mut self,
        key: ScheduleKey,
        workflow_call: WorkflowCall,
        workflow: WorkflowKey,
        request: OutboundRequest,
    ) {
        self.next_workflow_call += 1;
        self.workflow_calls.insert(self.next_workflow_call, (key, workflow_call));
        self.emit(Output::CallWorkflow { id: self.next_workflow_call, workflow, request });
    }

    /// Completes a call and returns its schedule. Returns `None` for a call of an earlier term.
    pub(super) fn call_completed(&mut self, id: u64) -> Option<(ScheduleKey, WorkflowCall)> {
        self.workflow_calls.remove(&id)
    }

    pub(super) fn audit(&mut self, call: Call, audited: AuditedCall) {
        self.audited.insert(call, audited);
    }

    pub(super) fn take_audited(&mut self, call: Call) -> Option<AuditedCall> {
        self.audited.remove(&call)
    }

    /// Adds audit events to the entry that gets the next part. Their weight is counted with that
    /// part.
    pub(super) fn record(&mut self, audit_events: Vec<(Call, AuditEvent)>) {
        let proposal = self.next_proposal + 1;
        for (call, event) in audit_events {
            self.recording.insert(call, Recording { proposal, reply: None });
            self.draft.entry.audit_events.push(event);
        }
    }

    /// Adds the change of one entity to the entry.
    pub(super) fn add(&mut self, part: Part, kinds: Vec<&'static str>, weight: Weight) {
        self.draft.entities.push(part.entity());
        self.draft.entry.parts.push(part);
        self.draft.kinds.extend(kinds);
        self.weigh(weight);
    }

    /// Adds to the entry's weight, and proposes the entry if it is full.
    pub(super) fn weigh(&mut self, weight: Weight) {
        self.draft.weight.records += weight.records;
        self.draft.weight.bytes += weight.bytes;
        self.draft.weight.output_bytes += weight.output_bytes;
        if self.draft.weight.is_full() {
            self.propose();
        }
    }

    /// Proposes the current entry, unless it is empty.
    fn propose(&mut self) {
        let Draft { entry, kinds, entities, .. } = std::mem::take(&mut self.draft);
        if entities.is_empty() && entry.audit_events.is_empty() {
            return;
        }

        let term = self.term.expect("only a leader decides");
        self.next_proposal += 1;
        self.proposals.insert(self.next_proposal, entities);
        self.emit(Output::Propose { proposal: self.next_proposal, term, entry, kinds });
    }

    pub(super) fn end_tick(&mut self) {
        self.propose();
        if !self.reads_of_tick.is_empty() {
            self.next_read += 1;
            self.reads.insert(self.next_read, std::mem::take(&mut self.reads_of_tick));
            self.emit(Output::ReadIndex { read: self.next_read });
        }
    }

    /// Whether a proposal or a read index is in flight.
    pub(super) fn is_waiting(&self) -> bool {
        !self.proposals.is_empty() || !self.reads.is_empty()
    }

    pub(super) fn is_in_flight(&self, proposal: u64) -> bool {
        self.proposals.contains_key(&proposal)
    }

    /// Sends the replies that waited for the audit events of a committed entry, and returns its
    /// entities. A proposal of an earlier term has neither.
    pub(super) fn committed(&mut self, proposal: u64) -> Vec<Entity> {
        for (call, recorded) in self.recording.extract_if(.., |_, it| it.proposal == proposal) {
            self.outputs.extend(recorded.reply.map(|reply| Output::Reply { call, reply }));
        }
        self.proposals.remove(&proposal).unwrap_or_default()
    }

    /// `in_flight` has the entities whose actors wait for a commit.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self, in_flight: &[Entity]) {
        assert!(self.draft.entities.is_empty(), "a tick proposes all that it decides");
        assert!(self.reads_of_tick.is_empty(), "a tick requests a read index for its reads");

        let proposed: Vec<&Entity> = self.proposals.values().flatten().collect();
        assert_eq!(proposed.len(), in_flight.len(), "an entity is in at most one proposal");
        for entity in in_flight {
            assert!(proposed.contains(&entity), "a batch in flight is in a proposal");
        }

        if !self.is_leader() {
            assert!(
                self.proposals.is_empty() && self.reads.is_empty(),
                "a follower waits for nothing"
            );
            assert!(self.workflow_calls.is_empty(), "a follower has no call in flight");
        }
    }
}

pub(super) fn not_leader() -> Reject {
    Reject::Unavailable("the leader of this workflow's shard is changing, please retry".into())
}
