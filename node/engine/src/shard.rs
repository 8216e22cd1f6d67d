//! The leader side of a shard, as a sans-IO state machine: requests in, log proposals and replies
//! out.
//!
//! The shard owns one actor for each active entity in its slots. It never blocks and shares
//! nothing. In each *tick* the driver feeds inputs to [`Shard::handle`], calls [`Shard::end_tick`]
//! and drains [`Shard::poll`]; it wakes up again at [`Shard::wake_at`].
//!
//! Each actor has at most one batch in flight in the log. Requests that arrive meanwhile wait, and
//! are decided together into the next batch (group commit), so a thousand signals to one workflow
//! need only a few commits. A reply that depends on a change is sent after the commit. A read-only
//! reply is sent after a read index has confirmed leadership, which makes it linearizable. Apart
//! from the log and the tables, all state is soft and is dropped with leadership. Before a planned
//! change, the leader commits the starts of its tasks ([`Input::HandOver`]).

mod actors;
mod backlogs;
mod deployment;
mod outgoing;
mod pending_scan;
mod pins;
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
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_state::{
    base::{audit::AuditedCall, reject::Reject},
    entity::entry::Entry,
    task::{Notice, Offer, OfferedTask},
};
use everlog_types::{
    id::{NamespaceId, SlotId},
    key::{RunKey, WorkflowKey},
    time::Time,
};

use self::{
    actors::{Actor, Actors},
    backlogs::{Backlogs, OFFERED_BYTES_DEFAULT, Source},
    pending_scan::{PendingRun, PendingScan},
    proposer::Proposer,
    schedule::Inbound,
    workflow::Workflow,
};
use crate::{
    entity::{Entity, EntityRequest},
    lease::LeaseChange,
    schedule::outbound::{OutboundReply, OutboundRequest},
    standalone::{Kind, StandaloneKey},
    workflow::{message::Message, reply::Reply},
};

pub use self::{
    actors::{ACTOR_WAITING_MAX, WAKES_PER_TICK_MAX},
    proposer::{ENTRY_BYTES_FULL, ENTRY_BYTES_MAX, ENTRY_RECORDS_MAX, REQUEST_RECORDS_BYTES_MAX},
    reader::StateReader,
    workflow::{
        ACTOR_IDLE_KEPT, TAKEOVER_PAGE_RUNS,
        drafter::{STEP_BYTES, draft_step},
        prefetch::{needs_history, prefetch, prefetched_bytes},
    },
};

/// The number of slots with wake-up rows that a new leader scans in one tick.
const TAKEOVER_PAGE_SLOTS: usize = 4;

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
    /// Prepares a planned leader change. Until it steps down, the shard rejects requests and fires
    /// no timers. It decides the requests that wait, and then commits the starts of its tasks.
    HandOver,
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
    /// The queues of these slots may have moved to another node: their pending tasks are offered
    /// again.
    QueuesMoved {
        slots: Arc<BTreeSet<SlotId>>,
    },
    /// Replaces the ids of the namespaces whose entities make no progress: soft-deleted or in
    /// standby.
    Suspend {
        namespaces: Arc<BTreeSet<NamespaceId>>,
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
    /// A notice for the queue of this task.
    Notify(Offer, Notice),
    /// A change for the node's [`Holders`](crate::lease::Holders).
    Lease(LeaseChange),
    /// A message for another entity. Its outcome comes back as `Request::Delivered`.
    Send(Box<Message>),
    /// A schedule's request to a workflow in any shard. The reply comes back as
    /// [`Input::WorkflowReplied`], unless leadership changes first.
    CallWorkflow {
        id: u64,
        workflow: WorkflowKey,
        request: OutboundRequest,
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

            fn decide(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
                $(self.$actors.decide(now, reader, proposer);)*
            }

            fn is_ready(&self) -> bool {
                $(self.$actors.is_ready())||*
            }

            fn deciding(&self) -> Option<Entity> {
                [$(self.$actors.deciding.clone().map(Entity::$kind)),*].into_iter().flatten().next()
            }

            fn is_busy(&self) -> bool {
                $(self.$actors.is_busy())||*
            }

            fn wake_at(&self) -> Option<Time> {
                [$(self.$actors.wake_at()),*].into_iter().flatten().min()
            }

            /// Returns whether the slot has a wake-up row of any kind.
            fn find_first_wakes(&mut self, slot: SlotId, reader: &dyn StateReader) -> bool {
                [$(self.$actors.find_first_wake(slot, reader)),*].contains(&true)
            }

            /// Returns whether a namespace has resumed.
            fn suspend(&mut self, now: Time, namespaces: &Arc<BTreeSet<NamespaceId>>, proposer: &mut Proposer) -> bool {
                [$(self.$actors.suspend(now, namespaces.clone(), proposer)),*].contains(&true)
            }

            fn step_down(&mut self) -> Vec<Call> {
                [$(self.$actors.step_down()),*].concat()
            }

            /// Checks the actors, and returns the entities that have a batch in flight.
            #[cfg(any(test, feature = "testing"))]
            fn check_invariants(&self, proposer: &Proposer) -> Vec<Entity> {
                $(self.$actors.check_invariants();)*

                let pinned_bytes: usize = [$(self.$actors.pinned_bytes()),*].into_iter().sum();
                assert_eq!(proposer.pins.total(), pinned_bytes, "the pinned bytes are those of the actors");

                let mut in_flight = Vec::new();
                $(in_flight.extend(self.$actors.in_flight().cloned().map(Entity::$kind));)*
                in_flight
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

impl Kinds {
    /// Whether the row of a task agrees with what its actor has reported.
    fn is_waiting(&self, offer: &Offer) -> bool {
        if offer.task.is_standalone() {
            let key = StandaloneKey { kind: Kind::Activity, named: offer.run.workflow.clone() };
            return self.standalones.get(&key).is_none_or(|actor| actor.is_waiting(offer));
        }
        self.workflows.get(&offer.run.workflow).is_none_or(|actor| actor.is_waiting(offer))
    }
}

/// The memory of a shard that grows with the load, or its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardMemory {
    /// The stored tasks that are offered, with their copies in the queues.
    pub offered_bytes: usize,
    /// The states of idle workflows.
    pub cached_bytes: usize,
}

#[derive(Debug)]
pub struct Shard {
    slots: Vec<SlotId>,
    kinds: Kinds,
    proposer: Proposer,
    backlogs: Backlogs,
    /// A new leader's scan for the runs that it must load.
    takeover: PendingScan,
    /// Slots whose first wake-up rows a new leader has yet to find, the next one last.
    unscanned: Vec<SlotId>,
    /// Slots that a new leader has yet to check for a backward clock jump, each with the wake-up
    /// time to resume from.
    unseen: BTreeMap<SlotId, Time>,
}

impl Shard {
    pub fn new(slots: Vec<SlotId>) -> Shard {
        Shard::with_memory(
            slots,
            ShardMemory {
                offered_bytes: OFFERED_BYTES_DEFAULT,
                cached_bytes: Workflow::IDLE_BYTES_MAX,
            },
        )
    }

    pub fn with_memory(slots: Vec<SlotId>, limits: ShardMemory) -> Shard {
        let mut kinds = Kinds::default();
        kinds.workflows.idle_bytes_max = limits.cached_bytes;

        Shard {
            backlogs: Backlogs::new(&slots, limits.offered_bytes),
            slots,
            kinds,
            proposer: Proposer::default(),
            takeover: PendingScan::default(),
            unscanned: Vec::new(),
            unseen: BTreeMap::new(),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.proposer.is_leader()
    }

    pub fn is_handing_over(&self) -> bool {
        self.proposer.is_handing_over
    }

    /// Whether a leader change could repeat a task or leave the outcome of a call open. That holds
    /// for a leader until it has finished a hand-over.
    pub fn has_soft_state(&self) -> bool {
        self.is_leader()
            && (!self.is_handing_over() || self.proposer.is_waiting() || self.kinds.is_ready())
    }

    /// The number of workflows in memory.
    pub fn actors(&self) -> usize {
        self.kinds.workflows.len()
    }

    /// The memory in use.
    pub fn memory(&self) -> ShardMemory {
        ShardMemory {
            offered_bytes: self.backlogs.bytes(),
            cached_bytes: self.kinds.workflows.idle_bytes(),
        }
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

    /// The type of a workflow's current run, if that is in memory.
    pub fn workflow_type(&self, workflow: &WorkflowKey) -> Option<&str> {
        self.kinds.workflows.get(workflow)?.workflow_type()
    }

    /// Whether a worker holds a workflow task of the current run.
    pub fn holds_task(&self, workflow: &WorkflowKey) -> bool {
        self.kinds.workflows.get(workflow).is_some_and(Workflow::holds_task)
    }

    /// Whether any work is in flight that the tables do not show.
    pub fn is_busy(&self) -> bool {
        !self.takeover.is_done() || !self.unscanned.is_empty() || self.kinds.is_busy()
    }

    /// Whether this new leader is still scanning its slots for pending work.
    pub fn is_taking_over(&self) -> bool {
        !self.takeover.is_done() || !self.unscanned.is_empty() || !self.unseen.is_empty()
    }

    /// Handles one input.
    pub fn handle(&mut self, now: Time, input: Input, reader: &dyn StateReader) {
        let proposer = &mut self.proposer;
        match input {
            Input::BecomeLeader { term, seed } => self.become_leader(term, seed),
            Input::StepDown => self.step_down(),
            Input::HandOver if !proposer.is_leader() || proposer.is_handing_over => {}
            Input::HandOver => {
                proposer.is_handing_over = true;
                self.kinds.workflows.flush(now, proposer);
                self.kinds.standalones.flush(now, proposer);
            }
            Input::Request { call, request } => {
                self.kinds.request(now, call, request, reader, proposer)
            }
            Input::AuditedRequest { call, request, audited } => {
                proposer.audit(call, *audited);
                self.kinds.request(now, call, request, reader, proposer);
            }
            Input::CancelCall { entity: Entity::Semaphore(_), .. } => {}
            Input::CancelCall { call, entity } => {
                self.kinds.cancel_call(now, call, &entity, proposer)
            }
            Input::WorkflowReplied { id, reply } => {
                if let Some((key, workflow_call)) = proposer.call_completed(id) {
                    self.kinds.schedules.deliver(
                        now,
                        &key,
                        Inbound::Reply(workflow_call, reply),
                        proposer,
                    );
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
            // A follower has no tick in which it would drop them.
            Input::OfferRejected { .. } if !proposer.is_leader() => {}
            Input::OfferRejected { run } => {
                self.backlogs.rejected(now, run.clone());
                self.kinds.workflows.rejected(now, &run.workflow, &run.run_id, proposer);
                let activity = StandaloneKey { kind: Kind::Activity, named: run.workflow };
                self.kinds.standalones.rejected(now, &activity, &run.run_id, proposer);
            }
            Input::Suspend { namespaces } => {
                if self.kinds.suspend(now, &namespaces, proposer) && self.is_leader() {
                    self.resume(now, reader);
                }
            }
            Input::QueuesMoved { slots } => {
                self.backlogs.queues_moved(now, &slots);
                self.kinds.workflows.repeat_offers(now, &slots, proposer);
                self.kinds.standalones.repeat_offers(now, &slots, proposer);
                self.kinds.semaphores.repeat_offers(now, &slots, proposer);
            }
        }
    }

    /// Decides the waiting requests and due timers, and proposes the resulting changes.
    pub fn end_tick(&mut self, now: Time, reader: &dyn StateReader) {
        if !self.is_leader() {
            return;
        }
        if self.is_handing_over() {
            self.kinds.decide(now, reader, &mut self.proposer);
            return self.proposer.end_tick();
        }

        self.find_timers(now, reader);
        let proposer = &mut self.proposer;
        for pending in self.takeover.next_page(TAKEOVER_PAGE_RUNS, reader) {
            let Kinds { workflows, standalones, .. } = &mut self.kinds;
            match pending {
                PendingRun::Workflow(run) => {
                    workflows.take_over(now, &run.workflow, &run.run_id, reader, proposer)
                }
                PendingRun::Standalone(run) => {
                    standalones.take_over(now, &run.key(), &run.run.run_id, reader, proposer)
                }
            }
        }
        self.kinds.workflows.wake_after_clock_jump(now, &mut self.unseen, reader, proposer);

        self.kinds.end_tick(now, reader, proposer);

        let is_waiting = |offer: &Offer| self.kinds.is_waiting(offer);
        self.backlogs.end_tick(now, &Source { reader, is_waiting: &is_waiting }, proposer);

        proposer.end_tick();
    }

    /// After a panic in [`Shard::end_tick`]: if an entity was deciding, steps down and returns that
    /// entity.
    ///
    /// Nothing of its batch is proposed. Calls that were in the batch get no reply, so the driver
    /// must fail them. After any other panic the shard is unusable.
    pub fn abandon_decision(&mut self) -> Option<Entity> {
        let entity = self.kinds.deciding()?;
        self.step_down();
        Some(entity)
    }

    pub fn poll(&mut self) -> Option<Output> {
        self.proposer.next_output()
    }

    /// The next time at which [`Shard::end_tick`] has work to do, if no input arrives before.
    pub fn wake_at(&self) -> Option<Time> {
        if !self.is_leader() {
            return None;
        }
        if self.is_handing_over() {
            return self.kinds.is_ready().then_some(Time(0));
        }
        if self.is_taking_over() || self.proposer.has_task_changes() {
            return Some(Time(0));
        }
        self.kinds.wake_at().into_iter().chain(self.backlogs.wake_at()).min()
    }

    /// Panics if a counter or an index disagrees with what it describes. Visits all that is in
    /// memory.
    #[cfg(any(test, feature = "testing"))]
    pub fn check_invariants(&self) {
        let in_flight = self.kinds.check_invariants(&self.proposer);
        self.proposer.check_invariants(&in_flight);
        self.backlogs.check_invariants();
        assert!(self.is_leader() || !self.is_busy(), "a follower has no work");
    }

    fn become_leader(&mut self, term: u64, seed: u64) {
        self.step_down();
        self.proposer.become_leader(term, seed);
        self.find_pending_work();
    }

    /// Finds the work that was skipped while a namespace was suspended, and refills its queues,
    /// which were closed.
    fn resume(&mut self, now: Time, reader: &dyn StateReader) {
        self.find_pending_work();
        self.handle(now, Input::QueuesMoved { slots: Arc::new(SlotId::all().collect()) }, reader);
    }

    /// Starts the scans for timers and undelivered messages.
    fn find_pending_work(&mut self) {
        self.unscanned = self.slots.iter().rev().copied().collect();
        self.takeover = PendingScan::of(&self.slots);
    }

    /// Finds the first timers of the next few slots. Each takes a read of every SSTable, and skips
    /// the tombstones of fired timers, so requests must not wait for all of them.
    fn find_timers(&mut self, now: Time, reader: &dyn StateReader) {
        let mut budget = TAKEOVER_PAGE_SLOTS;
        while budget > 0
            && let Some(slot) = self.unscanned.pop()
        {
            if !self.kinds.find_first_wakes(slot, reader) {
                continue;
            }

            budget -= 1;
            if workflow::has_wakes_ahead_of(now, slot, reader) {
                self.unseen.insert(slot, now);
            }
        }
    }

    /// Drops all leader-only state. Waiting callers get a retryable error.
    fn step_down(&mut self) {
        self.proposer.step_down(self.kinds.step_down());
        self.backlogs.clear();
        self.takeover = Default::default();
        self.unscanned.clear();
        self.unseen.clear();
    }
}
