//! The shell of the task queues that live on this node.
//!
//! One task owns all of them. Shards offer tasks, workers' calls wait for them, and a match is carried to
//! the task's shard: only if that shard hands the task out does the worker get it. Where a queue lives
//! follows from its name, as with workflows; a shard on another node offers and is asked over the peer
//! connection.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_engine::{
    base::{key::RunKey, reject::Reject, time::Time, token::TaskToken},
    cluster::{TaskQueueId, TaskQueueSettings},
    deployment::WorkerVersion,
    queue::{
        Config, Description, Match, Output, PollId, Poller, QueueKey, QueueKind, Queues, Rejection,
        StickyWorkers, Task, TaskKey, place, routed,
    },
    shard::{Offer, OfferedTask},
};
use everlog_proto::api::enums::v1::TaskQueueType;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::runtime::{
    context::NodeContext,
    nexus::NexusDispatch,
    router::Place,
    rpc::{self, HandedOut, NodeMessage, NodeReply},
};
use everlog_api::backend::{Delivery, NexusAnswered, WorkerShutdown};
use everlog_common::{clock::Clock, time_slice::TimeSlice};

mod nexus;
mod silence;

use nexus::NexusRequests;

/// Messages that may wait for the queues of a node.
const INBOX_MAX: usize = 64 * 1024;
/// Messages taken in one turn.
const TURN_MESSAGES_MAX: usize = 1024;
/// Offers and takes on their way to other nodes.
const REMOTE_CALLS_MAX: usize = 4096;
/// A take that was not answered is repeated for so long, with such pauses. Its poller waits meanwhile.
const NEXT_LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);
const NEXT_LEADER_PAUSE: Duration = Duration::from_millis(50);
/// How often the figures of backlogs are renewed.
const REPORT_EVERY: Duration = Duration::from_secs(5);
const IDLE_WAKE: Duration = Duration::from_secs(60);

/// What a poll came to.
pub enum Polled {
    Task {
        delivery: Delivery,
        task: Box<HandedOut>,
        backlog: i64,
        poll_delta: i32,
    },
    /// Time is up, the worker shuts down, or the queue has moved: poll again.
    Empty,
    /// There are too many polls.
    Rejected,
}

enum Message {
    Offer {
        key: QueueKey,
        task: Task,
    },
    Poll {
        key: QueueKey,
        poller: Poller,
        reply: oneshot::Sender<Polled>,
    },
    CancelPoll {
        id: PollId,
    },
    Taken {
        matched: Box<Match>,
        task: Box<HandedOut>,
    },
    /// A task that has reached no worker is owed again.
    Returned {
        matched: Box<Match>,
    },
    Gone {
        matched: Box<Match>,
    },
    WorkersAbsent {
        key: QueueKey,
    },
    StickyWorkers {
        normal: QueueKey,
        reply: oneshot::Sender<StickyWorkers>,
    },
    ShutDownWorker(WorkerShutdown),
    Describe {
        key: QueueKey,
        all_versions: bool,
        reply: oneshot::Sender<Option<Description>>,
    },
    Nexus {
        dispatch: Box<NexusDispatch>,
        reply: oneshot::Sender<NexusAnswered>,
    },
    /// A worker answers the Nexus request of this number.
    AnswerNexus {
        namespace_id: String,
        id: u64,
        answered: Box<NexusAnswered>,
        /// Whether anybody waited for it.
        reply: oneshot::Sender<bool>,
    },
    /// Queues whose home is no longer here are closed.
    Moved,
    Drain,
}

/// A cheap handle to the queues of this node.
#[derive(Clone)]
pub struct QueuesHandle {
    pub(super) context: NodeContext,
    pub(super) local: LocalQueues,
}

/// The part of the handle that the context keeps. With the whole it would keep itself, and the node's files, for ever.
#[derive(Clone)]
pub(super) struct LocalQueues {
    inbox: mpsc::Sender<Message>,
    next_poll: Arc<std::sync::atomic::AtomicU64>,
    remote: Arc<Semaphore>,
}

/// Starts the task that owns the queues.
pub fn start(context: NodeContext, clock: Clock) -> QueuesHandle {
    let (sender, inbox) = mpsc::channel(INBOX_MAX);
    let local = LocalQueues {
        inbox: sender,
        next_poll: Arc::default(),
        remote: Arc::new(Semaphore::new(REMOTE_CALLS_MAX)),
    };
    let shell = Driver {
        queues: Queues::new(),
        polls: BTreeMap::new(),
        nexus: NexusRequests::default(),
        context: context.clone(),
        clock,
        back: local.inbox.clone(),
    };
    tokio::spawn(shell.run(inbox));
    QueuesHandle { context, local }
}

impl QueuesHandle {
    /// A shard of this node owes a task: it goes to the queue's home, here or elsewhere.
    pub fn offer(&self, shard: u16, offer: Offer) {
        let run = offer.run.clone();
        let (key, task) = Task::offered(shard, offer);
        match self.context.router.queue_home(&key) {
            Some(home) if home == self.context.me => {
                if self.local.inbox.try_send(Message::Offer { key, task }).is_err() {
                    self.context.offer_rejected(&run);
                }
            }
            Some(home) => {
                let Ok(permit) = self.local.remote.clone().try_acquire_owned() else {
                    self.context.offer_rejected(&run);
                    return;
                };
                let context = self.context.clone();
                tokio::spawn(async move {
                    let _permit = permit;
                    let sent = rpc::send_to(&context, home, NodeMessage::offer(&key, &task)).await;
                    // A home that is overloaded gets the task again when the shard repeats the offer by itself.
                    if matches!(sent, Err(Reject::Unavailable(_))) {
                        context.offer_rejected(&run);
                    }
                });
            }
            None => self.context.offer_rejected(&run),
        }
    }

    /// A shard of another node owes a task, and the queue lives here.
    pub fn offered(&self, key: QueueKey, task: Task) -> bool {
        self.local.inbox.try_send(Message::Offer { key, task }).is_ok()
    }

    /// Waits for a task. Dropping the future gives the place in the queue up.
    pub async fn poll(&self, key: QueueKey, mut poller: Poller) -> Polled {
        poller.id = self.local.next_poll.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        let guard = CancelOnDrop { id: poller.id, inbox: self.local.inbox.clone(), armed: true };
        if self.local.inbox.try_send(Message::Poll { key, poller, reply }).is_err() {
            return Polled::Rejected;
        }
        let polled = answer.await.unwrap_or(Polled::Empty);
        guard.disarm();
        polled
    }

    pub async fn shut_down_worker(&self, worker: WorkerShutdown) {
        let _ = self.local.inbox.send(Message::ShutDownWorker(worker)).await;
    }

    /// What the sticky queues of this node know of the workers of a normal queue. None if the node is too busy.
    pub async fn sticky_workers(&self, normal: QueueKey) -> Option<StickyWorkers> {
        let (reply, answer) = oneshot::channel();
        self.local.inbox.try_send(Message::StickyWorkers { normal, reply }).ok()?;
        answer.await.ok()
    }

    /// All versions of a queue together, or only the key's.
    pub async fn describe(&self, key: QueueKey, all_versions: bool) -> Option<Description> {
        let (reply, answer) = oneshot::channel();
        self.local.inbox.send(Message::Describe { key, all_versions, reply }).await.ok()?;
        answer.await.ok().flatten()
    }

    /// Waits for a worker's answer to a Nexus request; see [`crate::runtime::nexus::dispatch`].
    pub async fn dispatch_nexus(&self, dispatch: NexusDispatch) -> NexusAnswered {
        let within = dispatch.within;
        let (reply, answer) = oneshot::channel();
        if self.local.inbox.try_send(Message::Nexus { dispatch: Box::new(dispatch), reply }).is_err() {
            return NexusAnswered::Moved;
        }
        match tokio::time::timeout(within, answer).await {
            Ok(answered) => answered.unwrap_or(NexusAnswered::Moved),
            Err(_) => NexusAnswered::TimedOut,
        }
    }

    /// Whether somebody waited for this answer.
    pub async fn answer_nexus(&self, namespace_id: &str, id: u64, answered: NexusAnswered) -> bool {
        let (reply, answer) = oneshot::channel();
        let message = Message::AnswerNexus {
            namespace_id: namespace_id.to_owned(),
            id,
            answered: Box::new(answered),
            reply,
        };
        self.local.inbox.send(message).await.is_ok() && answer.await.unwrap_or(false)
    }

    /// Queues may have another home now.
    pub async fn moved(&self) {
        let _ = self.local.inbox.send(Message::Moved).await;
    }

    /// Returns when the task of the queues is gone, which it is on a stop, or after a panic.
    pub async fn ended(&self) {
        self.local.inbox.closed().await;
    }

    /// Ends all polls with empty answers.
    pub async fn drain(&self) {
        let _ = self.local.inbox.send(Message::Drain).await;
    }
}

struct CancelOnDrop {
    id: PollId,
    inbox: mpsc::Sender<Message>,
    armed: bool,
}

impl CancelOnDrop {
    fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if self.armed {
            let _ = self.inbox.try_send(Message::CancelPoll { id: self.id });
        }
    }
}

struct Driver {
    queues: Queues,
    polls: BTreeMap<PollId, oneshot::Sender<Polled>>,
    nexus: NexusRequests,
    context: NodeContext,
    clock: Clock,
    back: mpsc::Sender<Message>,
}

impl Driver {
    async fn run(mut self, mut inbox: mpsc::Receiver<Message>) {
        // An alarm that rings too early costs less than one that is set again for every message.
        let alarm = tokio::time::sleep(IDLE_WAKE);
        tokio::pin!(alarm);
        let mut deployments = self.context.deployments.changes();
        let mut cluster = self.context.cluster.clone();
        let mut settings = Arc::default();
        let (mut is_followed, mut time_slice) = (true, TimeSlice::default());
        let mut report = tokio::time::interval(REPORT_EVERY);
        report.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let wake = match self.queues.wake_at() {
                Time::NEVER => IDLE_WAKE,
                at => at.since(self.clock.time()).min(IDLE_WAKE),
            };
            let wake = Instant::now() + wake;
            if wake < alarm.deadline() || alarm.is_elapsed() {
                alarm.as_mut().reset(wake);
            }
            tokio::select! {
                message = inbox.recv() => match message {
                    Some(message) => self.handle(message),
                    None => return,
                },
                _ = report.tick() => self.report(),
                Ok(()) = deployments.changed() => self.place_anew(),
                () = &mut alarm => self.queues.expire(self.clock.time()),
                changed = cluster.changed(), if is_followed => is_followed = changed.is_ok(),
            }
            let began = Instant::now();
            let latest = cluster.borrow_and_update().task_queues.clone();
            if !Arc::ptr_eq(&settings, &latest) {
                settings = latest;
                self.queues.configure(self.clock.time(), configs(&settings));
            }
            for message in std::iter::from_fn(|| inbox.try_recv().ok()).take(TURN_MESSAGES_MAX) {
                self.handle(message);
            }
            while let Some(output) = self.queues.poll_output() {
                self.carry_out(output);
            }
            time_slice.spend(began).await;
        }
    }

    fn report(&self) {
        self.context.work_metrics.set_backlogs(self.queues.backlogs(self.clock.time()).collect());
    }

    fn handle(&mut self, message: Message) {
        let now = self.clock.time();
        match message {
            Message::Offer { key, task } => match self.place(&key, &task) {
                Some(version) => {
                    let key = QueueKey { version, ..key };
                    self.context.work_metrics.task_offered(key.kind);
                    if key.kind != QueueKind::Sticky && !self.queues.is_polled(now, &key) {
                        self.context.work_metrics.task_unpolled(key.kind);
                    }
                    self.queues.offer(now, &key, task);
                }
                None => self.reject(task, Rejection::NoPoller),
            },
            Message::Poll { key, poller, reply } => {
                self.polls.insert(poller.id, reply);
                self.poll(now, &key, poller);
            }
            Message::CancelPoll { id } => {
                self.polls.remove(&id);
                self.queues.cancel_poll(now, id);
            }
            Message::Taken { matched, task } => {
                let (id, backlog, poll_delta) =
                    (matched.poller.id, matched.backlog_count_hint, matched.poll_delta);
                // An SDK that stops reads no answer behind the first empty one, which has left already.
                let has_stopped = self.queues.has_shut_down(&matched.queue, &matched.poller);
                let delivery = self.delivery(matched, &task);
                if has_stopped {
                    drop(delivery);
                    self.answer(id, Polled::Empty);
                } else {
                    self.answer(id, Polled::Task { task, backlog, poll_delta, delivery });
                }
            }
            Message::Returned { matched } => {
                let Match { queue, task, .. } = *matched;
                self.queues.match_failed(now, &queue, &task.key);
                match task.key.task {
                    OfferedTask::Nexus { .. } => self.queues.offer(now, &queue, task),
                    _ => self.handle(Message::Offer { key: queue, task }),
                }
            }
            Message::Gone { matched } => {
                self.queues.match_failed(now, &matched.queue, &matched.task.key);
                if self.polls.contains_key(&matched.poller.id) {
                    self.poll(now, &matched.queue, matched.poller);
                }
            }
            Message::WorkersAbsent { key } => self.queues.workers_absent(now, &key),
            Message::StickyWorkers { normal, reply } => {
                let _ = reply.send(self.queues.sticky_workers(now, &normal));
            }
            Message::ShutDownWorker(WorkerShutdown { namespace_id, sticky_queue, worker_instance_key }) => {
                self.queues.shut_down_worker(now, &namespace_id, &worker_instance_key, &sticky_queue);
            }
            Message::Describe { key, all_versions, reply } => {
                let _ = reply.send(self.queues.describe(now, &key, all_versions));
            }
            Message::Nexus { dispatch, reply } => {
                if let Some((key, task)) = self.nexus.wait(now, *dispatch, reply) {
                    self.queues.offer(now, &key, task);
                }
            }
            Message::AnswerNexus { namespace_id, id, answered, reply } => {
                let _ = reply.send(self.nexus.is_for(&namespace_id, id) && self.nexus.answer(id, *answered));
            }
            Message::Moved => {
                let context = self.context.clone();
                let moved = |key: &QueueKey| context.router.queue_home(key) != Some(context.me);
                self.queues.close_where(now, moved);
                self.nexus.forget_where(moved);
            }
            Message::Drain => {
                self.queues.close_where(now, |_| true);
                self.nexus.forget_where(|_| true);
            }
        }
    }

    /// The queue may have moved while the poll was on its way, or away with a task that it did not get. Then it ends
    /// like those that waited: no task would come for it here.
    fn poll(&mut self, now: Time, key: &QueueKey, poller: Poller) {
        if self.context.router.queue_home(key) == Some(self.context.me) {
            self.queues.poll(now, key, poller);
        } else {
            self.answer(poller.id, Polled::Empty);
        }
    }

    /// The version whose workers may have a task; nothing if it belongs into no sticky queue any more.
    fn place(&self, key: &QueueKey, task: &Task) -> Option<Option<Arc<WorkerVersion>>> {
        let directory = self.context.deployments.read();
        place(&directory, key, task)
    }

    /// Tasks wait where they belonged when they were offered: they go where they belong now.
    fn place_anew(&mut self) {
        let context = self.context.clone();
        let directory = context.deployments.read();
        self.queues.place_anew(self.clock.time(), |key, task| place(&directory, key, task));
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Match(matched) => self.take(matched),
            Output::PollerTimedOut { poller, .. } => self.answer(poller.id, Polled::Empty),
            Output::PollerRejected { poller, .. } => self.answer(poller.id, Polled::Rejected),
            Output::Silent { queue, runs } => self.look_for_workers(queue, runs),
            Output::TaskRejected { queue, task, reason: Rejection::Full } => self.send_back(&queue, task),
            Output::TaskRejected { task, reason, .. } => self.reject(task, reason),
        }
    }

    /// Tells a silent queue if its workers are gone.
    fn look_for_workers(&self, key: QueueKey, runs: Vec<RunKey>) {
        let (context, back) = (self.context.clone(), self.back.clone());
        tokio::spawn(async move {
            if silence::are_workers_absent(&context, &key, runs).await {
                let _ = back.send(Message::WorkersAbsent { key }).await;
            }
        });
    }

    fn answer(&mut self, id: PollId, polled: Polled) {
        if let Some(reply) = self.polls.remove(&id) {
            let _ = reply.send(polled);
        }
    }

    /// Asks the task's shard to hand it out to this poller.
    fn take(&mut self, matched: Match) {
        if let OfferedTask::Nexus { id } = matched.task.key.task {
            self.take_nexus(id, matched);
            return;
        }
        let context = self.context.clone();
        let back = self.back.clone();
        tokio::spawn(async move {
            let taken = take(&context, &matched).await;
            if let Ok(Some(_)) = &taken {
                let waited = context.clock.time().since(matched.task.queued_at);
                context.work_metrics.task_started(matched.queue.kind, waited);
            }
            // The task may be owed still, and its next offer minutes away.
            let unanswered = taken.is_err().then(|| matched.task.key.run.clone());
            let message = match taken {
                Ok(Some(task)) => Message::Taken { matched: Box::new(matched), task: Box::new(task) },
                Ok(None) | Err(_) => Message::Gone { matched: Box::new(matched) },
            };
            let _ = back.send(message).await;
            if let Some(run) = unanswered {
                ask_for_offer(&context, &run).await;
            }
        });
    }

    /// If the poll ends before it has the task, the shard takes the task back, and the queue has it again.
    fn delivery(&self, matched: Box<Match>, task: &HandedOut) -> Delivery {
        let token = match task {
            HandedOut::Workflow(task) => task.response.task_token.clone(),
            HandedOut::Activity(task) => task.task_token.clone(),
            HandedOut::Nexus(_) => Vec::new(),
        };
        let (context, back) = (self.context.clone(), self.back.clone());
        Delivery::new(move || {
            // There is no runtime when the node ends.
            let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
            runtime.spawn(async move {
                if let Ok(token) = TaskToken::decode(&token) {
                    let shard = context.router.shard_of_slot(token.workflow().slot());
                    // If the shard does not hear of it, the task times out.
                    let _ = rpc::send(&context, shard, NodeMessage::ReturnTask(token)).await;
                }
                let _ = back.send(Message::Returned { matched }).await;
            });
        })
    }

    /// A Nexus request is here already, unless its caller has given up.
    fn take_nexus(&mut self, id: u64, matched: Match) {
        let now = self.clock.time();
        match self.nexus.take(now, id) {
            Some(task) => self.handle(Message::Taken {
                matched: Box::new(matched),
                task: Box::new(HandedOut::Nexus(Box::new(task))),
            }),
            None => self.handle(Message::Gone { matched: Box::new(matched) }),
        }
    }

    /// There is no room for a task: its shard keeps it back.
    fn send_back(&mut self, queue: &QueueKey, task: Task) {
        if let OfferedTask::Nexus { id } = task.key.task {
            self.nexus.reject(id, Rejection::Full);
            return;
        }
        let (context, rejection) = (self.context.clone(), queue.has_no_room(task));
        let workflow = &rejection.run.workflow;
        let shard = context.router.shard_of(&workflow.namespace_id, &workflow.workflow_id);
        tokio::spawn(async move {
            // If the shard does not hear of it, it repeats the offer by itself.
            let _ = rpc::send(&context, shard, NodeMessage::QueueFull(rejection)).await;
        });
    }

    fn reject(&mut self, task: Task, reason: Rejection) {
        if let OfferedTask::Nexus { id } = task.key.task {
            self.nexus.reject(id, reason);
            return;
        }
        let context = self.context.clone();
        tokio::spawn(async move { rejected(&context, &task.key, reason).await });
    }
}

/// What was set for queues, as the queues know themselves.
fn configs(settings: &BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>) -> BTreeMap<QueueKey, Config> {
    let of = |settings: &TaskQueueSettings| {
        let kind = match TaskQueueType::try_from(settings.kind).ok()? {
            TaskQueueType::Workflow => QueueKind::Workflow,
            TaskQueueType::Activity => QueueKind::Activity,
            _ => return None,
        };
        Some((QueueKey::unversioned(&settings.namespace_id, &settings.name, kind), Config::of(settings)))
    };
    settings.values().filter_map(|settings| of(settings)).collect()
}

/// Asks the shard of a matched task to hand it out. None: it is no longer owed.
///
/// A leader that is lost may have written that an activity was started. The next one then hands it to this poller
/// alone, so it is asked as well: else the attempt, and its slot, would wait for their timeout.
async fn take(context: &NodeContext, matched: &Match) -> Result<Option<HandedOut>, Reject> {
    let routed = routed(&context.deployments.read(), matched);
    let mut repeat_until = None;
    loop {
        let take = matched.take(routed.clone());
        let shard = context.router.shard_of_slot(take.entity().slot());
        let Some(message) = NodeMessage::take(take) else { return Ok(None) };
        let is_sent = match context.router.place(shard) {
            Place::Here { .. } => true,
            Place::There { node, .. } => context.peers.up_for(node, Duration::ZERO),
            Place::Nowhere { .. } => false,
        };
        match rpc::send(context, shard, message).await {
            Ok(NodeReply::Task(task)) => return Ok(Some(task.into())),
            Ok(_) => return Ok(None),
            Err(lost @ Reject::Unavailable(_)) if matched.queue.kind == QueueKind::Activity => {
                let timeout = if is_sent { NEXT_LEADER_TIMEOUT } else { Duration::ZERO };
                if *repeat_until.get_or_insert(Instant::now() + timeout) <= Instant::now() {
                    return Err(lost);
                }
                tokio::time::sleep(NEXT_LEADER_PAUSE).await;
            }
            Err(reject) => return Err(reject),
        }
    }
}

/// A queue will not keep this task; its shard finds another way.
async fn rejected(context: &NodeContext, key: &TaskKey, reason: Rejection) {
    if !rpc::matters(reason) {
        return;
    }
    let workflow = &key.run.workflow;
    let shard = context.router.shard_of(&workflow.namespace_id, &workflow.workflow_id);
    let Some(request) = key.rejected(reason) else { return ask_for_offer(context, &key.run).await };
    if let Some(message) = NodeMessage::take((workflow.clone(), request).into()) {
        // If the shard does not hear of it, the task times out on the sticky queue instead.
        let _ = rpc::send(context, shard, message).await;
    }
}

/// The shard of a run offers its tasks again soon.
async fn ask_for_offer(context: &NodeContext, run: &RunKey) {
    let shard = context.router.shard_of_slot(run.workflow.slot());
    if rpc::send(context, shard, NodeMessage::OfferRejected { run: run.clone() }).await.is_err() {
        // Nobody leads the shard, as far as is known here. It may be this node all the same.
        context.offer_rejected(run);
    }
}
