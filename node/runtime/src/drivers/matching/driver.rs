//! The task of one partition: it feeds its mailbox to the [`Queues`], and performs their outputs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_admission::{Priority, Work};
use everlog_api::backend::WorkerShutdown;
use everlog_common::time_slice::TimeSlice;
use everlog_engine::{
    cluster::{TaskQueueId, TaskQueueSettings},
    deployment::WorkerVersion,
    queue::{
        Config, Match, Output, PollId, Poller, QueueKey, QueueKind, Queues, Rejection, Task, place,
    },
    sticky::Placement,
};
use everlog_proto::api::enums::v1::TaskQueueType;
use everlog_state::{
    base::token::{DeliveryId, TaskToken},
    task::OfferedTask,
};
use everlog_types::{id::NodeId, time::Time};
use tokio::{sync::oneshot, time::Instant};

use super::{
    DispatchedTask, Message, PARTITIONS, Polled,
    delivery::admit,
    nexus::NexusRequests,
    partition_of,
    partitions::Partitions,
    shard_calls::{StartError, report_rejected, request_offer, start_task},
    sticky::Hosts,
};
use crate::drivers::{
    context::NodeContext,
    shares::{Receiver, Sender},
    state_machine::Started,
};

/// Maximum number of messages handled before outputs are performed.
const BATCH_MESSAGES_MAX: usize = 1024;
/// Maximum time that an idle driver sleeps.
const IDLE_WAKE: Duration = Duration::from_secs(60);

pub(super) struct Driver {
    partition: usize,
    partitions: Arc<Partitions>,
    hosts: Hosts,
    queues: Queues,
    /// The origin and the caller of each poll that waits, or whose task is being started.
    polls: BTreeMap<PollId, (NodeId, oneshot::Sender<Polled>)>,
    nexus: NexusRequests,
    context: NodeContext,
    mailbox: Sender<Message>,
}

impl Driver {
    pub(super) fn new(
        partition: usize,
        partitions: Arc<Partitions>,
        hosts: Hosts,
        queue_bytes: usize,
        context: NodeContext,
        mailbox: Sender<Message>,
    ) -> Driver {
        Driver {
            partition,
            partitions,
            hosts,
            queues: Queues::with_memory(queue_bytes),
            polls: BTreeMap::new(),
            nexus: NexusRequests::new(partition, PARTITIONS),
            context,
            mailbox,
        }
    }

    pub(super) async fn run(mut self, mut inbox: Receiver<Message>) {
        // A spurious wakeup is cheaper than resetting the timer for every message.
        let timer = tokio::time::sleep(IDLE_WAKE);
        tokio::pin!(timer);

        let mut deployments = self.context.machine.deployments().changes();
        let mut cluster = self.context.cluster.clone();
        let mut settings = Arc::new(BTreeMap::new());
        let mut suspended = Arc::default();
        let mut is_watching = true;
        let mut time_slice = TimeSlice::default();

        loop {
            let wake = match self.queues.wake_at() {
                Time::NEVER => IDLE_WAKE,
                at => at.since(self.context.clock.time()).min(IDLE_WAKE),
            };
            let wake = Instant::now() + wake;
            if wake < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wake);
            }

            tokio::select! {
                message = inbox.recv() => match message {
                    Some((message, _)) => self.handle(message),
                    None => return,
                },
                Ok(()) = deployments.changed() => self.reroute(),
                () = &mut timer => self.queues.expire(self.context.clock.time()),
                changed = cluster.changed(), if is_watching => is_watching = changed.is_ok(),
            }

            let began = Instant::now();
            let latest = cluster.borrow_and_update().clone();
            if !Arc::ptr_eq(&suspended, &latest.suspended) {
                suspended = latest.suspended.clone();
                self.close_where(|key| suspended.contains(&key.namespace_id));
            }
            if !Arc::ptr_eq(&settings, &latest.task_queues) {
                let changed = changed_configs(&settings, &latest.task_queues, self.partition);
                self.queues.configure(self.context.clock.time(), changed);
                settings = latest.task_queues.clone();
            }

            for (message, _) in
                std::iter::from_fn(|| inbox.try_recv().ok()).take(BATCH_MESSAGES_MAX)
            {
                self.handle(message);
            }
            while let Some(output) = self.queues.poll_output() {
                self.perform(output);
            }
            time_slice.spend(began).await;
        }
    }

    fn handle(&mut self, message: Message) {
        let now = self.context.clock.time();
        match message {
            Message::Offer { key, task } if self.is_moving(now, &key) => {
                self.reject(task, Rejection::Moved);
            }
            Message::Offer { key, task } => match self.place(&key, &task) {
                Some(version) => {
                    let key = QueueKey { version, ..key };
                    self.context.metrics.task_offered(key.kind);
                    if key.kind != QueueKind::Sticky && !self.queues.is_polled(now, &key) {
                        self.context.metrics.task_unpolled(&key);
                    }
                    self.queues.offer(now, &key, task);
                }
                None => self.reject(task, Rejection::NoPoller),
            },
            Message::Notify { key, task, notice } => {
                if let Some(version) = self.place(&key, &task) {
                    self.queues.notify(now, &QueueKey { version, ..key }, &task, notice);
                }
            }
            Message::Poll { key, poller, reply } => {
                let origin = delivery_of(&poller).origin;
                if origin != self.context.me() {
                    self.context.machine.deliveries().with(|machine| machine.polled(origin));
                }
                self.polls.insert(poller.id, (origin, reply));
                self.poll(now, &key, poller);
            }
            Message::CancelPoll { id } => {
                self.polls.remove(&id);
                self.queues.cancel_poll(now, id);
            }
            Message::OriginDown(node) => {
                for (id, (_, reply)) in self.polls.extract_if(.., |_, poll| poll.0 == node) {
                    self.queues.cancel_poll(now, id);
                    let _ = reply.send(Polled::Lost);
                }
            }
            Message::StartNexus { id, matched } => match self.nexus.poll_response(now, id) {
                Some(task) => {
                    let task = Box::new(DispatchedTask::Nexus(Box::new(task)));
                    self.handle(Message::Started { matched, task, is_admitted: true });
                }
                // Its caller has given up.
                None => self.handle(Message::NotStarted { matched }),
            },
            Message::Started { matched, task, is_admitted } => {
                let waited = now.since(matched.task.queued_at);
                self.context.metrics.task_started(&matched, waited);
                self.context.load.task_started(&matched, waited);
                self.context.admission.observe_task(waited);

                let id = matched.poller.id;
                let backlog = matched.backlog_count_hint;
                let poll_delta = matched.poll_delta;
                // An SDK that is shutting down ignores all responses after the first empty one,
                // which has been sent.
                let has_stopped = self.queues.has_shut_down(&matched.queue, &matched.poller)
                    || self.partitions.is_shutting_down(
                        &matched.queue.namespace_id,
                        &matched.poller.worker_instance_key,
                    );
                let delivery = delivery_of(&matched.poller);
                self.hold(delivery, *matched, &task);

                let is_wanted = is_admitted && !has_stopped;
                let polled = if is_wanted {
                    Polled::Task { task, backlog, poll_delta }
                } else {
                    Polled::Lost
                };
                let is_received =
                    self.polls.remove(&id).is_some_and(|(_, reply)| reply.send(polled).is_ok());
                // A poll that still waits abandons its delivery itself when it fails.
                if !is_received {
                    self.context.machine.deliveries().with(|machine| machine.abandon(delivery));
                }
            }
            Message::NotAdmitted { matched } => {
                let Match { queue: key, task, poller, .. } = *matched;
                self.respond(poller.id, Polled::Lost);
                self.handle(Message::Returned { key, task });
            }
            Message::InDoubt { matched } => {
                self.queues.match_failed(now, &matched.queue, &matched.task);
                self.respond(matched.poller.id, Polled::Lost);
            }
            Message::Returned { key: queue, task } => {
                self.queues.match_failed(now, &queue, &task);
                let is_here = is_owned(&self.context, &self.hosts, &queue);
                match queue.kind {
                    QueueKind::Nexus if is_here => self.queues.offer(now, &queue, task),
                    // A sticky queue that has moved rejects the task, which is then offered again.
                    kind if is_here || kind == QueueKind::Sticky => {
                        self.handle(Message::Offer { key: queue, task });
                    }
                    // The next owner gets its own offers.
                    _ => {}
                }
            }
            Message::NotStarted { matched } => {
                self.queues.match_failed(now, &matched.queue, &matched.task);
                if self.polls.contains_key(&matched.poller.id) {
                    self.poll(now, &matched.queue, matched.poller);
                }
            }
            Message::ShutDownWorker(worker) => {
                let WorkerShutdown { namespace_id, sticky_queue, worker_instance_key } = &*worker;
                self.queues.shut_down_worker(now, namespace_id, worker_instance_key, sticky_queue);
            }
            Message::Read(read) => read(&self.queues, now),
            Message::Backlogs { reply } => {
                let _ = reply.send(self.queues.backlogs(now).collect());
            }
            Message::Summaries { selection, reply } => {
                let (namespace_ids, name) = &*selection;
                let summaries = namespace_ids
                    .iter()
                    .flat_map(|id| self.queues.summaries(now, id, name.as_deref()));
                let _ = reply.send(summaries.collect());
            }
            Message::Nexus { dispatch, reply } => {
                if let Some((key, task)) = self.nexus.wait(now, &dispatch, reply) {
                    let version = self.place(&key, &task).flatten();
                    self.queues.offer(now, &QueueKey { version, ..key }, task);
                }
            }
            Message::CompleteNexus { namespace_id, id, outcome, reply } => {
                let _ = reply.send(
                    self.nexus.is_for(&namespace_id, id) && self.nexus.complete(id, *outcome),
                );
            }
            Message::Moved => {
                let context = self.context.clone();
                let hosts = self.hosts.clone();
                self.close_where(|key| !is_owned(&context, &hosts, key));
                self.queues.forget_matches();
            }
            Message::Close { key } => self.close_where(|other| other.is_same_task_queue(&key)),
            Message::Drain => self.close_where(|_| true),
        }
    }

    /// Completes the polls of some queues with empty responses, and drops their tasks.
    fn close_where(&mut self, closes: impl Fn(&QueueKey) -> bool) {
        self.queues.close_where(self.context.clock.time(), &closes);
        self.nexus.drop_where(&closes);
    }

    /// Enqueues a poll. If the queue has moved meanwhile, no task would ever arrive here, so the
    /// poll completes empty.
    fn poll(&mut self, now: Time, key: &QueueKey, poller: Poller) {
        if is_owned(&self.context, &self.hosts, key) {
            self.queues.poll(now, key, poller);
        } else {
            self.respond(poller.id, Polled::Empty);
        }
    }

    /// Whether a sticky queue is on another node, is leaving this one, or has not yet got the poll
    /// that claimed it. Its lack of pollers then says nothing about its worker.
    fn is_moving(&self, now: Time, key: &QueueKey) -> bool {
        if key.kind != QueueKind::Sticky {
            return false;
        }

        match self.hosts.placement(key) {
            Placement::Elsewhere | Placement::Leaving => true,
            Placement::Arriving => self.queues.describe_versions(now, key).is_empty(),
            Placement::Unclaimed | Placement::Hosted => false,
        }
    }

    /// The worker version that a task is routed to. `None` if the task must leave its sticky queue.
    fn place(&self, key: &QueueKey, task: &Task) -> Option<Option<Arc<WorkerVersion>>> {
        let directory = self.context.machine.deployments().read();
        place(&directory, key, task)
    }

    /// Routes the waiting tasks again, after a deployment has changed.
    fn reroute(&mut self) {
        let context = self.context.clone();
        let directory = context.machine.deployments().read();
        self.queues.reassign_versions(self.context.clock.time(), &directory);
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Match(matched) => self.dispatch(matched),
            Output::PollerTimedOut { poller, .. } => self.respond(poller.id, Polled::Empty),
            Output::PollerRejected { poller, .. } => self.respond(poller.id, Polled::Rejected),
            Output::TaskRejected { task, reason, .. } => self.reject(task, reason),
        }
    }

    fn respond(&mut self, id: PollId, polled: Polled) {
        if let Some((_, reply)) = self.polls.remove(&id) {
            let _ = reply.send(polled);
        }
    }

    /// Starts a matched task in the background, and reports the outcome to this driver.
    fn dispatch(&self, matched: Match) {
        let context = self.context.clone();
        let mailbox = self.mailbox.clone();
        tokio::spawn(async move {
            let namespace_id = matched.queue.namespace_id.clone();
            let origin = delivery_of(&matched.poller).origin;
            let matched = Box::new(matched);
            if !admit(&context, origin).await {
                return mailbox.send(&namespace_id, Message::NotAdmitted { matched }).await;
            }
            // A Nexus task has no shard: its request waits in the driver.
            if let OfferedTask::Nexus { id } = matched.task.key.task {
                return mailbox.send(&namespace_id, Message::StartNexus { id, matched }).await;
            }

            let seats = context.admission.admit(Work::new(&namespace_id, Priority::Continue)).await;
            let started = seats.hold(start_task(&context, &matched)).await;
            // The task may still be pending, and its next periodic offer minutes away.
            let failed = started.is_err().then(|| matched.task.key.run.clone());

            let message = match started {
                Ok(Some(task)) => {
                    // The start may have taken long. Until the response leaves, the task can still
                    // return without the origin's word.
                    let is_admitted = admit(&context, origin).await;
                    Message::Started { matched, task: Box::new(task), is_admitted }
                }
                Ok(None) | Err(StartError::NotStarted) => Message::NotStarted { matched },
                Err(StartError::InDoubt) => Message::InDoubt { matched },
            };
            mailbox.send(&namespace_id, message).await;
            if let Some(run) = failed {
                request_offer(&context, &run).await;
            }
        });
    }

    /// Holds a started task, so that it returns to its shard and its queue if its poll fails.
    fn hold(&self, delivery: DeliveryId, matched: Match, task: &DispatchedTask) {
        let token = match task {
            DispatchedTask::Workflow(task) => TaskToken::decode(&task.response.task_token).ok(),
            DispatchedTask::Activity(task) => TaskToken::decode(&task.task_token).ok(),
            DispatchedTask::Nexus(_) => None,
        };

        let queued = Some(Box::new((matched.queue, matched.task)));
        self.context.machine.deliveries().hold(delivery, Started { token, queued });
    }

    fn reject(&mut self, task: Task, reason: Rejection) {
        if let OfferedTask::Nexus { id } = task.key.task {
            self.nexus.reject(id, reason);
            return;
        }
        let context = self.context.clone();
        tokio::spawn(async move { report_rejected(&context, &task.key, reason).await });
    }
}

fn delivery_of(poller: &Poller) -> DeliveryId {
    DeliveryId::of(&poller.request_id).expect("the API gives each poll the id of its delivery")
}

/// Whether a queue belongs on this node.
fn is_owned(context: &NodeContext, hosts: &Hosts, key: &QueueKey) -> bool {
    match key.kind {
        QueueKind::Sticky => hosts.placement(key) != Placement::Elsewhere,
        _ => context.router.queue_owner(key) == Some(context.me()),
    }
}

/// The configuration of each task queue of a partition whose settings were added, changed or
/// deleted.
fn changed_configs(
    before: &BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>,
    after: &BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>,
    partition: usize,
) -> BTreeMap<QueueKey, Config> {
    let config = |id @ (namespace_id, name, kind): &TaskQueueId| {
        let kind = match TaskQueueType::try_from(*kind).ok()? {
            TaskQueueType::Workflow => QueueKind::Workflow,
            TaskQueueType::Activity => QueueKind::Activity,
            TaskQueueType::Nexus => QueueKind::Nexus,
            _ => return None,
        };
        let config = after.get(id).map_or_else(Config::default, |settings| Config::of(settings));
        Some((QueueKey::unversioned(namespace_id, name, kind), config))
    };

    let own =
        before.keys().chain(after.keys()).filter(|id| partition_of(&id.0, &id.1) == partition);
    own.filter(|id| before.get(*id).map(Arc::as_ptr) != after.get(*id).map(Arc::as_ptr))
        .filter_map(config)
        .collect()
}
