//! The shell of a shard: one task that owns it, one inbox.
//!
//! Requests, commits, read barriers, leadership and time reach the shard here, one after the other; what
//! it asks for is carried out here. The shard itself never waits, so the loop takes whatever has
//! arrived, lets the shard decide all of it in one turn, and proposes one entry.

mod world;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use everlog_engine::{
    base::{
        audit::{Attempt, Envelope},
        key::RunKey,
        reject::Reject,
        time::Time,
    },
    entity::{Entity, EntityRequest, entry::Entry},
    schedule::ask::Asked,
    shard::{Call, Input, Offer, Output, QueueFull, Shard},
    workflow::reply::Reply,
};
use everlog_raft_store::{Payload, blocking};
use futures::{StreamExt, stream::FuturesOrdered, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

pub use world::{LimitsOf, NodeWorld};

use crate::runtime::{context::NodeContext, matching::QueuesHandle, messenger::Messenger, metrics::Tally};
use everlog_common::{
    audit,
    clock::Clock,
    metrics::Metrics,
    time_slice::TimeSlice,
    traces::{Commit, ShardSpan},
};
use everlog_raft::groups::{Group, ProposeError};

/// Messages that may wait for one shard; more are rejected.
const INBOX_MAX: usize = 16 * 1024;
/// Messages taken in one turn.
const TURN_MESSAGES_MAX: usize = 4096;
/// How long a shard waits before it tries again to settle a lost proposal.
const RECOVERY_PAUSE: Duration = Duration::from_millis(100);
/// The loop looks at the time at least so often.
const IDLE_WAKE: Duration = Duration::from_secs(60);

enum Message {
    Request {
        call: Call,
        request: EntityRequest,
        reply: oneshot::Sender<Result<Reply, Reject>>,
        span: Option<Box<ShardSpan>>,
        attempt: Option<Box<Attempt>>,
    },
    Forget {
        call: Call,
        entity: Entity,
    },
    OfferRejected {
        run: RunKey,
    },
    QueueFull(QueueFull),
    QueuesMoved(Arc<BTreeSet<u16>>),
    /// The clock has jumped.
    Look,
    /// No turn ends before this moment.
    Hold(Instant),
    IsBusy {
        reply: oneshot::Sender<bool>,
    },
}

/// A cheap handle to a shard of this node.
#[derive(Clone)]
pub struct ShardHandle {
    id: u16,
    inbox: mpsc::Sender<Message>,
    next_call: Arc<AtomicU64>,
}

/// Lets the shard know that a caller went away before it was answered.
struct Forgotten<'a> {
    inbox: &'a mpsc::Sender<Message>,
    call: Call,
    entity: Option<Entity>,
}

impl Drop for Forgotten<'_> {
    fn drop(&mut self) {
        if let Some(entity) = self.entity.take() {
            // Without room for it the caller is forgotten when what it waits for is due.
            let _ = self.inbox.try_send(Message::Forget { call: self.call, entity });
        }
    }
}

impl ShardHandle {
    /// Asks an entity of this shard. Rejected with Unavailable if another node leads the shard.
    pub async fn call(&self, request: impl Into<EntityRequest>) -> Result<Reply, Reject> {
        let request = request.into();
        let entity = request.entity();
        let mut attempt = audit::attempt();
        if let Some(attempt) = &mut attempt {
            let (noun, _, id) = entity.named();
            attempt.act.entity = format!("{noun} {id}");
        }
        let (reply, answer) = oneshot::channel();
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        match self.inbox.try_send(Message::Request {
            call,
            request,
            reply,
            span: ShardSpan::begin(self.id),
            attempt,
        }) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                return Err(Reject::Overloaded("too many requests wait for this shard".into()));
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(stopped()),
        }
        let mut forgotten = Forgotten { inbox: &self.inbox, call, entity: Some(entity) };
        let answered = answer.await.unwrap_or_else(|_| Err(stopped()));
        forgotten.entity = None;
        answered
    }

    /// A queue could not take a task of this run.
    pub fn offer_rejected(&self, run: RunKey) {
        // A full inbox only delays the next offer, which comes by itself.
        let _ = self.inbox.try_send(Message::OfferRejected { run });
    }

    /// A queue has no room for a task.
    pub fn no_room(&self, rejection: QueueFull) {
        let _ = self.inbox.try_send(Message::QueueFull(rejection));
    }

    /// Time was skipped: something may be due.
    pub fn look(&self) {
        // A shard with a full inbox looks at the time anyway.
        let _ = self.inbox.try_send(Message::Look);
    }

    /// Lets the shard propose nothing for so long. Requests wait meanwhile.
    pub fn hold(&self, length: Duration) {
        // A hold ends by itself, and whoever asks for one checks that it had its effect.
        let _ = self.inbox.try_send(Message::Hold(Instant::now() + length));
    }

    /// Whether anything is under way that the tables do not tell of.
    pub async fn is_busy(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        self.inbox.try_send(Message::IsBusy { reply }).is_err() || answer.await.unwrap_or(true)
    }

    /// Returns when the shard's task is gone, which it is on a stop, or after a panic.
    pub async fn ended(&self) {
        self.inbox.closed().await;
    }

    /// The queues of these slots may have moved to another node.
    pub fn queues_moved(&self, slots: Arc<BTreeSet<u16>>) {
        let _ = self.inbox.try_send(Message::QueuesMoved(slots));
    }
}

fn stopped() -> Reject {
    Reject::Unavailable("this node is stopping".into())
}

/// What a shard's shell needs of the node.
pub struct Environment {
    pub id: u16,
    pub slots: Vec<u16>,
    pub group: Group,
    pub world: NodeWorld,
    pub queues: QueuesHandle,
    pub messenger: Messenger,
    pub context: NodeContext,
    pub clock: Clock,
    pub metrics: Metrics,
}

/// Starts the shard's task.
pub fn start(environment: Environment) -> ShardHandle {
    let (sender, inbox) = mpsc::channel(INBOX_MAX);
    let handle = ShardHandle { inbox: sender, id: environment.id, next_call: Arc::new(AtomicU64::new(1)) };
    let shell = Driver {
        shard: Shard::new(environment.slots.clone()),
        environment,
        calls: BTreeMap::new(),
        spans: BTreeMap::new(),
        commit: None,
        proposals: FuturesOrdered::new(),
        reads: FuturesUnordered::new(),
        barriers: FuturesUnordered::new(),
        asks: FuturesUnordered::new(),
        recovering: false,
        held_until: None,
    };
    tokio::spawn(shell.run(inbox));
    handle
}

struct Driver {
    shard: Shard,
    environment: Environment,
    calls: BTreeMap<Call, oneshot::Sender<Result<Reply, Reject>>>,
    /// Of the calls that are traced.
    spans: BTreeMap<Call, Box<ShardSpan>>,
    /// For them: the entry whose commit has caused this turn.
    commit: Option<Commit>,
    proposals:
        FuturesOrdered<futures::future::BoxFuture<'static, (u64, Result<Option<Commit>, ProposeError>)>>,
    reads: FuturesUnordered<futures::future::BoxFuture<'static, (u64, bool)>>,
    /// Barriers behind a lost proposal: the term, and whether it is settled.
    barriers: FuturesUnordered<futures::future::BoxFuture<'static, (u64, bool)>>,
    /// Questions of schedules that are not answered yet.
    asks: FuturesUnordered<futures::future::BoxFuture<'static, (u64, Asked)>>,
    recovering: bool,
    held_until: Option<Instant>,
}

impl Driver {
    async fn run(mut self, mut inbox: mpsc::Receiver<Message>) {
        let mut leadership = self.environment.group.leadership();
        let register = self.environment.context.register.clone();
        let Some(mut apart) = register.changes(self.environment.id) else { return };
        let mut messages = Vec::with_capacity(TURN_MESSAGES_MAX);
        self.follow_leadership(*leadership.borrow_and_update());
        // An alarm that rings too early costs less than one that is set again in every turn.
        let alarm = tokio::time::sleep(IDLE_WAKE);
        tokio::pin!(alarm);
        let mut time_slice = TimeSlice::default();
        loop {
            let wake = self.held_until.unwrap_or_else(|| Instant::now() + self.until_wake());
            if wake < alarm.deadline() || alarm.is_elapsed() {
                alarm.as_mut().reset(wake);
            }
            tokio::select! {
                biased;
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let now_known = *leadership.borrow_and_update();
                    self.follow_leadership(now_known);
                }
                // Before the outcome of the proposal that did it is looked at: nothing of that may be answered.
                changed = apart.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.input(Input::Follow);
                    self.lead_again();
                }
                Some((proposal, outcome)) = self.proposals.next(), if !self.proposals.is_empty() => {
                    self.proposal_ended(proposal, outcome);
                }
                Some((term, settled)) = self.barriers.next(), if !self.barriers.is_empty() => {
                    self.barrier_ended(term, settled);
                }
                Some((read, confirmed)) = self.reads.next(), if !self.reads.is_empty() => {
                    let input = if confirmed { Input::ReadReady { read } } else { Input::ReadFailed { read } };
                    self.input(input);
                }
                Some((ask, answer)) = self.asks.next(), if !self.asks.is_empty() => {
                    self.input(Input::Answered { ask, answer });
                }
                taken = inbox.recv_many(&mut messages, TURN_MESSAGES_MAX) => {
                    if taken == 0 {
                        return;
                    }
                }
                () = &mut alarm => {}
            }
            let began = Instant::now();
            // Whatever else has arrived belongs to the same turn.
            while let Ok(message) = inbox.try_recv() {
                messages.push(message);
                if messages.len() >= TURN_MESSAGES_MAX {
                    break;
                }
            }
            let none_apart = register.is_empty(self.environment.id);
            for message in messages.drain(..) {
                let input = match message {
                    Message::Request { call, request, reply, span, attempt } => {
                        let apart = match none_apart {
                            true => None,
                            false => register.get(self.environment.id, &request.entity()),
                        };
                        if let Some(apart) = apart {
                            let _ = reply.send(Err(apart.rejection()));
                            continue;
                        }
                        self.calls.insert(call, reply);
                        self.spans.extend(span.map(|span| (call, span)));
                        match attempt {
                            Some(attempt) => Input::Attempt { call, request, attempt },
                            None => Input::Request { call, request },
                        }
                    }
                    Message::Forget { call, entity } => {
                        self.calls.remove(&call);
                        self.spans.remove(&call);
                        Input::Forget { call, entity }
                    }
                    Message::OfferRejected { run } => Input::OfferRejected { run },
                    Message::QueueFull(rejection) => Input::QueueFull(rejection),
                    Message::QueuesMoved(slots) => {
                        self.input(Input::QueuesMoved { slots });
                        continue;
                    }
                    Message::Look => continue,
                    Message::Hold(until) => {
                        self.held_until = Some(until);
                        continue;
                    }
                    Message::IsBusy { reply } => {
                        // Who has gone away does not skip time either.
                        let _ = reply.send(self.shard.is_busy());
                        continue;
                    }
                };
                self.shard.handle(self.environment.clock.time(), input, &self.environment.world);
            }
            self.held_until.take_if(|until| *until <= Instant::now());
            if self.held_until.is_none() {
                self.scanning_if(self.shard.is_taking_over(), |shard, now, world| shard.end_turn(now, world));
            }
            self.carry_out();
            time_slice.spend(began).await;
        }
    }

    fn input(&mut self, input: Input) {
        let is_scan = matches!(input, Input::Lead { .. } | Input::QueuesMoved { .. });
        self.scanning_if(is_scan, |shard, now, world| shard.handle(now, input, world));
    }

    /// Runs a step of the shard. A new leader's scans take long even from memory, and many shards get a new leader at
    /// once: on the runtime's workers they would delay heartbeats, and cause the next elections.
    fn scanning_if(&mut self, is_scan: bool, step: impl FnOnce(&mut Shard, Time, &NodeWorld)) {
        let step = || step(&mut self.shard, self.environment.clock.time(), &self.environment.world);
        if is_scan { blocking(step) } else { step() }
    }

    fn follow_leadership(&mut self, known: everlog_raft::groups::Leadership) {
        // The end of a hold is sent to the next leader.
        self.held_until = None;
        let input = if known.is_me {
            Input::Lead { term: known.term, seed: self.environment.clock.seed() }
        } else {
            Input::Follow
        };
        if known.is_me || self.shard.leads() {
            self.environment.context.work_metrics.leadership_changed(known.is_me);
            tracing::debug!(
                shard = self.environment.id,
                term = known.term,
                leads = known.is_me,
                "leadership"
            );
            self.input(input);
        }
    }

    fn proposal_ended(&mut self, proposal: u64, outcome: Result<Option<Commit>, ProposeError>) {
        match outcome {
            Ok(commit) => {
                self.commit = commit;
                self.input(Input::Committed { proposal });
            }
            Err(error) => {
                tracing::debug!(shard = self.environment.id, %error, "a proposal was lost");
                self.input(Input::Lost { proposal });
                self.lead_again();
            }
        }
    }

    /// A proposal can be lost although this node goes on leading in the same term. What became of it must
    /// be known before anything else is decided: an empty entry is proposed behind all that was, and when
    /// that is applied, everything before it is decided too.
    fn lead_again(&mut self) {
        let known = *self.environment.group.leadership().borrow();
        if self.shard.leads() || !known.is_me || self.recovering {
            return;
        }
        self.recovering = true;
        let group = self.environment.group.clone();
        let payload = Payload::new(Entry::default().encode());
        let barrier = group.propose(known.term, payload);
        self.barriers.push(Box::pin(async move {
            let settled = barrier.await.is_ok();
            if !settled {
                tokio::time::sleep(RECOVERY_PAUSE).await;
            }
            (known.term, settled)
        }));
    }

    fn barrier_ended(&mut self, term: u64, settled: bool) {
        self.recovering = false;
        let known = *self.environment.group.leadership().borrow();
        if settled && known.is_me && known.term == term && !self.shard.leads() {
            self.input(Input::Lead { term, seed: self.environment.clock.seed() });
        } else {
            self.lead_again();
        }
    }

    fn carry_out(&mut self) {
        let commit = self.commit.take();
        while let Some(output) = self.shard.poll() {
            match output {
                Output::Propose { proposal, term, entry, kinds } => {
                    self.propose(proposal, term, entry, &kinds)
                }
                Output::ReadIndex { read } => {
                    let group = self.environment.group.clone();
                    self.reads.push(Box::pin(async move { (read, group.read_index().await.is_ok()) }));
                }
                Output::Reply { call, reply } => {
                    if let (Some(span), Some(commit)) = (self.spans.remove(&call), &commit) {
                        span.waited_for(commit, self.environment.context.me);
                    }
                    if let Some(caller) = self.calls.remove(&call) {
                        // A caller who has gone away does not need the answer.
                        let _ = caller.send(reply);
                    }
                }
                Output::Offer(offer) => self.offer(offer),
                Output::Ask { ask, workflow, request } => {
                    let context = self.environment.context.clone();
                    let answer = async move {
                        (ask, crate::runtime::ask::anywhere(&context, &workflow, &request).await)
                    };
                    self.asks.push(Box::pin(answer));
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
        entry.at = self.environment.clock.time();
        let (context, tally, began) = (self.environment.context.clone(), Tally::of(&entry), Instant::now());
        let (mut bytes, acts) = (entry.encode(), std::mem::take(&mut entry.acts));
        if !acts.is_empty() {
            bytes = Envelope { at: entry.at, acts, ..Envelope::default() }.around(&bytes);
        }
        let payload = Payload { bytes: bytes.into(), prepared: Some(Arc::new(entry)) };
        let traced = (!self.spans.is_empty()).then(|| (self.environment.group.clone(), SystemTime::now()));
        let outcome = self.environment.group.propose(term, payload);
        self.proposals.push_back(Box::pin(async move {
            let outcome = match traced {
                None => outcome.await.map(|_| None),
                Some((group, proposed)) => {
                    let (outcome, durable) = Box::pin(group.timed(outcome)).await;
                    outcome.map(|applied| Some(Commit { index: applied.index, proposed, durable }))
                }
            };
            context.work_metrics.proposed(began.elapsed(), outcome.is_ok().then_some(tally));
            (proposal, outcome)
        }));
    }

    fn offer(&self, offer: Offer) {
        self.environment.queues.offer(self.environment.id, offer);
    }

    fn until_wake(&self) -> Duration {
        match self.shard.wake_at() {
            Some(Time::NEVER) | None => IDLE_WAKE,
            Some(at) => at.since(self.environment.clock.time()).min(IDLE_WAKE),
        }
    }
}
