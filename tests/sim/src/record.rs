//! The recorded history of requests, replies and executions, which the checkers compare with the
//! committed state.

use everlog_engine::workflow::reply::{Reply, UpdateOutcome, UpdateReply};
use everlog_proto::api::{
    history::v1::{HistoryEvent, history_event::Attributes},
    update::v1::outcome,
};
use everlog_state::base::reject::Reject;
use everlog_types::{key::RunKey, time::Time};
use prost::Message;
use xxhash_rust::xxh3::Xxh3;

/// The end of an RPC, as its caller sees it.
#[derive(Clone, Debug)]
pub enum Outcome {
    Done {
        reply: Reply,
        events: Vec<HistoryEvent>,
    },
    /// `certain` means that no attempt can have taken effect.
    Rejected {
        reject: Reject,
        certain: bool,
    },
    Unknown,
}

#[derive(Debug, Default)]
pub struct Records {
    /// Usage of the concurrency limits by each open run: (workflows, activity attempts).
    pub limited: std::collections::BTreeMap<RunKey, (usize, usize)>,
    pub ops: Vec<Op>,
    pub completions: Vec<Completion>,
    pub results: Vec<ActivityResult>,
    pub executions: Vec<Execution>,
    pub observed: Vec<ObservedHistory>,
    /// The nonce of each run's workflow task whose start is committed, unless it is speculative.
    pub recorded_starts: std::collections::BTreeMap<RunKey, u64>,
    /// The nonces of the workflow tasks that have reached no worker.
    pub returned_starts: std::collections::BTreeSet<u64>,
}

/// The outcome of a call as its caller sees it: Jepsen's `ok`, `fail` and `info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallStatus {
    Acknowledged,
    /// Rejected, and no attempt can have taken effect.
    Rejected,
    Unknown,
}

impl CallStatus {
    pub fn of(outcome: &Outcome) -> CallStatus {
        match outcome {
            Outcome::Done { reply: Reply::QueryRejected(_), .. } => CallStatus::Rejected,
            Outcome::Done { .. } => CallStatus::Acknowledged,
            Outcome::Rejected { certain: true, .. } => CallStatus::Rejected,
            Outcome::Rejected { certain: false, .. } | Outcome::Unknown => CallStatus::Unknown,
        }
    }
}

/// A client operation.
#[derive(Clone, Debug)]
pub struct Op {
    pub session: usize,
    pub kind: OpKind,
    pub workflow: String,
    /// For an update, the update id.
    pub request_id: String,
    pub invoked: Time,
    pub ended: Option<(Time, CallStatus)>,
    /// It was sent more than once, by its client or by the network.
    pub repeated: bool,
    pub rejection: Option<String>,
    /// The run named in the reply to a start or a reset.
    pub run_id: Option<String>,
    pub answer: Option<String>,
    /// The current run and its committed version at invocation: the lower bound for a linearizable
    /// read.
    pub floor: Option<(String, u64)>,
    /// The run and version that a read returned.
    pub seen: Option<(String, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    Start,
    StartUsingExisting,
    StartTerminating,
    SignalWithStart,
    Signal,
    Cancel,
    Terminate,
    Delete,
    Query,
    Read,
    Watch,
    ResetSticky,
    Update,
    Pause,
    Unpause,
    Reset,
}

impl Op {
    pub fn is(&self, ended: CallStatus) -> bool {
        self.ended.is_some_and(|(_, how)| how == ended)
    }

    pub fn note(&mut self, now: Time, outcome: &Outcome) {
        self.ended = Some((now, CallStatus::of(outcome)));
        match outcome {
            Outcome::Done { reply: Reply::Started(started), .. } => {
                self.run_id = Some(started.run_id.clone())
            }
            Outcome::Done { reply: Reply::Reset { run_id }, .. } => {
                self.run_id = Some(run_id.clone())
            }
            Outcome::Done { reply: Reply::State(state), .. } => {
                self.seen = Some((state.execution.run_id().to_owned(), state.execution.version));
            }
            Outcome::Done { reply: Reply::QueryAnswer { result }, .. } => {
                self.answer = result.as_ref().map(crate::machine::text_of);
            }
            Outcome::Done { reply: Reply::Update(reply), .. } => self.answer = outcome_text(reply),
            Outcome::Rejected { reject, .. } => self.rejection = Some(format!("{reject:?}")),
            _ => {}
        }
    }
}

/// An update's outcome as text: `failed: MESSAGE` or `event RUN/ID`. `None` if it has no outcome
/// yet.
fn outcome_text(reply: &UpdateReply) -> Option<String> {
    match reply.outcome.as_ref()? {
        UpdateOutcome::Event(id) => Some(format!("event {}/{id}", reply.run_id)),
        UpdateOutcome::Value(outcome) => match &outcome.value {
            Some(outcome::Value::Failure(failure)) => Some(format!("failed: {}", failure.message)),
            _ => Some("nothing".to_owned()),
        },
    }
}

/// A worker's completion of a workflow task. The resulting event carries its index.
#[derive(Clone, Debug)]
pub struct Completion {
    pub run: RunKey,
    /// From its token.
    pub nonce: u64,
    /// Sent with a token that had been used before.
    pub spent: bool,
    /// The task was speculative and was discarded: it left no events.
    pub discarded: bool,
    pub ended: Option<CallStatus>,
}

/// A worker's completion of an activity. The result payload carries its index.
#[derive(Clone, Debug)]
pub struct ActivityResult {
    pub run: RunKey,
    pub scheduled_event_id: i64,
    /// `None` if the activity was completed by id, which names no attempt.
    pub attempt: Option<i32>,
    pub ended: Option<CallStatus>,
}

/// An execution of an activity attempt by a worker.
#[derive(Clone, Debug)]
pub struct Execution {
    pub run: RunKey,
    pub scheduled_event_id: i64,
    /// The maximum number of attempts that may ever run, or 0 if there is none.
    pub attempts_max: i32,
}

/// The history prefix from which a worker computed an accepted completion.
#[derive(Clone, Debug)]
pub struct ObservedHistory {
    pub run: RunKey,
    pub events: usize,
    pub digest: u64,
}

impl ObservedHistory {
    pub fn new(run: RunKey, events: &[HistoryEvent]) -> ObservedHistory {
        ObservedHistory { run, events: events.len(), digest: digest(events) }
    }
}

/// A hash of the events without their task ids, which unwritten events do not have yet.
pub fn digest(events: &[HistoryEvent]) -> u64 {
    let mut hasher = Xxh3::new();
    for event in events {
        let mut event = HistoryEvent { task_id: 0, ..event.clone() };
        // Payload metadata is a map, whose encoding has no fixed order.
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) = &mut event.attributes
        {
            a.search_attributes = None;
        }
        // The identity of a speculative task's worker is lost if the task is converted to a normal
        // one.
        if let Some(Attributes::WorkflowTaskStartedEventAttributes(a)) = &mut event.attributes {
            a.identity.clear();
        }
        hasher.update(&event.encode_to_vec());
    }
    hasher.digest()
}
