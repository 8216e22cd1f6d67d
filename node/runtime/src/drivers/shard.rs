//! The driver of a shard: one task that owns the sans-IO [`Shard`] and performs its I/O.
//!
//! The loop drains the mailbox, feeds everything to the shard, and proposes the resulting changes
//! as one Raft entry (group commit). Commits, read barriers, leadership changes and timers are
//! inputs of the same loop, so the shard is never accessed concurrently and never waits.

mod prefetcher;
mod wakes;
mod world;

use std::{
    collections::BTreeMap,
    panic::resume_unwind,
    sync::Arc,
    time::{Duration, SystemTime},
};

use everlog_admission::Seats;
use everlog_common::{
    metrics::Metrics,
    random,
    time_slice::TimeSlice,
    traces::{Commit, ShardSpan},
};
use everlog_engine::{
    entity::{
        Entity,
        quarantine::{QuarantineCommand, catch_panic},
    },
    lease::Holders,
    schedule::outbound::OutboundReply,
    shard::{Call, Input, Output, Shard, ShardMemory},
    workflow::reply::Reply,
};
use everlog_raft::groups::{Group, Leadership, ProposeError};
use everlog_raft_store::{Payload, blocking};
use everlog_state::{
    base::{audit::Envelope, reject::Reject},
    entity::entry::Entry,
};
use everlog_types::{id::ShardId, time::Time};
use futures::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream::{FuturesOrdered, FuturesUnordered},
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use self::wakes::{Turn, Wakes};
use super::metrics::ends_activity;
use super::{
    context::NodeContext,
    load::Requested,
    mailbox::{Inbox, Message, ShardHandle},
    matching::Matching,
    messenger::Messenger,
    schedule_calls,
};
use everlog_engine::shard::StateReader as _;
use everlog_state::{entity::entry::Part, workflow::execution::Execution};

pub use prefetcher::Prefetcher;
pub use world::NodeWorld;

/// Maximum number of messages handled before the shard proposes. The others wait for the next tick.
const BATCH_MESSAGES_MAX: usize = 4096;
/// Delay before a failed barrier is proposed again, and before the shard resumes after a panic.
const RECOVERY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum length of a panic message in a quarantine. An assertion may print a whole state.
const REASON_CHARS_MAX: usize = 1000;
/// Maximum time that an idle driver sleeps.
const IDLE_WAKE: Duration = Duration::from_secs(60);

/// The dependencies of a shard's driver.
pub struct Environment {
    pub id: ShardId,
    pub group: Group,
    pub world: NodeWorld,
    pub prefetcher: Arc<Prefetcher>,
    pub matching: Matching,
    pub messenger: Messenger,
    pub holders: Arc<Mutex<Holders>>,
    pub context: NodeContext,
    pub metrics: Metrics,
    pub memory_limits: ShardMemory,
}

/// Spawns the driver.
pub fn start(mut environment: Environment, inbox: Inbox) {
    let wakes = Arc::new(Wakes::new(environment.context.admission.clone()));
    environment.world.wakes = Some(wakes.clone());

    let driver = Driver {
        shard: Shard::with_memory(
            environment.context.slots().of(environment.id).to_vec(),
            environment.memory_limits,
        ),
        environment,
        calls: BTreeMap::new(),
        spans: BTreeMap::new(),
        commit: None,
        proposals: FuturesOrdered::new(),
        reads: FuturesUnordered::new(),
        barriers: FuturesUnordered::new(),
        schedule_calls: FuturesUnordered::new(),
        wakes,
        turns: FuturesUnordered::new(),
        seats: Vec::new(),
        recovering: false,
        has_time: true,
        led_term: 0,
        held_until: None,
        is_stopping: false,
        handed_over: None,
        memory: ShardMemory::default(),
    };
    tokio::spawn(driver.run(inbox));
}

/// Commits the soft state of the shards that a stopping node still leads, for want of a successor.
pub async fn flush(context: &NodeContext) {
    let mut hand_overs = Vec::new();
    for id in context.router.shards() {
        if context.group(id).is_ok_and(Group::has_soft_state) {
            hand_overs.extend(context.shard(id).map(ShardHandle::hand_over));
        }
    }
    join_all(hand_overs).await;
}

struct Driver {
    shard: Shard,
    environment: Environment,
    calls: BTreeMap<Call, oneshot::Sender<Result<Reply, Reject>>>,
    /// The spans of traced calls.
    spans: BTreeMap<Call, Box<dyn ShardSpan>>,
    /// For those spans: the commit that triggered this iteration.
    commit: Option<Commit>,
    proposals: FuturesOrdered<BoxFuture<'static, (u64, Result<Option<Commit>, ProposeError>)>>,
    reads: FuturesUnordered<BoxFuture<'static, (u64, bool)>>,
    /// Barriers proposed after a lost proposal: the term, and whether the barrier was committed.
    barriers: FuturesUnordered<BoxFuture<'static, (u64, bool)>>,
    /// Calls from schedules to workflows that are in flight.
    schedule_calls: FuturesUnordered<BoxFuture<'static, (u64, OutboundReply)>>,
    wakes: Arc<Wakes>,
    /// The waits of due timers in the admission queue.
    turns: FuturesUnordered<Turn>,
    /// The seats of the entities that this tick has woken. Its proposal holds them.
    seats: Vec<Seats>,
    recovering: bool,
    /// Whether cluster time is confirmed. Otherwise the shard does not act as the leader.
    has_time: bool,
    /// The last term in which this node was the leader.
    led_term: u64,
    held_until: Option<Instant>,
    is_stopping: bool,
    /// The reply to [`Message::HandOver`].
    handed_over: Option<oneshot::Sender<()>>,
    /// This shard's part of the memory metrics.
    memory: ShardMemory,
}

impl Driver {
    async fn run(mut self, Inbox(mut inbox): Inbox) {
        // An outdated limit could terminate a workflow.
        self.environment.context.dynamic.loaded().await;
        let mut clock_changes = self.environment.context.clock.changes();
        self.environment.context.clock.confirmed().await;

        let mut leadership = self.environment.group.leadership();
        let mut gate = self.environment.group.gate();
        let quarantine = self.environment.context.machine.quarantine().clone();
        let Some(mut quarantine_changes) = quarantine.changes(self.environment.id) else { return };
        let mut messages = Vec::with_capacity(BATCH_MESSAGES_MAX);
        let mut requested = Vec::new();
        let mut cluster = self.environment.context.cluster.clone();
        cluster.mark_changed();
        self.follow_leadership(*leadership.borrow_and_update());

        // A spurious wakeup is cheaper than resetting the timer in every iteration.
        let timer = tokio::time::sleep(IDLE_WAKE);
        tokio::pin!(timer);
        let mut time_slice = TimeSlice::default();

        loop {
            let wake = self.held_until.unwrap_or_else(|| Instant::now() + self.until_wake());
            if wake < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wake);
            }

            tokio::select! {
                biased;
                Ok(()) = cluster.changed() => {
                    let namespaces = cluster.borrow_and_update().suspended.clone();
                    self.input(Input::Suspend { namespaces });
                }
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now_known = *leadership.borrow_and_update();
                    self.follow_leadership(now_known);
                }
                // Polled before the proposals: calls whose entry caused a quarantine must not be
                // acknowledged.
                changed = quarantine_changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.input(Input::StepDown);
                    self.resume_as_leader();
                }
                Some((proposal, outcome)) = self.proposals.next(), if !self.proposals.is_empty() => {
                    self.proposal_finished(proposal, outcome);
                }
                Some((term, is_committed)) = self.barriers.next(), if !self.barriers.is_empty() => {
                    self.barrier_finished(term, is_committed);
                }
                Some((read, confirmed)) = self.reads.next(), if !self.reads.is_empty() => {
                    let input = if confirmed { Input::ReadReady { read } } else { Input::ReadFailed { read } };
                    self.input(input);
                }
                Some((id, reply)) = self.schedule_calls.next(), if !self.schedule_calls.is_empty() => {
                    self.input(Input::WorkflowReplied { id, reply });
                }
                Some((timers, seats)) = self.turns.next(), if !self.turns.is_empty() => {
                    self.wakes.grant(timers, seats);
                }
                received = inbox.recv_many(&mut messages, BATCH_MESSAGES_MAX) => {
                    if received == 0 {
                        return;
                    }
                }
                () = &mut timer => {}
                Ok(()) = clock_changes.changed() => {}
                Ok(()) = gate.changed() => {}
            }

            self.follow_clock();
            // Read before the mailbox, so that the requests that found the group open are served.
            let is_closed = self.environment.group.is_closed();
            let began = Instant::now();
            // Everything else that has arrived joins the same entry.
            while let Ok(message) = inbox.try_recv() {
                messages.push(message);
                if messages.len() >= BATCH_MESSAGES_MAX {
                    break;
                }
            }

            let is_clean = quarantine.is_empty(self.environment.id);
            for (message, _) in messages.drain(..) {
                let input = match message {
                    Message::Request { call, request, reply, span, audited } => {
                        let quarantined = if is_clean {
                            None
                        } else {
                            quarantine.get(self.environment.id, &request.entity())
                        };
                        if let Some(quarantined) = quarantined {
                            let _ = reply.send(Err(quarantined.rejection()));
                            continue;
                        }

                        self.calls.insert(call, reply);
                        requested.extend(Requested::of(&request));
                        self.spans.extend(span.map(|span| (call, span)));
                        match audited {
                            Some(audited) => Input::AuditedRequest { call, request, audited },
                            None => Input::Request { call, request },
                        }
                    }
                    Message::Prefetch { submission, reply } => {
                        let prefetcher = self.environment.prefetcher.clone();
                        tokio::spawn(prefetcher.run(self.environment.id, *submission, reply));
                        continue;
                    }
                    Message::Cancel { call, entity, unsent } => {
                        self.environment.context.machine.deliveries().add_unsent(unsent);
                        self.calls.remove(&call);
                        self.spans.remove(&call);
                        Input::CancelCall { call, entity }
                    }
                    Message::OfferRejected { run } => Input::OfferRejected { run },
                    Message::QueuesMoved(slots) => {
                        self.input(Input::QueuesMoved { slots });
                        continue;
                    }
                    Message::Wake => continue,
                    Message::Hold(until) => {
                        self.held_until = Some(until);
                        continue;
                    }
                    Message::IsBusy { reply } => {
                        let _ = reply.send(self.shard.is_busy());
                        continue;
                    }
                    Message::HandOver { reply } => {
                        self.is_stopping = true;
                        self.handed_over = Some(reply);
                        continue;
                    }
                };
                self.shard.handle(
                    self.environment.context.clock.time(),
                    input,
                    &self.environment.world,
                );
            }

            self.follow_transfer(is_closed || self.is_stopping);
            self.held_until.take_if(|until| *until <= Instant::now());
            if self.held_until.is_none() {
                self.end_tick();
            }
            self.report_soft_state();

            let (seats, turns) = self.wakes.end_tick();
            self.seats = seats;
            self.turns.extend(turns);
            self.perform_outputs();
            self.seats.clear();

            self.environment.context.load.requested(
                began,
                self.environment.id,
                &self.shard,
                &requested,
            );
            requested.clear();
            let reported = std::mem::replace(&mut self.memory, self.shard.memory());
            self.environment.context.metrics.memory_changed(reported, self.memory);
            time_slice.spend(began).await;
        }
    }

    /// Lets the shard decide. A panic in a decision would recur on every leader, so its entity is
    /// quarantined.
    fn end_tick(&mut self) {
        let decided = catch_panic(|| {
            self.scanning_if(self.shard.is_taking_over(), |shard, now, world| {
                shard.end_tick(now, world)
            });
            Ok::<(), !>(())
        });
        let Err(reason) = decided else { return };

        // A local read error unwinds too. It is no fault of the entity, and stops the node.
        if self.environment.world.tables.has_failed() {
            resume_unwind(Box::new(reason));
        }
        let Some(entity) = self.shard.abandon_decision() else { resume_unwind(Box::new(reason)) };

        // The calls that remain after the shard's replies were in the abandoned batch.
        self.perform_outputs();
        self.spans.clear();
        for caller in std::mem::take(&mut self.calls).into_values() {
            let _ =
                caller.send(Err(Reject::Unavailable("the request could not be decided".into())));
        }

        self.quarantine(entity, &reason);
    }

    /// Proposes a quarantine as the barrier after which the shard resumes. If it is lost, the next
    /// panic repeats it.
    fn quarantine(&mut self, entity: Entity, reason: &str) {
        let known = *self.environment.group.leadership().borrow();
        if !known.is_me {
            return;
        }

        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        let at = self.environment.context.clock.time();
        let command = QuarantineCommand::Quarantine { entity, reason, at };
        let barrier = self.environment.group.propose(known.term, Payload::new(command.encode()));

        self.recovering = true;
        self.barriers.push(Box::pin(async move {
            let is_committed = barrier.await.is_ok();
            // Even after a commit: if the entity's wake-up rows could not be found, it panics
            // again.
            tokio::time::sleep(RECOVERY_PAUSE).await;
            (known.term, is_committed)
        }));
    }

    fn input(&mut self, input: Input) {
        let is_scan = matches!(input, Input::QueuesMoved { .. });
        self.scanning_if(is_scan, |shard, now, world| shard.handle(now, input, world));
    }

    /// Runs a step of the shard. A new leader's scans take long even from memory, and many shards
    /// get a new leader at once: on the runtime's workers they would delay replication.
    fn scanning_if(&mut self, is_scan: bool, step: impl FnOnce(&mut Shard, Time, &NodeWorld)) {
        let step = || {
            step(&mut self.shard, self.environment.context.clock.time(), &self.environment.world)
        };
        if is_scan { blocking(step) } else { step() }
    }

    /// Steps down while the time is not confirmed, since whatever is decided then is misdated.
    fn follow_clock(&mut self) {
        let has_time = self.environment.context.clock.is_confirmed();
        match (std::mem::replace(&mut self.has_time, has_time), has_time) {
            (true, false) => self.input(Input::StepDown),
            (false, true) => self.resume_as_leader(),
            _ => {}
        }
    }

    /// Hands over while this node is about to give up the leadership.
    fn follow_transfer(&mut self, is_leaving: bool) {
        match (self.shard.is_handing_over(), is_leaving) {
            (false, true) => {
                self.held_until = None;
                self.input(Input::HandOver);
            }
            // The transfer has ended. Only a barrier can show that it has failed, and that a task
            // which starts here is not started by a successor too.
            (true, false) => {
                self.input(Input::StepDown);
                self.resume_as_leader();
            }
            _ => {}
        }
    }

    /// Lets a transfer or a shutdown go on once the shard has handed over.
    fn report_soft_state(&mut self) {
        let has_soft_state = self.shard.has_soft_state();
        self.environment.group.set_has_soft_state(has_soft_state);
        if !has_soft_state && let Some(reply) = self.handed_over.take() {
            let _ = reply.send(());
        }
    }

    fn follow_leadership(&mut self, known: Leadership) {
        // The release of a hold goes to the next leader, so drop it here.
        self.held_until = None;
        if known.is_me && std::mem::replace(&mut self.led_term, known.term) == known.term {
            // This node has resumed in the same term, in which proposals may still be in flight.
            return self.resume_as_leader();
        }

        let input = if known.is_me && self.has_time {
            Input::BecomeLeader { term: known.term, seed: random::seed() }
        } else {
            Input::StepDown
        };
        if known.is_me || self.shard.is_leader() {
            self.environment.context.metrics.leadership_changed(known.is_me);
            tracing::debug!(
                shard = self.environment.id.get(),
                term = known.term,
                is_leader = known.is_me,
                "leadership"
            );
            self.input(input);
        }
    }

    fn proposal_finished(&mut self, proposal: u64, outcome: Result<Option<Commit>, ProposeError>) {
        match outcome {
            Ok(commit) => {
                self.commit = commit;
                self.input(Input::Committed { proposal });
            }
            Err(error) => {
                tracing::debug!(shard = self.environment.id.get(), %error, "a proposal was lost");
                self.input(Input::Lost { proposal });
                self.resume_as_leader();
            }
        }
    }

    /// Recovers from a proposal that was lost while this node stays leader in the same term. Its
    /// outcome must be known before the shard decides anything else, so an empty entry is proposed
    /// as a barrier: once that is applied, every earlier entry has been applied or discarded.
    fn resume_as_leader(&mut self) {
        let known = *self.environment.group.leadership().borrow();
        if self.shard.is_leader() || !known.is_me || self.recovering || !self.has_time {
            return;
        }

        self.recovering = true;
        let group = self.environment.group.clone();
        let payload = Payload::new(Entry::default().encode());
        let barrier = group.propose(known.term, payload);
        self.barriers.push(Box::pin(async move {
            let is_committed = barrier.await.is_ok();
            if !is_committed {
                tokio::time::sleep(RECOVERY_PAUSE).await;
            }
            (known.term, is_committed)
        }));
    }

    fn barrier_finished(&mut self, term: u64, is_committed: bool) {
        self.recovering = false;
        let known = *self.environment.group.leadership().borrow();
        let may_lead = known.is_me && known.term == term && self.has_time;
        if is_committed && may_lead && !self.shard.is_leader() {
            self.input(Input::BecomeLeader { term, seed: random::seed() });
        } else {
            self.resume_as_leader();
        }
    }

    fn perform_outputs(&mut self) {
        let commit = self.commit.take();
        while let Some(output) = self.shard.poll() {
            match output {
                Output::Propose { proposal, term, entry, kinds } => {
                    self.propose(proposal, term, entry, &kinds)
                }
                Output::ReadIndex { read } => {
                    let group = self.environment.group.clone();
                    self.reads
                        .push(Box::pin(async move { (read, group.read_index().await.is_ok()) }));
                }
                Output::Reply { call, reply } => {
                    if let (Some(span), Some(commit)) = (self.spans.remove(&call), &commit) {
                        span.waited_for(commit, self.environment.context.me());
                    }
                    let unsent = match self.calls.remove(&call) {
                        Some(caller) => caller.send(reply).err(),
                        None => Some(reply),
                    };
                    if let Some(Ok(reply)) = unsent {
                        self.environment
                            .context
                            .machine
                            .deliveries()
                            .add_unsent(reply.task_tokens());
                    }
                }
                Output::Offer(offer) => {
                    self.environment.matching.offer(self.environment.id, offer, None)
                }
                Output::Notify(offer, notice) => {
                    self.environment.matching.offer(self.environment.id, offer, Some(notice))
                }
                Output::CallWorkflow { id, workflow, request } => {
                    let context = self.environment.context.clone();
                    let reply = async move {
                        (id, schedule_calls::send(&context, workflow, request).await)
                    };
                    self.schedule_calls.push(Box::pin(reply));
                }
                Output::Lease(change) => {
                    self.environment.holders.lock().apply(self.environment.id, change)
                }
                Output::Send(message) => self.environment.messenger.send(*message),
            }
        }
    }

    fn propose(&mut self, proposal: u64, term: u64, mut entry: Entry, kinds: &[&'static str]) {
        for kind in kinds {
            self.environment.metrics.round_waited(kind);
        }
        self.environment.metrics.log_entries(1);

        self.environment.context.machine.deployments().note_pinned(&entry);
        entry.at = self.environment.context.clock.time();
        let context = self.environment.context.clone();
        let shard = self.environment.id;
        let began = Instant::now();
        let mut bytes = entry.encode();
        let events = std::mem::take(&mut entry.audit_events);
        if !events.is_empty() {
            bytes = Envelope { at: entry.at, events, ..Envelope::default() }.wrap(&bytes);
        }
        let before = self.states_for_metrics(&entry);
        let entry = Arc::new(entry);
        let payload = Payload { bytes: bytes.into(), prepared: Some(entry.clone()) };

        let traced =
            (!self.spans.is_empty()).then(|| (self.environment.group.clone(), SystemTime::now()));
        let outcome = self.environment.group.propose(term, payload);
        let mut committing: BoxFuture<'static, _> = Box::pin(async move {
            let outcome = match traced {
                None => outcome.await.map(|_| None),
                Some((group, proposed)) => {
                    let (outcome, durable) = Box::pin(group.timed(outcome)).await;
                    outcome.map(|applied| Some(Commit { index: applied.index, proposed, durable }))
                }
            };

            let now = Instant::now();
            context.metrics.proposed(now - began, outcome.is_ok());
            if outcome.is_ok() {
                context.metrics.committed(&entry, &before);
                context.load.committed(now, shard, &entry);
            }
            (proposal, outcome)
        });

        for seats in self.seats.drain(..) {
            committing = Box::pin(seats.hold(committing));
        }
        self.proposals.push_back(committing);
    }

    /// The stored states of the runs in which an entry ends an activity, whose type only they have.
    fn states_for_metrics(&self, entry: &Entry) -> Vec<Arc<Execution>> {
        let changes = entry
            .parts
            .iter()
            .flat_map(|part| if let Part::Workflow(changes) = part { &changes[..] } else { &[] });
        changes
            .filter(|it| ends_activity(it))
            .filter_map(|it| self.environment.world.execution(&it.run))
            .collect()
    }

    fn until_wake(&self) -> Duration {
        match self.shard.wake_at() {
            Some(Time::NEVER) | None => IDLE_WAKE,
            Some(at) => at.since(self.environment.context.clock.time()).min(IDLE_WAKE),
        }
    }
}
