//! The drivers of the task queues that this node owns; the counterpart of Temporal's matching
//! service.
//!
//! The queues are hashed by name to [`PARTITIONS`] tasks, each of which owns a sans-IO [`Queues`].
//! So all kinds and versions of a task queue are served by one task. A sticky queue has a name of
//! its own, and may be in another partition, just as it may be [on another node](sticky). Messages
//! about a worker or the whole node go to all partitions.
//!
//! Shards offer their pending tasks to the queues, and workers' polls wait in them. A match is only
//! a proposal: the worker receives the task after the task's shard has recorded it as started.
//! Queues are not durable. If one is lost or moves to another node, the shards offer their pending
//! tasks again.

mod delivery;
mod doubts;
mod driver;
mod nexus;
mod partitions;
mod queue_rpc;
mod shard_calls;
mod shard_rpc;
mod speculation;
mod sticky;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use everlog_api::backend::{NexusTaskOutcome, WorkerShutdown};
use everlog_common::{
    memory::MemoryBudget,
    tenant::{SharedBudget, Tenant},
};
use everlog_engine::{
    deployment::WorkerVersion,
    queue::{
        BacklogStats, Description, LastPoll, Match, PollId, Poller, QueueKey, Queues, Status,
        Summary, Task,
    },
    workflow::reply::WorkflowTaskReply,
};
use everlog_proto::api::workflowservice::v1::{
    PollActivityTaskQueueResponse, PollNexusTaskQueueResponse,
};
use everlog_state::{
    base::reject::Reject,
    task::{Notice, Offer},
};
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId},
    key::slot,
    time::Time,
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use self::{driver::Driver, partitions::Partitions, queue_rpc::OfferTask, sticky::Hosts};
use super::{
    context::NodeContext,
    nexus::NexusDispatch,
    rpc::Handlers,
    shares::{self, Sender},
};

pub use self::queue_rpc::QueueName;

/// The number of drivers on a node.
const PARTITIONS: usize = 8;
/// Capacity of a driver's mailbox, in messages. Beyond their share, the polls of a namespace are
/// rejected, and its offers are retried.
const MAILBOX_CAPACITY: usize = 80 * 1024;
/// Maximum number of offers in flight to other nodes. Further tasks are offered again later.
const REMOTE_OFFERS_MAX: usize = 6144;
/// Interval at which the backlog metrics are updated.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// The time in which shards repeat their offers, and workers their polls, after a queue has moved.
const REFILL_TIME: Duration = Duration::from_millis(2_500);

/// A task on its way to a worker.
#[derive(Clone, Debug)]
pub enum DispatchedTask {
    Workflow(Box<WorkflowTaskReply>),
    Activity(Box<PollActivityTaskQueueResponse>),
    Nexus(Box<PollNexusTaskQueueResponse>),
}

/// The outcome of a poll.
pub enum Polled {
    Task {
        task: Box<DispatchedTask>,
        backlog: i64,
        poll_delta: i32,
    },
    /// The poll timed out, the worker is shutting down, or the queue has moved. The worker polls
    /// again.
    Empty,
    /// A task may have started for the poll, and must not reach its worker. The attempt fails, so that
    /// its delivery is abandoned.
    Lost,
    /// The namespace has too many polls or queues.
    Rejected,
}

enum Message {
    Offer {
        key: QueueKey,
        task: Task,
    },
    Notify {
        key: QueueKey,
        task: Task,
        notice: Notice,
    },
    Poll {
        key: QueueKey,
        poller: Poller,
        reply: oneshot::Sender<Polled>,
    },
    CancelPoll {
        id: PollId,
    },
    /// The origin of a matched poll is up, and the task is a Nexus request.
    StartNexus {
        id: u64,
        matched: Box<Match>,
    },
    Started {
        matched: Box<Match>,
        task: Box<DispatchedTask>,
        /// Whether the poll's origin is still up.
        is_admitted: bool,
    },
    /// The task was not started, because the poll's origin is down.
    NotAdmitted {
        matched: Box<Match>,
    },
    /// The node that the workers of some polls have called is down.
    OriginDown(NodeId),
    /// A started task reached no worker, and is pending again.
    Returned {
        key: QueueKey,
        task: Task,
    },
    /// The task may have started.
    InDoubt {
        matched: Box<Match>,
    },
    /// The matched task could not be started; the poller keeps waiting.
    NotStarted {
        matched: Box<Match>,
    },
    ShutDownWorker(Arc<WorkerShutdown>),
    /// Reads the queues at the current time.
    Read(Box<dyn FnOnce(&Queues, Time) + Send + Sync>),
    Backlogs {
        reply: oneshot::Sender<Vec<BacklogStats>>,
    },
    Summaries {
        /// The namespace ids, and the name of the queues if only one is wanted.
        selection: Arc<(BTreeSet<NamespaceId>, Option<String>)>,
        reply: oneshot::Sender<Vec<(QueueKey, Summary)>>,
    },
    Nexus {
        dispatch: Weak<NexusDispatch>,
        reply: oneshot::Sender<NexusTaskOutcome>,
    },
    /// A worker's response to a Nexus task.
    CompleteNexus {
        namespace_id: NamespaceId,
        id: u64,
        outcome: Box<NexusTaskOutcome>,
        /// Whether the caller was still waiting.
        reply: oneshot::Sender<bool>,
    },
    /// Leadership has changed: close the queues that this node no longer owns, and expect offers of
    /// tasks that have started.
    Moved,
    /// Another node has become the host of a sticky queue.
    Close {
        key: QueueKey,
    },
    Drain,
}

/// A handle to the task queues of this node. Cheap to clone.
#[derive(Clone)]
pub struct Matching {
    context: NodeContext,
    /// By partition.
    inboxes: Arc<[Sender<Message>; PARTITIONS]>,
    partitions: Arc<Partitions>,
    hosts: Hosts,
    next_poll: Arc<AtomicU64>,
    /// The time of the last leader change.
    moved_at: watch::Sender<Instant>,
    remote_offers: SharedBudget,
    /// The memory of the Nexus requests, by the namespace of their handler.
    nexus_bytes: SharedBudget,
}

/// The partition of a task queue. A shard has adjacent slots, so the queues of any node spread over
/// all partitions.
fn partition_of(namespace_id: &NamespaceId, name: &str) -> usize {
    slot(namespace_id, name).index() % PARTITIONS
}

/// Spawns the drivers, and registers the RPCs between queues and shards.
pub fn start(context: NodeContext, memory: MemoryBudget, handlers: &mut Handlers) -> Matching {
    let partitions = Arc::new(Partitions::default());
    let hosts = Hosts::new(context.clone());
    let inboxes = Arc::new(std::array::from_fn(|partition| {
        let (inbox, receiver) = shares::channel(MAILBOX_CAPACITY);
        let driver = Driver::new(
            partition,
            partitions.clone(),
            hosts.clone(),
            memory.queue_bytes() / PARTITIONS,
            context.clone(),
            inbox.clone(),
        );
        tokio::spawn(driver.run(receiver));
        inbox
    }));

    let remote_offers = SharedBudget::new(REMOTE_OFFERS_MAX);
    let nexus_bytes = SharedBudget::new(memory.message_bytes());
    let matching = Matching {
        context,
        inboxes,
        partitions,
        hosts,
        next_poll: Arc::default(),
        moved_at: watch::Sender::new(Instant::now()),
        remote_offers,
        nexus_bytes,
    };

    shard_rpc::register(handlers, &matching.context);
    queue_rpc::register(handlers, &matching);
    sticky::register(handlers, &matching);
    delivery::register(handlers, &matching.context);
    handlers.add(&matching, async |matching, dispatch| Ok(matching.dispatch_nexus(dispatch).await));
    matching
}

impl Matching {
    fn inbox(&self, key: &QueueKey) -> &Sender<Message> {
        &self.inboxes[partition_of(&key.namespace_id, &key.name)]
    }

    async fn broadcast(&self, message: impl Fn() -> Message) {
        for inbox in self.inboxes.iter() {
            inbox.send_reserved(message()).await;
        }
    }

    /// Passes an offer or a notice to a queue of this node. Returns false if the mailbox is full.
    fn try_offer(&self, OfferTask { shard, offer, notice }: OfferTask) -> bool {
        let (key, task) = Task::offered(shard, offer);
        let inbox = self.inbox(&key);
        let namespace_id = key.namespace_id.clone();
        let message = match notice {
            None => Message::Offer { key, task },
            Some(notice) => Message::Notify { key, task, notice },
        };
        inbox.try_send(&namespace_id, message).is_ok()
    }

    /// Like [`Self::try_offer`], for a node that has looked this one up as the owner.
    async fn accept_offer(&self, offer: OfferTask) -> Result<(), Reject> {
        // This node may have been the queue's host before it was restarted.
        if let Some(key) = sticky::queue_of(&offer.offer)
            && !self.hosts.knows_host(&key)
        {
            // Without a reply, the driver has the task offered again.
            let _ = Box::pin(self.find_host(&key)).await;
        }

        let overloaded = || Reject::Overloaded("too many tasks wait for this node's queues".into());
        if self.try_offer(offer) { Ok(()) } else { Err(overloaded()) }
    }

    /// Sends a pending task of a local shard, or a notice about it, to the owner of its queue.
    pub fn offer(&self, shard: ShardId, offer: Offer, notice: Option<Notice>) {
        // The effect of a lost notice ends with a lease.
        let run = notice.is_none().then(|| offer.run.clone());

        let is_sent = self.send_offer(OfferTask { shard, offer, notice });
        if !is_sent && let Some(run) = run {
            self.context.offer_again(&run);
        }
    }

    /// Returns false if the offer could not be sent.
    fn send_offer(&self, offer: OfferTask) -> bool {
        let router = &self.context.router;
        let me = self.context.me();

        let Some(sticky_queue) = sticky::queue_of(&offer.offer) else {
            let shard = router.shard_of(&offer.offer.run.workflow.namespace_id, &offer.offer.queue);
            return match router.leader(shard) {
                None => false,
                Some(owner) if owner == me => self.try_offer(offer),
                Some(owner) => self.spawn_offer(offer, ready(Ok(owner))),
            };
        };

        match self.hosts.recent(&sticky_queue) {
            Some(host) if host == me => self.try_offer(offer),
            // Sticky tasks have no backlog that could flood the link, and are offered again soon.
            Some(host) => {
                self.context.rpc.send_one_way(host, &offer)
                    || self.spawn_offer(offer, ready(Ok(host)))
            }
            None => {
                let matching = self.clone();
                self.spawn_offer(offer, async move { matching.find_host(&sticky_queue).await })
            }
        }
    }

    /// Sends an offer as a call with a reply. Returns false if too many of those are in flight.
    fn spawn_offer(
        &self,
        offer: OfferTask,
        owner: impl Future<Output = Result<NodeId, Reject>> + Send + 'static,
    ) -> bool {
        let tenant = Tenant::named(&offer.offer.run.workflow.namespace_id);
        let Some(permit) = self.remote_offers.try_acquire(&tenant, 1) else { return false };

        let context = self.context.clone();
        let run = offer.notice.is_none().then(|| offer.offer.run.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let sent = async { context.rpc.call(owner.await?, offer).await };
            // An overloaded owner gets the task again with the shard's periodic offer.
            if let (Err(Reject::Unavailable(_)), Some(run)) = (sent.await, run) {
                context.offer_again(&run);
            }
        });
        true
    }

    /// Waits for a task. Dropping the future cancels the poll.
    pub async fn poll(&self, key: QueueKey, mut poller: Poller) -> Polled {
        poller.id = self.next_poll.fetch_add(1, Ordering::Relaxed);
        let (reply, response) = oneshot::channel();
        let id = poller.id;
        let inbox = self.inbox(&key);
        let namespace_id = key.namespace_id.clone();
        if inbox.try_send(&namespace_id, Message::Poll { key, poller, reply }).is_err() {
            return Polled::Rejected;
        }

        let guard = CancelOnDrop { id, namespace_id, inbox: inbox.clone(), armed: true };
        let polled = response.await.unwrap_or(Polled::Empty);
        guard.disarm();
        polled
    }

    pub async fn shut_down_worker(&self, worker: WorkerShutdown) {
        let worker = self.partitions.announce(worker);
        for inbox in self.inboxes.iter() {
            inbox.send(&worker.namespace_id, Message::ShutDownWorker(worker.clone())).await;
        }
    }

    /// Describes all versions of a queue together, or only the key's version.
    pub async fn describe(&self, key: QueueKey, all_versions: bool) -> Option<Description> {
        self.read_queue(key, move |queues, now, key| queues.describe(now, key, all_versions))
            .await
            .flatten()
    }

    /// Describes each version of a queue that has been used recently.
    pub async fn describe_versions(
        &self,
        key: QueueKey,
    ) -> Result<BTreeMap<Option<WorkerVersion>, Description>, Reject> {
        self.read_queue(key, Queues::describe_versions).await.ok_or_else(stopped)
    }

    pub async fn status(&self, key: QueueKey) -> Option<Status> {
        self.read_queue(key, Queues::status).await
    }

    pub async fn last_polls(
        &self,
        key: QueueKey,
        identities: BTreeSet<String>,
    ) -> Option<BTreeMap<String, LastPoll>> {
        self.read_queue(key, move |queues, now, key| queues.last_polls(now, key, &identities)).await
    }

    /// See [`Queues::statuses`]. The messages count against the mailbox share of `namespace_id`.
    pub async fn statuses(
        &self,
        namespace_id: &NamespaceId,
        is_wanted: impl Fn(&QueueKey) -> bool + Clone + Send + Sync + 'static,
    ) -> Result<Vec<(QueueKey, Status)>, Reject> {
        let mut all = Vec::new();
        for inbox in self.inboxes.iter() {
            let is_wanted = is_wanted.clone();
            let statuses =
                read(inbox, namespace_id, |queues, now| queues.statuses(now, is_wanted)).await;
            all.extend(statuses.ok_or_else(stopped)?);
        }
        Ok(all)
    }

    async fn read_queue<T: Send + 'static>(
        &self,
        key: QueueKey,
        reader: impl FnOnce(&Queues, Time, &QueueKey) -> T + Send + Sync + 'static,
    ) -> Option<T> {
        read(self.inbox(&key), &key.namespace_id.clone(), move |queues, now| {
            reader(queues, now, &key)
        })
        .await
    }

    /// Waits for a worker's response to a Nexus request; see [`super::nexus::dispatch`].
    async fn dispatch_nexus(&self, dispatch: NexusDispatch) -> NexusTaskOutcome {
        let within = dispatch.within;
        let inbox = self.inbox(&dispatch.key());
        let (reply, response) = oneshot::channel();
        let permit = self
            .nexus_bytes
            .try_acquire(&Tenant::named(&dispatch.namespace_id), nexus::bytes_of(&dispatch));
        let dispatch = Arc::new(dispatch);
        let message = Message::Nexus { dispatch: Arc::downgrade(&dispatch), reply };
        if permit.is_none() || inbox.try_send(&dispatch.namespace_id, message).is_err() {
            return NexusTaskOutcome::Moved;
        }

        match tokio::time::timeout(within, response).await {
            Ok(outcome) => outcome.unwrap_or(NexusTaskOutcome::Moved),
            Err(_) => NexusTaskOutcome::TimedOut,
        }
    }

    /// Delivers a worker's response. Returns whether the caller was still waiting.
    pub async fn complete_nexus(
        &self,
        namespace_id: &NamespaceId,
        id: u64,
        outcome: NexusTaskOutcome,
    ) -> bool {
        let (reply, response) = oneshot::channel();
        let message = Message::CompleteNexus {
            namespace_id: namespace_id.clone(),
            id,
            outcome: Box::new(outcome),
            reply,
        };
        let inbox = &self.inboxes[nexus::partition_of(id, PARTITIONS)];
        inbox.send(namespace_id, message).await;
        response.await.unwrap_or(false)
    }

    /// Signals that the owners of queues may have changed.
    pub async fn moved(&self) {
        self.moved_at.send_replace(Instant::now());
        self.broadcast(|| Message::Moved).await;
    }

    /// Waits until the queues that moved in the last leader change have probably got their tasks
    /// and polls again.
    pub async fn refilled(&self) {
        let moved_at = *self.moved_at.borrow();
        tokio::time::sleep_until(moved_at + REFILL_TIME).await;
    }

    /// Resolves when a driver has exited, on shutdown or after a panic.
    pub async fn closed(&self) {
        futures::future::select_all(self.inboxes.iter().map(|inbox| Box::pin(inbox.closed())))
            .await;
    }

    /// Completes all waiting polls with empty responses.
    pub async fn drain(&self) {
        self.hosts.drain();
        self.broadcast(|| Message::Drain).await;
    }

    /// Summarizes this node's queues in some namespaces, or only those with `name`.
    pub async fn summaries(
        &self,
        namespace_ids: BTreeSet<NamespaceId>,
        name: Option<String>,
    ) -> Result<Vec<(QueueKey, Summary)>, Reject> {
        let selection = Arc::new((namespace_ids, name));
        let mut summaries = Vec::new();
        for inbox in self.inboxes.iter() {
            let (reply, response) = oneshot::channel();
            inbox.send_reserved(Message::Summaries { selection: selection.clone(), reply }).await;
            summaries.extend(response.await.map_err(|_| stopped())?);
        }
        Ok(summaries)
    }

    /// Updates the backlog metrics from all partitions. Runs forever.
    pub async fn report_backlogs(self) {
        loop {
            let mut backlogs = Vec::new();
            for inbox in self.inboxes.iter() {
                let (reply, response) = oneshot::channel();
                inbox.send_reserved(Message::Backlogs { reply }).await;
                // A driver that has exited has no backlog, and stops the node.
                let Ok(of_partition) = response.await else { continue };
                backlogs.extend(of_partition);
            }

            self.context.metrics.set_backlogs(backlogs);
            tokio::time::sleep(REPORT_EVERY).await;
        }
    }
}

/// The error of a read whose driver has exited.
fn stopped() -> Reject {
    Reject::Unavailable("the task queues of this node have stopped".into())
}

/// Runs `reader` in a driver. Returns `None` if that has exited.
async fn read<T: Send + 'static>(
    inbox: &Sender<Message>,
    namespace_id: &NamespaceId,
    reader: impl FnOnce(&Queues, Time) -> T + Send + Sync + 'static,
) -> Option<T> {
    let (reply, response) = oneshot::channel();
    inbox
        .send(
            namespace_id,
            Message::Read(Box::new(|queues, now| drop(reply.send(reader(queues, now))))),
        )
        .await;
    response.await.ok()
}

struct CancelOnDrop {
    id: PollId,
    namespace_id: NamespaceId,
    inbox: Sender<Message>,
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
            let _ = self.inbox.try_send(&self.namespace_id, Message::CancelPoll { id: self.id });
        }
    }
}
