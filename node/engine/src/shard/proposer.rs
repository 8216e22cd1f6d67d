//! The part of a shard that all its actors share while this node leads: the entry in the making, and answers on
//! their way.
//!
//! Everything that is proposed goes through here, whatever it speaks of, and so has the same bounds. An entity
//! stops to decide when it has filled an entry on its own; what still waits for it is decided when that is
//! committed.
//!
//! An entry is also weighed by its output: a termination of a few bytes rewrites a state and all its index rows, and
//! every replica holds the rows of one entry in memory together.
//!
//! Before an entity takes over what a request led to, its records are proven: an entry has room for them, and
//! the decoder of the replicas reads them. The leader is the last who can reject. What is in the log, every
//! member has to apply, now and at each start.

use std::collections::{BTreeMap, VecDeque};

use serde::{Serialize, de::DeserializeOwned};

use super::{Answer, Call, Output, schedule::Question};
use crate::{
    base::{
        audit::{Act, Attempt},
        codec,
        key::WorkflowKey,
        nesting::{self, is_deeper},
        outputs::take_next,
        reject::Reject,
    },
    deployment::record::DeploymentRecord,
    entity::{
        Entity,
        entry::{Entry, Part},
    },
    schedule::{ScheduleKey, ask::Ask, record::ScheduleRecord},
    standalone::record::StandaloneRecord,
    workflow::{record::Record, reply::Reply},
};

/// Records in one entry, roughly; a turn with more to decide proposes several entries.
pub const ENTRY_RECORDS_MAX: usize = 4096;
/// The same in bytes. An entry ends with the request that crosses the bound, so that requests of a few
/// megabytes each, however many wait, never add up to an entry that no log or network would take.
pub const ENTRY_BYTES_FULL: usize = 4 << 20;
/// Memory that the rows of one entry may take, by an estimate that errs on the high side. An entry ends with the
/// entity that crosses it.
pub(super) const ENTRY_OUTPUT_BYTES_FULL: usize = 16 << 20;
/// What a single request may add to an entry. The most is a reset, which copies a history.
pub const REQUEST_RECORDS_BYTES_MAX: usize = 64 << 20;
/// No entry is larger: an entity's last request can cross the bound, and so can an entry's last entity.
pub const ENTRY_BYTES_MAX: usize = 2 * ENTRY_BYTES_FULL + REQUEST_RECORDS_BYTES_MAX;

/// How much has been decided.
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

    /// Adds memory that the apply will take for rows.
    pub(super) fn add_output(&mut self, bytes: usize) {
        self.output_bytes += bytes;
    }

    pub(super) fn records(&self) -> usize {
        self.records
    }

    /// Whether whatever else there is belongs into another entry.
    pub(super) fn is_full(&self) -> bool {
        self.is_full_of_records() || self.output_bytes >= ENTRY_OUTPUT_BYTES_FULL
    }

    pub(super) fn is_full_of_records(&self) -> bool {
        self.records >= ENTRY_RECORDS_MAX || self.bytes >= ENTRY_BYTES_FULL
    }
}

/// A record that may come from outside.
pub(super) trait Provable: Serialize + DeserializeOwned {
    /// Whether it is known to be readable without a try.
    fn is_readable(&self) -> bool {
        false
    }
}

impl Provable for ScheduleRecord {}
impl Provable for DeploymentRecord {}
impl Provable for StandaloneRecord {}

impl Provable for Record {
    /// An event was encoded by us, so only its depth can make it unreadable. To look costs much less than to
    /// decode.
    fn is_readable(&self) -> bool {
        match self {
            Record::Event(event) | Record::Flushed(event) => {
                !is_deeper(&event.bytes, nesting::LEVELS_MAX, &nesting::Unknown)
            }
            Record::Internal(_) => false,
        }
    }
}

/// Proves that what a request led to can be in the log.
pub(super) fn prove<F: Provable>(records: &[F]) -> Result<(), Reject> {
    let rejected = |why: String| Reject::InvalidArgument(format!("what follows cannot be stored: {why}"));
    let bytes: usize = records.iter().map(codec::size).sum();
    if bytes > REQUEST_RECORDS_BYTES_MAX {
        return Err(rejected(format!(
            "it takes {bytes} bytes, and {REQUEST_RECORDS_BYTES_MAX} are the most"
        )));
    }
    let mut doubtful = records.iter().filter(|record| !record.is_readable());
    doubtful.try_for_each(codec::prove).map_err(|error| rejected(error.to_string()))
}

#[derive(Debug, Default)]
pub(super) struct Proposer {
    /// Set while this node leads.
    term: Option<u64>,
    seed: u64,
    decisions: u64,
    draft: Draft,
    /// The entities of each entry that is on its way.
    proposals: BTreeMap<u64, Vec<Entity>>,
    next_proposal: u64,
    /// Answers that wait until the log confirms that this node still leads.
    reads: BTreeMap<u64, Vec<Answer>>,
    reads_of_turn: Vec<Answer>,
    next_read: u64,
    /// Questions of schedules to workflows.
    asks: BTreeMap<u64, (ScheduleKey, Question)>,
    next_ask: u64,
    /// Of the calls that are not decided yet.
    attempts: BTreeMap<Call, Attempt>,
    outputs: VecDeque<Output>,
}

#[derive(Debug, Default)]
struct Draft {
    entry: Entry,
    /// Requests that wait for this entry.
    kinds: Vec<&'static str>,
    entities: Vec<Entity>,
    weight: Weight,
}

impl Proposer {
    pub(super) fn lead(&mut self, term: u64, seed: u64) {
        self.term = Some(term);
        self.seed = seed;
    }

    pub(super) fn leads(&self) -> bool {
        self.term.is_some()
    }

    /// Whatever only the leader knew is gone; these callers, and those who wait here, are told to ask the new one.
    pub(super) fn follow(&mut self, calls: Vec<Call>) {
        self.term = None;
        self.draft = Draft::default();
        self.proposals.clear();
        self.asks.clear();
        self.attempts.clear();
        let reads = std::mem::take(&mut self.reads).into_values().flatten();
        let waiting: Vec<Answer> = reads.chain(std::mem::take(&mut self.reads_of_turn)).collect();
        for call in calls.into_iter().chain(waiting.into_iter().map(|(call, _)| call)) {
            self.answer(call, Err(not_led()));
        }
    }

    /// Chance for one decision.
    pub(super) fn next_seed(&mut self) -> u64 {
        self.decisions += 1;
        self.seed ^ self.decisions.wrapping_mul(0xD6E8_FEB8_6659_FD93)
    }

    pub(super) fn say(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(super) fn next_output(&mut self) -> Option<Output> {
        take_next(&mut self.outputs)
    }

    pub(super) fn answer(&mut self, call: Call, reply: Result<Reply, Reject>) {
        self.attempts.remove(&call);
        self.say(Output::Reply { call, reply });
    }

    pub(super) fn answer_all(&mut self, answers: Vec<Answer>) {
        self.outputs.extend(answers.into_iter().map(|(call, reply)| Output::Reply { call, reply }));
    }

    /// Answers at the end of this turn, once the log has confirmed that this node still leads.
    pub(super) fn answer_after_read(&mut self, answers: Vec<Answer>) {
        self.reads_of_turn.extend(answers);
    }

    pub(super) fn read_ended(&mut self, read: u64, is_confirmed: bool) {
        for (call, reply) in self.reads.remove(&read).unwrap_or_default() {
            self.answer(call, if is_confirmed { reply } else { Err(not_led()) });
        }
    }

    /// Asks a workflow for a schedule.
    pub(super) fn ask(&mut self, key: ScheduleKey, question: Question, workflow: WorkflowKey, request: Ask) {
        self.next_ask += 1;
        self.asks.insert(self.next_ask, (key, question));
        self.say(Output::Ask { ask: self.next_ask, workflow, request });
    }

    /// Who has asked this. Answers to questions of a former term are not waited for.
    pub(super) fn answered(&mut self, ask: u64) -> Option<(ScheduleKey, Question)> {
        self.asks.remove(&ask)
    }

    pub(super) fn expect(&mut self, call: Call, attempt: Attempt) {
        self.attempts.insert(call, attempt);
    }

    pub(super) fn take_attempt(&mut self, call: Call) -> Option<Attempt> {
        self.attempts.remove(&call)
    }

    /// Adds records to the entry that gets the next part. Their weight comes with that part.
    pub(super) fn record(&mut self, acts: impl Iterator<Item = Act>) {
        self.draft.entry.acts.extend(acts);
    }

    /// Adds what one entity has decided.
    pub(super) fn add(&mut self, part: Part, kinds: Vec<&'static str>, weight: Weight) {
        self.draft.entities.push(part.entity());
        self.draft.entry.parts.push(part);
        self.draft.kinds.extend(kinds);
        self.weigh(weight);
    }

    /// Ends the entry if it is full with so much more.
    pub(super) fn weigh(&mut self, weight: Weight) {
        self.draft.weight.records += weight.records;
        self.draft.weight.bytes += weight.bytes;
        self.draft.weight.output_bytes += weight.output_bytes;
        if self.draft.weight.is_full() {
            self.propose();
        }
    }

    /// Proposes what was decided since the last entry.
    fn propose(&mut self) {
        let Draft { entry, kinds, entities, .. } = std::mem::take(&mut self.draft);
        let Some(term) = self.term.filter(|_| !entities.is_empty() || !entry.acts.is_empty()) else { return };
        self.next_proposal += 1;
        self.proposals.insert(self.next_proposal, entities);
        self.say(Output::Propose { proposal: self.next_proposal, term, entry, kinds });
    }

    pub(super) fn end_turn(&mut self) {
        self.propose();
        if !self.reads_of_turn.is_empty() {
            self.next_read += 1;
            self.reads.insert(self.next_read, std::mem::take(&mut self.reads_of_turn));
            self.say(Output::ReadIndex { read: self.next_read });
        }
    }

    pub(super) fn is_under_way(&self, proposal: u64) -> bool {
        self.proposals.contains_key(&proposal)
    }

    /// The entities of a committed entry.
    pub(super) fn committed(&mut self, proposal: u64) -> Vec<Entity> {
        self.proposals.remove(&proposal).unwrap_or_default()
    }
}

pub(super) fn not_led() -> Reject {
    Reject::Unavailable("the leader of this workflow's shard is changing, please retry".into())
}
