//! The leader side of a shard, as a sans-IO state machine: requests in, log proposals and replies out.
//!
//! The shard owns one actor for each active entity in its slots. It never blocks and shares nothing. In each *tick* the
//! driver feeds inputs to [`Shard::handle`], calls [`Shard::end_tick`] and drains [`Shard::poll`]; it wakes up again at
//! [`Shard::wake_at`].
//!
//! Each actor has at most one batch in flight in the log. Requests that arrive meanwhile wait, and are decided together
//! into the next batch (group commit), so a thousand signals to one workflow need only a few commits. A reply that
//! depends on a change is sent after the commit. A read-only reply is sent after a read index has confirmed leadership,
//! which makes it linearizable. Apart from the log and the tables, all state is soft and is dropped with leadership.

mod actors;
mod deferred;
mod deployment;
mod outgoing;
mod pending_scan;
mod proposer;
mod reader;
#[cfg(test)]
mod scenarios;
mod schedule;
mod semaphore;
mod standalone;
mod workflow;
mod workflow_call;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::{
    actors::Actors,
    deferred::{DeferredTasks, TaskSource},
    proposer::Proposer,
    schedule::Inbound,
    workflow::{Takeover, Workflow},
};
pub use self::{
    actors::{ACTOR_WAITING_MAX, WAKES_PER_TICK_MAX},
    proposer::{ENTRY_BYTES_FULL, ENTRY_BYTES_MAX, ENTRY_RECORDS_MAX, REQUEST_RECORDS_BYTES_MAX},
    reader::StateReader,
    workflow::{
        ACTOR_IDLE_KEPT, ACTORS_IDLE_MAX, TAKEOVER_PAGE_RUNS,
        prefetch::{needs_history, prefetch},
    },
};
use crate::{
    base::{
        audit::AuditedCall,
        fairness::Fairness,
        key::{RunKey, WorkflowKey},
        reject::Reject,
        rows,
        time::Time,
    },
    deployment::Placement,
    entity::{Entity, EntityRequest, entry::Entry},
    schedule::outbound::{OutboundReply, OutboundRequest},
    standalone::{Kind, StandaloneKey, StandaloneRun},
    workflow::{message::Message, reply::Reply},
};

/// Maximum deferred tasks that are offered again per tick, over all queues. This bounds the delay for client calls.
const RELEASED_PER_TICK_MAX: usize = 16;

/// The id of a call, assigned by the driver.
pub type Call = u64;

/// A reply together with its call.
type CallReply = (Call, Result<Reply, Reject>);

#[derive(Debug)]
pub enum Input {
    /// This node is the shard's leader and has applied all entries of earlier terms.
    BecomeLeader {
        term: u64,
        seed: u64,
    },
    StepDown,
    Request {
        call: Call,
        request: EntityRequest,
    },
    /// A request that is recorded in the audit log.
    AuditedRequest {
        call: Call,
        request: EntityRequest,
        audited: Box<AuditedCall>,
    },
    /// A workflow's reply to [`Output::CallWorkflow`].
    WorkflowReplied {
        id: u64,
        reply: OutboundReply,
    },
    /// The caller has disconnected and needs no reply.
    CancelCall {
        call: Call,
        entity: Entity,
    },
    Committed {
        proposal: u64,
    },
    /// The proposal was rejected or its outcome is unknown. The shard steps down until the next
    /// [`Input::BecomeLeader`].
    Lost {
        proposal: u64,
    },
    ReadReady {
        read: u64,
    },
    ReadFailed {
        read: u64,
    },
    /// An offer or a message could not be delivered. It is retried soon.
    OfferRejected {
        run: RunKey,
    },
    QueueFull(QueueFull),
    /// The queues of these slots may have moved to another node: their pending tasks are offered again.
    QueuesMoved {
        slots: Arc<BTreeSet<u16>>,
    },
}

impl Input {
    pub fn request(call: Call, request: impl Into<EntityRequest>) -> Input {
        Input::Request { call, request: request.into() }
    }
}

#[derive(Debug)]
pub enum Output {
    Propose {
        proposal: u64,
        term: u64,
        entry: Entry,
        kinds: Vec<&'static str>,
    },
    /// Request a read index from Raft. The read-only replies of this tick wait for it.
    ReadIndex {
        read: u64,
    },
    Reply {
        call: Call,
        reply: Result<Reply, Reject>,
    },
    Offer(Offer),
    /// A message for another entity. Its outcome comes back as `Request::Delivered`.
    Send(Box<Message>),
    /// A schedule's request to a workflow in any shard. The reply comes back as [`Input::WorkflowReplied`], unless
    /// leadership changes first.
    CallWorkflow {
        id: u64,
        workflow: WorkflowKey,
        request: OutboundRequest,
    },
}

/// A pending task, offered to its queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    pub run: RunKey,
    pub queue: String,
    pub task: OfferedTask,
    pub scheduled_time: Time,
    pub priority: i32,
    pub placement: Placement,
    pub fairness: Fairness,
    /// For a query, the time after which it no longer waits for absent workers.
    pub deadline: Option<Time>,
}

/// A queue rejected a task because its backlog is full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueFull {
    pub queue: String,
    /// Distinguishes the queues under one name: the task kind and the worker version.
    pub versioned_queue: String,
    pub run: RunKey,
    pub task: OfferedTask,
    pub priority: i32,
    pub queued_at: Time,
}

/// Identifies a task within its run. Sent between nodes: append variants, never reorder them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OfferedTask {
    /// `stamp` distinguishes speculative tasks, since the event ids of a discarded one are reused.
    Workflow {
        scheduled_event_id: i64,
        attempt: i32,
        sticky: bool,
        stamp: u32,
    },
    Activity {
        scheduled_event_id: i64,
        attempt: i32,
        stamp: u32,
    },
    Query {
        id: u64,
        sticky: bool,
    },
    /// An attempt of a standalone activity, which `run` identifies.
    StandaloneActivity {
        attempt: i32,
        stamp: u32,
    },
    /// A Nexus request whose caller waits at the queue's owner. It belongs to no run, and no shard offers it.
    Nexus {
        id: u64,
    },
}

macro_rules! kinds {
    ($($kind:ident: $actors:ident, $actor:ty;)*) => {
        /// The actors of all kinds.
        #[derive(Debug, Default)]
        struct Kinds { $($actors: Actors<$actor>,)* }

        impl Kinds {
            fn request(&mut self, at: Time, call: Call, it: EntityRequest, rows: &dyn StateReader, out: &mut Proposer) {
                match it {
                    $(EntityRequest::$kind(key, it) => self.$actors.request(at, call, &key, it, rows, out),)*
                }
            }

            fn cancel_call(&mut self, now: Time, call: Call, entity: &Entity, proposer: &mut Proposer) {
                $(if let Entity::$kind(key) = entity { self.$actors.cancel_call(now, call, key, proposer) })*
            }

            fn committed(&mut self, now: Time, entity: &Entity, proposer: &mut Proposer) {
                $(if let Entity::$kind(key) = entity { self.$actors.committed(now, key, proposer) })*
            }

            fn end_tick(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
                $(self.$actors.end_tick(now, reader, proposer);)*
            }

            fn is_busy(&self) -> bool {
                $(self.$actors.is_busy())||*
            }

            fn wake_at(&self) -> Option<Time> {
                [$(self.$actors.wake_at()),*].into_iter().flatten().min()
            }

            fn become_leader(&mut self, slots: &[u16], reader: &dyn StateReader) {
                $(self.$actors.become_leader(slots, reader);)*
            }

            fn step_down(&mut self) -> Vec<Call> {
                [$(self.$actors.step_down()),*].concat()
            }
        }
    };
}

// The actors for each kind in `entity.rs`. Kinds are decided in this order.
kinds! {
    Workflow: workflows, workflow::Workflow;
    Schedule: schedules, schedule::Schedule;
    Deployment: deployments, deployment::Deployment;
    Standalone: standalones, standalone::Standalone;
    Semaphore: semaphores, semaphore::Semaphore;
}

#[derive(Debug, Default)]
pub struct Shard {
    slots: Vec<u16>,
    kinds: Kinds,
    proposer: Proposer,
    deferred: DeferredTasks,
    /// Deferred tasks that are due to be offered again. Each costs a read.
    released: VecDeque<TaskSource>,
    takeover: Takeover,
    /// Slots that a new leader has yet to check for a backward clock jump, each with the wake-up time to resume from.
    unseen: BTreeMap<u16, Time>,
}

impl Shard {
    pub fn new(slots: Vec<u16>) -> Shard {
        Shard { slots, ..Shard::default() }
    }

    /// Limits the deferred tasks that are kept in memory. The others are read from their rows when their turn comes.
    pub fn with_deferred_limit(self, tasks_max: usize) -> Shard {
        Shard { deferred: DeferredTasks::new(Some(tasks_max)), ..self }
    }

    pub fn is_leader(&self) -> bool {
        self.proposer.is_leader()
    }

    /// The number of workflows in memory.
    pub fn actors(&self) -> usize {
        self.kinds.workflows.len()
    }

    /// The number of workflows of which only the offers are in memory.
    pub fn parked(&self) -> usize {
        self.kinds.workflows.parked()
    }

    /// The number of tasks in memory that are deferred because their queues were full.
    pub fn deferred(&self) -> usize {
        self.deferred.len() + self.released.len()
    }

    /// The number of schedules in memory.
    pub fn schedules(&self) -> usize {
        self.kinds.schedules.len()
    }

    /// The number of standalone execution ids in memory.
    pub fn standalones(&self) -> usize {
        self.kinds.standalones.len()
    }

    /// The number of semaphores in memory.
    pub fn semaphores(&self) -> usize {
        self.kinds.semaphores.len()
    }

    /// Whether a worker holds a workflow task of the current run.
    pub fn holds_task(&self, workflow: &WorkflowKey) -> bool {
        self.kinds.workflows.get(workflow).is_some_and(Workflow::holds_task)
    }

    /// Whether any work is in flight that the tables do not show.
    pub fn is_busy(&self) -> bool {
        !self.takeover.is_done() || self.kinds.is_busy()
    }

    /// Whether this new leader is still scanning its slots for pending work.
    pub fn is_taking_over(&self) -> bool {
        !self.takeover.is_done() || !self.unseen.is_empty()
    }

    /// Handles one input.
    pub fn handle(&mut self, now: Time, input: Input, reader: &dyn StateReader) {
        let proposer = &mut self.proposer;
        match input {
            Input::BecomeLeader { term, seed } => self.become_leader(now, term, seed, reader),
            Input::StepDown => self.step_down(),
            Input::Request { call, request } => self.kinds.request(now, call, request, reader, proposer),
            Input::AuditedRequest { call, request, audited } => {
                proposer.audit(call, *audited);
                self.kinds.request(now, call, request, reader, proposer);
            }
            Input::CancelCall { entity: Entity::Semaphore(_), .. } => {}
            Input::CancelCall { call, entity } => self.kinds.cancel_call(now, call, &entity, proposer),
            Input::WorkflowReplied { id, reply } => {
                if let Some((key, workflow_call)) = proposer.call_completed(id) {
                    self.kinds.schedules.deliver(now, &key, Inbound::Reply(workflow_call, reply), proposer);
                }
            }
            Input::Committed { proposal } => {
                for entity in proposer.committed(proposal) {
                    self.kinds.committed(now, &entity, proposer);
                }
            }
            Input::Lost { proposal } => {
                if proposer.is_in_flight(proposal) {
                    self.step_down();
                }
            }
            Input::ReadReady { read } => proposer.read_ended(read, true),
            Input::ReadFailed { read } => proposer.read_ended(read, false),
            Input::OfferRejected { run } => {
                self.kinds.workflows.rejected(now, &run.workflow, &run.run_id, proposer);
                let activity = StandaloneKey { kind: Kind::Activity, named: run.workflow };
                self.kinds.standalones.rejected(now, &activity, &run.run_id, proposer);
            }
            Input::QueueFull(rejection) => self.hold(now, rejection),
            Input::QueuesMoved { slots } => {
                self.deferred.moved(now);
                self.kinds.workflows.repeat_offers(now, &slots, proposer);
                self.kinds.standalones.repeat_offers(now, &slots, proposer);
                self.kinds.semaphores.repeat_offers(now, &slots, proposer);
            }
        }
    }

    fn hold(&mut self, now: Time, rejection: QueueFull) {
        if !self.is_leader() {
            return;
        }
        let (RunKey { workflow, run_id }, task) = (&rejection.run, &rejection.task);
        let proposer = &mut self.proposer;
        if let OfferedTask::StandaloneActivity { .. } = task {
            let activity = StandaloneKey { kind: Kind::Activity, named: workflow.clone() };
            self.kinds.standalones.hold(now, &activity, run_id, task, proposer);
        } else {
            self.kinds.workflows.hold(now, workflow, run_id, task, proposer);
        }
        self.deferred.add(now, rejection);
    }

    /// Offers deferred tasks again when they are due.
    fn release(&mut self, now: Time, reader: &dyn StateReader) {
        let workflows = &self.kinds.workflows;
        self.deferred.remove_stale(|source| match source {
            // Leader-only tasks, such as queries, have no row but keep their workflow in memory.
            TaskSource::Workflow(run) => {
                reader.row(&rows::run_row(rows::Kind::PendingTasks, run)).is_some()
                    || workflows.get(&run.workflow).is_some()
            }
            TaskSource::Activity(run) => {
                let run = StandaloneRun { kind: Kind::Activity, run: run.clone() };
                reader.standalone(&run).is_some_and(|activity| activity.is_running())
            }
        });
        let proposer = &mut self.proposer;
        if self.released.is_empty() {
            self.released = self.deferred.due(now).into();
        }
        let is_in_memory = |run: &RunKey| workflows.knows(&run.workflow);
        self.deferred.refill(now, &self.slots, reader, is_in_memory);
        self.deferred.spill(reader, is_in_memory);
        for source in self.released.drain(..self.released.len().min(RELEASED_PER_TICK_MAX)) {
            match source {
                TaskSource::Workflow(run) => {
                    self.kinds.workflows.release_run(now, &run, reader, proposer);
                }
                TaskSource::Activity(run) => {
                    let activity = StandaloneKey { kind: Kind::Activity, named: run.workflow };
                    self.kinds.standalones.release(now, &activity, &run.run_id, reader, proposer);
                }
            }
        }
    }

    /// Decides the waiting requests and due timers, and proposes the resulting changes.
    pub fn end_tick(&mut self, now: Time, reader: &dyn StateReader) {
        if !self.is_leader() {
            return;
        }
        self.release(now, reader);
        let proposer = &mut self.proposer;
        self.kinds.workflows.take_over_page(now, &mut self.takeover, &mut self.deferred, reader, proposer);
        self.kinds.workflows.wake_after_clock_jump(now, &mut self.unseen, reader, proposer);
        self.kinds.end_tick(now, reader, proposer);
        proposer.end_tick();
    }

    pub fn poll(&mut self) -> Option<Output> {
        self.proposer.next_output()
    }

    /// The next time at which [`Shard::end_tick`] has work to do, if no input arrives before.
    pub fn wake_at(&self) -> Option<Time> {
        if !self.is_leader() {
            return None;
        }
        if self.is_taking_over() || !self.released.is_empty() {
            return Some(Time(0));
        }
        self.kinds.wake_at().into_iter().chain(self.deferred.wake_at()).min()
    }

    fn become_leader(&mut self, now: Time, term: u64, seed: u64, reader: &dyn StateReader) {
        self.step_down();
        self.proposer.become_leader(term, seed);
        self.kinds.become_leader(&self.slots, reader);
        self.unseen = self.kinds.workflows.sleeping_slots().map(|slot| (slot, now)).collect();
        self.takeover = Takeover::of(&self.slots);
    }

    /// Drops all leader-only state. Waiting callers get a retryable error.
    fn step_down(&mut self) {
        self.proposer.step_down(self.kinds.step_down());
        self.deferred = DeferredTasks::new(self.deferred.tasks_max());
        self.takeover = Default::default();
        self.released.clear();
        self.unseen.clear();
    }
}
