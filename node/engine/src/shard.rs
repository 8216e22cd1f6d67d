//! A shard without its shell: requests in, proposals and answers out.
//!
//! The shard owns the actors of its slots. Nothing waits in here and nothing is shared: the shell hands
//! in what happened with [`Shard::handle`], ends the turn with [`Shard::end_turn`], drains
//! [`Shard::poll`], and comes back at [`Shard::wake_at`]. While a batch of an actor is on its way through
//! the log, requests to that actor wait; when it is committed, all that wait are decided together into
//! the next batch. So a thousand signals to one workflow need a handful of commits.

mod actors;
mod ask;
mod deployment;
mod held_back;
mod outgoing;
mod proposer;
#[cfg(test)]
mod scenarios;
mod schedule;
mod semaphore;
mod standalone;
mod workflow;
mod world;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::{
    actors::Actors,
    held_back::{HeldBack, Owner},
    proposer::Proposer,
    schedule::Inbound,
    workflow::{Takeover, Workflow},
};
pub use self::{
    actors::{ACTOR_WAITING_MAX, WAKES_PER_TURN_MAX},
    proposer::{ENTRY_BYTES_FULL, ENTRY_BYTES_MAX, ENTRY_RECORDS_MAX, REQUEST_RECORDS_BYTES_MAX},
    workflow::{ACTOR_IDLE_KEPT, ACTORS_IDLE_MAX, OWING_PAGE_RUNS},
    world::World,
};
use crate::{
    base::{
        audit::Attempt,
        fairness::Fairness,
        key::{RunKey, WorkflowKey},
        reject::Reject,
        rows,
        time::Time,
    },
    deployment::Placement,
    entity::{Entity, EntityRequest, entry::Entry},
    schedule::ask::{Ask, Asked},
    standalone::{Kind, StandaloneKey, StandaloneRun},
    workflow::{message::Message, reply::Reply},
};

/// A call waits behind so many of the tasks that are offered again, however many queues have room for them.
const RELEASED_PER_TURN_MAX: usize = 16;

/// A caller, as the shell knows it.
pub type Call = u64;

/// What one caller is told, once it may be told.
type Answer = (Call, Result<Reply, Reject>);

#[derive(Debug)]
pub enum Input {
    /// This node leads the shard and has applied everything of earlier terms.
    Lead {
        term: u64,
        seed: u64,
    },
    Follow,
    Request {
        call: Call,
        request: EntityRequest,
    },
    /// A request that the audit log is to have.
    Attempt {
        call: Call,
        request: EntityRequest,
        attempt: Box<Attempt>,
    },
    /// What a workflow answered to [`Output::Ask`].
    Answered {
        ask: u64,
        answer: Asked,
    },
    /// The caller is gone; what it waits for need not be answered.
    Forget {
        call: Call,
        entity: Entity,
    },
    Committed {
        proposal: u64,
    },
    /// The proposal was rejected or its fate is unknown: the shard does not lead until it is told so again.
    Lost {
        proposal: u64,
    },
    ReadReady {
        read: u64,
    },
    ReadFailed {
        read: u64,
    },
    /// An offered task, or a message, did not get through; it is repeated soon.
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
    /// Ask the log for a barrier; answers of this turn wait for it.
    ReadIndex {
        read: u64,
    },
    Reply {
        call: Call,
        reply: Result<Reply, Reject>,
    },
    Offer(Offer),
    /// A message for another workflow. What becomes of it comes back as `Request::Delivered`.
    Send(Box<Message>),
    /// Ask a workflow, wherever it lives; the answer comes back as [`Input::Answered`], and may be lost with
    /// the shard's leadership.
    Ask {
        ask: u64,
        workflow: WorkflowKey,
        request: Ask,
    },
}

/// A task for a queue to hand out.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    pub run: RunKey,
    pub queue: String,
    pub task: OfferedTask,
    pub scheduled_time: Time,
    pub priority: i32,
    pub placement: Placement,
    pub fairness: Fairness,
    /// When a query is too late to wait for a worker to come.
    pub deadline: Option<Time>,
}

/// A queue has no room for a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueFull {
    pub queue: String,
    /// Tells apart what is one queue to its users, such as the versions of its workers.
    pub lane: String,
    pub run: RunKey,
    pub task: OfferedTask,
    pub priority: i32,
    pub queued_at: Time,
}

/// Appended to, never reordered: nodes tell each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OfferedTask {
    /// The stamp tells speculative tasks apart, since the ids of one that was forgotten are used again.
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
    /// An attempt of an activity that runs on its own, which `run` names.
    StandaloneActivity {
        attempt: i32,
        stamp: u32,
    },
    /// A Nexus request that somebody waits for at the queue's home. No run owes it and no shard offers it.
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
            fn request(&mut self, now: Time, call: Call, it: EntityRequest, world: &dyn World, out: &mut Proposer) {
                match it {
                    $(EntityRequest::$kind(key, it) => self.$actors.request(now, call, &key, it, world, out),)*
                }
            }

            fn forget(&mut self, now: Time, call: Call, entity: &Entity, proposer: &mut Proposer) {
                $(if let Entity::$kind(key) = entity { self.$actors.forget(now, call, key, proposer) })*
            }

            fn committed(&mut self, now: Time, entity: &Entity, proposer: &mut Proposer) {
                $(if let Entity::$kind(key) = entity { self.$actors.committed(now, key, proposer) })*
            }

            fn end_turn(&mut self, now: Time, world: &dyn World, proposer: &mut Proposer) {
                $(self.$actors.end_turn(now, world, proposer);)*
            }

            fn is_busy(&self) -> bool {
                $(self.$actors.is_busy())||*
            }

            fn wake_at(&self) -> Option<Time> {
                [$(self.$actors.wake_at()),*].into_iter().flatten().min()
            }

            fn lead(&mut self, slots: &[u16], world: &dyn World) {
                $(self.$actors.lead(slots, world);)*
            }

            fn follow(&mut self) -> Vec<Call> {
                [$(self.$actors.follow()),*].concat()
            }
        }
    };
}

// Each kind of the table in `entity.rs` with its actors. They decide in this order.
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
    held_back: HeldBack,
    /// Tasks that were held back and whose time has come. Each costs a read.
    released: VecDeque<Owner>,
    takeover: Takeover,
    /// Slots whose sleeping runs a new leader has not looked at yet, and the wake-up to go on with.
    unseen: BTreeMap<u16, Time>,
}

impl Shard {
    pub fn new(slots: Vec<u16>) -> Shard {
        Shard { slots, ..Shard::default() }
    }

    pub fn leads(&self) -> bool {
        self.proposer.leads()
    }

    /// How many workflows are in memory.
    pub fn actors(&self) -> usize {
        self.kinds.workflows.len()
    }

    /// How many tasks wait for queues that had no room for them.
    pub fn held_back(&self) -> usize {
        self.held_back.len() + self.released.len()
    }

    /// How many schedules are in memory.
    pub fn schedules(&self) -> usize {
        self.kinds.schedules.len()
    }

    /// How many ids of what runs standalone are in memory.
    pub fn standalones(&self) -> usize {
        self.kinds.standalones.len()
    }

    /// How many semaphores are in memory.
    pub fn semaphores(&self) -> usize {
        self.kinds.semaphores.len()
    }

    /// Whether a worker holds a workflow task of the current run.
    pub fn holds_task(&self, workflow: &WorkflowKey) -> bool {
        self.kinds.workflows.get(workflow).is_some_and(Workflow::holds_task)
    }

    /// Whether anything is under way that the tables do not tell of.
    pub fn is_busy(&self) -> bool {
        !self.takeover.is_done() || self.kinds.is_busy()
    }

    /// Whether this new leader is still scanning its slots for pending work.
    pub fn is_taking_over(&self) -> bool {
        !self.takeover.is_done() || !self.unseen.is_empty()
    }

    /// Takes in one thing that happened.
    pub fn handle(&mut self, now: Time, input: Input, world: &dyn World) {
        let proposer = &mut self.proposer;
        match input {
            Input::Lead { term, seed } => self.lead(now, term, seed, world),
            Input::Follow => self.follow(),
            Input::Request { call, request } => self.kinds.request(now, call, request, world, proposer),
            Input::Attempt { call, request, attempt } => {
                proposer.expect(call, *attempt);
                self.kinds.request(now, call, request, world, proposer);
            }
            Input::Forget { entity: Entity::Semaphore(_), .. } => {}
            Input::Forget { call, entity } => self.kinds.forget(now, call, &entity, proposer),
            Input::Answered { ask, answer } => {
                if let Some((key, question)) = proposer.answered(ask) {
                    self.kinds.schedules.tell(now, &key, Inbound::Answer(question, answer), proposer);
                }
            }
            Input::Committed { proposal } => {
                for entity in proposer.committed(proposal) {
                    self.kinds.committed(now, &entity, proposer);
                }
            }
            Input::Lost { proposal } => {
                if proposer.is_under_way(proposal) {
                    self.follow();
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
                self.held_back.moved(now);
                self.kinds.workflows.forget_offers(now, &slots, proposer);
                self.kinds.standalones.forget_offers(now, &slots, proposer);
                self.kinds.semaphores.forget_offers(now, &slots, proposer);
            }
        }
    }

    fn hold(&mut self, now: Time, rejection: QueueFull) {
        if !self.leads() {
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
        self.held_back.add(now, rejection);
    }

    /// Offers again what queues had no room for.
    fn release(&mut self, now: Time, world: &dyn World) {
        let workflows = &self.kinds.workflows;
        self.held_back.forget_settled(|owner| match owner {
            // What only the leader knows of, such as a query, is in memory.
            Owner::Workflow(run) => {
                world.row(&rows::run_row(rows::Kind::Owed, run)).is_some()
                    || workflows.get(&run.workflow).is_some()
            }
            Owner::Activity(run) => {
                let run = StandaloneRun { kind: Kind::Activity, run: run.clone() };
                world.standalone(&run).is_some_and(|activity| activity.is_running())
            }
        });
        let proposer = &mut self.proposer;
        if self.released.is_empty() {
            self.released = self.held_back.due(now).into();
        }
        for owner in self.released.drain(..self.released.len().min(RELEASED_PER_TURN_MAX)) {
            match owner {
                Owner::Workflow(run) => {
                    self.kinds.workflows.release_run(now, &run, world, proposer);
                }
                Owner::Activity(run) => {
                    let activity = StandaloneKey { kind: Kind::Activity, named: run.workflow };
                    self.kinds.standalones.release(now, &activity, &run.run_id, world, proposer);
                }
            }
        }
    }

    /// Decides what waits, and proposes it as one batch.
    pub fn end_turn(&mut self, now: Time, world: &dyn World) {
        if !self.leads() {
            return;
        }
        self.release(now, world);
        let proposer = &mut self.proposer;
        self.kinds.workflows.take_over_page(now, &mut self.takeover, &mut self.held_back, world, proposer);
        self.kinds.workflows.wake_set_back(now, &mut self.unseen, world, proposer);
        self.kinds.end_turn(now, world, proposer);
        proposer.end_turn();
    }

    pub fn poll(&mut self) -> Option<Output> {
        self.proposer.next_output()
    }

    /// When the shard wants to be called again, if nothing happens before.
    pub fn wake_at(&self) -> Option<Time> {
        if !self.leads() {
            return None;
        }
        if self.is_taking_over() || !self.released.is_empty() {
            return Some(Time(0));
        }
        self.kinds.wake_at().into_iter().chain(self.held_back.wake_at()).min()
    }

    fn lead(&mut self, now: Time, term: u64, seed: u64, world: &dyn World) {
        self.follow();
        self.proposer.lead(term, seed);
        self.kinds.lead(&self.slots, world);
        self.unseen = self.kinds.workflows.sleeping_slots().map(|slot| (slot, now)).collect();
        self.takeover = Takeover::of(&self.slots);
    }

    /// Whatever only the leader knew is gone; callers are told to ask the new one.
    fn follow(&mut self) {
        self.proposer.follow(self.kinds.follow());
        self.held_back = HeldBack::default();
        self.takeover = Default::default();
        self.released.clear();
        self.unseen.clear();
    }
}
