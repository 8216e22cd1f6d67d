//! What the code of a workflow and the engine share.
//!
//! The code sees it through `Cx` and through the futures that `Cx` builds; the engine changes it when it
//! applies an event. It lives on one thread and is never locked: each side borrows it for the length of
//! one small operation, and never while the code of the user runs.
//! `code` has the operations of the code, `engine` those of the engine.

mod code;
mod engine;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::task::Waker;
use std::time::{SystemTime, UNIX_EPOCH};

use everlog_proto::api::common::v1::{Header, Payload, Payloads};
use everlog_proto::api::failure::v1::Failure;
use prost::Message as _;

use super::check::Divergence;
use super::command::{CallSite, Command, ContinueAsNew};
use super::seq::{Counters, Seq};
use crate::activity::ActivityOptions;
use crate::error::RemoteError;
use crate::random::Random;
use crate::workflow::Info;

/// A next run is given unread messages of so many bytes at most: half of what the server takes in one call.
const CARRIED_BYTES_MAX: usize = 2 << 20;
/// The key of a message in a header.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// Decides whether an update is accepted, and says why not.
pub(crate) type UpdateCheck = Rc<dyn Fn(&Payloads) -> Result<(), String>>;

/// A handler of a query.
pub(crate) type QueryHandler = Rc<dyn Fn(Option<&Payloads>, Option<&Payload>) -> Result<Payloads, String>>;

pub(crate) struct RunState {
    pub(crate) info: Info,
    /// Depth of shielded scopes that are being polled.
    pub(crate) shields: Cell<u32>,
    inner: RefCell<Inner>,
}

struct Inner {
    now: SystemTime,
    replaying: bool,
    cancelled: bool,
    /// Set while the workflow is put away: futures that are dropped then cancel nothing.
    closing: bool,
    history_length: i64,
    history_size_bytes: i64,
    suggest_continue_as_new: bool,
    counters: Counters,
    next_wait: u64,
    /// Commands of the current step, in the order in which their futures were built.
    commands: Vec<Command>,
    /// Futures that were given up during the current poll, to be cancelled before the next command, by number.
    given_up: BTreeSet<Seq>,
    slots: BTreeMap<Seq, Slot>,
    /// The numbers of what events began, by the ids of these.
    begun: BTreeMap<i64, Seq>,
    channels: BTreeMap<String, Channel<Payloads>>,
    /// Signals of the current step whose events are not applied yet, by name, with the ids of these.
    upcoming: BTreeMap<String, VecDeque<(i64, Payloads)>>,
    updates: BTreeMap<String, Updates>,
    /// Bytes of the messages that nobody has received.
    unread_bytes: usize,
    cancel_waits: BTreeMap<u64, Waker>,
    patches: BTreeMap<String, bool>,
    ahead: Ahead,
    divergence: Option<Box<Divergence>>,
    next_run: Option<ContinueAsNew>,
    /// What the next run gets if the code says nothing else.
    kept: ContinueAsNew,
    published: Option<Payload>,
    queries: BTreeMap<String, QueryHandler>,
    random: Random,
    /// Names the children that are given no id. It is not the one of the code, whose numbers must not depend on that.
    child_ids: Random,
    last_call: LastCall,
}

/// What the history is known to hold beyond the events applied so far: the markers that the current
/// step left. The code meets them before their events are reached.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    pub(crate) patches: BTreeSet<String>,
    pub(crate) values: BTreeMap<Seq, (String, Payload)>,
    /// The event that closes the current step, for reports.
    pub(crate) closing_event_id: i64,
}

/// A future that waits for the server, or for a local activity.
#[derive(Debug)]
struct Slot {
    what: String,
    phase: Phase,
    /// The code is no longer interested, but the server may still answer.
    abandoned: bool,
    /// It was, or is about to be, asked to stop.
    stopping: bool,
    waker: Option<Waker>,
}

#[derive(Debug)]
enum Phase {
    /// Its command is among those of the current step, and can still be taken back.
    Queued,
    /// The server knows it. An activity is cancelled by the id of its event.
    Issued {
        event_id: Option<i64>,
        kind: Kind,
    },
    /// A local activity that has not been started by this worker yet.
    LocalWaiting(Box<LocalTask>),
    LocalRunning(Box<LocalCall>),
    Done(Resolution),
}

#[derive(Debug)]
enum Kind {
    Timer,
    Activity {
        /// A cancellation waits until it has stopped.
        is_awaited: bool,
    },
    Child {
        id: String,
        is_started: bool,
        /// It goes on when its parent closes.
        outlives_parent: bool,
    },
    Operation,
    External,
}

impl Kind {
    /// Whether it is told to stop, and may need some time for that.
    fn stops_slowly(&self) -> bool {
        matches!(self, Kind::Activity { is_awaited: true } | Kind::Child { .. } | Kind::Operation)
    }
}

/// The last thing that the code asked for, and in which line.
#[derive(Debug, Clone)]
struct LastCall {
    what: String,
    at: Option<CallSite>,
}

impl LastCall {
    fn new(what: impl Into<String>, at: Option<CallSite>) -> Self {
        Self { what: what.into(), at }
    }
}

impl std::fmt::Display for LastCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.at {
            Some(at) => write!(f, "{} at {}:{}", self.what, at.file(), at.line()),
            None => f.write_str(&self.what),
        }
    }
}

/// What came of a future.
#[derive(Debug, Clone)]
pub(crate) enum Resolution {
    Fired,
    Completed(Option<Payloads>),
    Failed(Option<Box<Failure>>),
    Cancelled,
    /// The server did not do it, or undid it.
    Rejected(Box<RemoteError>),
}

/// A local activity, to be run by the worker that runs the workflow.
#[derive(Debug, Clone)]
pub(crate) struct LocalTask {
    pub(crate) seq: Seq,
    pub(crate) call: LocalCall,
    pub(crate) options: ActivityOptions,
}

/// What the code asked a local activity for.
#[derive(Debug, Clone)]
pub(crate) struct LocalCall {
    pub(crate) name: String,
    pub(crate) input: Payloads,
    pub(crate) header: Option<Header>,
    pub(crate) at: CallSite,
}

/// The random numbers of the code, and those that name children.
fn generators(run_id: &str) -> (Random, Random) {
    (Random::from_text(run_id), Random::from_text(&format!("{run_id}/children")))
}

/// What a message takes in the header of the next run.
fn weight(message: &Payloads) -> usize {
    message.encoded_len() + MESSAGE_OVERHEAD_BYTES
}

/// Messages of one name, and who waits for them.
struct Channel<T> {
    queue: VecDeque<T>,
    waits: BTreeMap<u64, Waker>,
}

impl<T> Default for Channel<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), waits: BTreeMap::new() }
    }
}

impl<T> Channel<T> {
    fn push(&mut self, message: T) {
        self.queue.push_back(message);
        self.wake_all();
    }

    fn wake_all(&mut self) {
        std::mem::take(&mut self.waits).into_values().for_each(Waker::wake);
    }
}

/// The updates of one name.
struct Updates {
    check: UpdateCheck,
    /// Their ids, and what they were called with.
    channel: Channel<(String, Payloads)>,
}

/// A future that was just built.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket {
    pub(crate) seq: Seq,
    /// Built in a shielded scope: the cancellation of the workflow does not concern it.
    pub(crate) shielded: bool,
    /// Built after the cancellation, outside a shielded scope: nothing was asked for.
    pub(crate) rejected: bool,
}

/// What the history says about a value that the code computes once.
pub(crate) enum Recorded {
    Known(Payload),
    Compute,
}

impl RunState {
    pub(crate) fn new(info: Info, kept: ContinueAsNew) -> Rc<Self> {
        let (random, child_ids) = generators(&info.run_id);
        let inner = Inner {
            now: UNIX_EPOCH,
            replaying: false,
            cancelled: false,
            closing: false,
            history_length: 0,
            history_size_bytes: 0,
            suggest_continue_as_new: false,
            counters: Counters::default(),
            next_wait: 1,
            commands: Vec::new(),
            given_up: BTreeSet::new(),
            slots: BTreeMap::new(),
            begun: BTreeMap::new(),
            channels: BTreeMap::new(),
            upcoming: BTreeMap::new(),
            updates: BTreeMap::new(),
            unread_bytes: 0,
            cancel_waits: BTreeMap::new(),
            patches: BTreeMap::new(),
            ahead: Ahead::default(),
            divergence: None,
            next_run: None,
            kept,
            published: None,
            queries: BTreeMap::new(),
            random,
            child_ids,
            last_call: LastCall::new("none", None),
        };
        Rc::new(Self { info, shields: Cell::new(0), inner: RefCell::new(inner) })
    }
}

impl Inner {
    fn take_message(&mut self, name: &str) -> Option<Payloads> {
        let input = self.channels.get_mut(name)?.queue.pop_front()?;
        self.unread_bytes -= weight(&input);
        Some(input)
    }

    /// Adds a command, behind the cancellations of all that the code has dropped before.
    fn push(&mut self, command: Command) {
        self.settle_given_up();
        self.commands.push(command);
    }

    fn add_slot(&mut self, seq: Seq, what: String, phase: Phase) {
        self.slots.insert(seq, Slot { what, phase, abandoned: false, stopping: false, waker: None });
    }

    fn abandon(&mut self, seq: Seq) {
        let Some(slot) = self.slots.get_mut(&seq) else { return };
        match slot.phase {
            Phase::Queued => {
                self.commands.retain(|command| command.begins() != Some(seq));
                self.slots.remove(&seq);
            }
            Phase::Issued { .. } => {
                slot.abandoned = true;
                slot.waker = None;
                if !std::mem::replace(&mut slot.stopping, true) {
                    self.given_up.insert(seq);
                }
            }
            Phase::LocalWaiting(_) | Phase::LocalRunning(_) | Phase::Done(_) => {
                self.slots.remove(&seq);
            }
        }
    }
}
