//! Tests of a shard and its queues under backlogs that are many times their memory.

mod pins;

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::{
    common::v1::{ActivityType, Priority, WorkflowType},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{StartActivityExecutionRequest, StartWorkflowExecutionRequest},
};
use everlog_state::{
    base::{
        fairness::Fairness,
        reject::Reject,
        rows::{self, Kind, Row, Rows},
    },
    task::Offer,
    workflow::execution::Execution,
};
use everlog_types::{
    id::{BlockId, NamespaceId, SLOTS, SLOTS_PER_BLOCK, ShardId, SlotId},
    key::{RunKey, WorkflowKey},
    time::{Time, proto_duration},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    base::limits::Limits,
    deployment::{WorkerVersion, directory::percentile},
    entity::{
        Entity, EntityRequest,
        quarantine::{self, LogPosition, QuarantineCommand},
    },
    queue::{self, Config, Poller, QueueKey, QueueKind, Queues, Task},
    shard::{Input, Output, Shard, ShardMemory, StateReader},
    standalone::{self, Standalone, StandaloneKey, StandaloneRun, request::StandaloneRequest},
    testing::{MemoryTables, Scenario},
    workflow::{reply::Reply, request::Request},
};

const NAMESPACE: &str = "ns";
/// About 25 tasks.
const MEMORY: ShardMemory = ShardMemory { offered_bytes: 40 << 10, cached_bytes: 0 };

/// Tables that count the task rows and the states that are read.
#[derive(Default)]
struct Counted {
    tables: MemoryTables,
    reads: Cell<usize>,
    ramp: f32,
}

impl StateReader for Counted {
    fn limits(&self, namespace_id: &NamespaceId) -> Arc<Limits> {
        self.tables.limits(namespace_id)
    }

    fn row(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.tables.row(key)
    }

    fn first_rows(&self, from: Vec<u8>, to: Vec<u8>, limit: usize) -> Vec<Row> {
        let rows = self.tables.first_rows(from, to, limit);
        self.reads.update(|reads| {
            reads + rows.iter().filter(|(key, _)| key[2] == Kind::Task as u8).count()
        });
        rows
    }

    fn last_row(&self, from: Vec<u8>, to: Vec<u8>) -> Option<Row> {
        self.tables.last_row(from, to)
    }

    fn execution(&self, run: &RunKey) -> Option<Arc<Execution>> {
        self.reads.update(|reads| reads + 1);
        self.tables.execution(run)
    }

    fn standalone(&self, run: &StandaloneRun) -> Option<Arc<Standalone>> {
        self.reads.update(|reads| reads + 1);
        self.tables.standalone(run)
    }

    fn pinned_bytes_max(&self) -> usize {
        0
    }

    fn ramp(&self, _: &Offer) -> f32 {
        self.ramp
    }
}

/// A shard, its queues, and a worker that starts tasks and never completes them.
struct Node {
    shard: Shard,
    queues: Queues,
    reader: Counted,
    now: Time,
    next_id: u64,
    /// The namespace of new ids.
    namespace_id: &'static str,
    /// The number of tasks that the shard has started.
    started: usize,
    /// The number of requests that it has rejected for lack of memory.
    overloaded: usize,
}

fn workflows(queue: &str) -> QueueKey {
    QueueKey::unversioned(&NAMESPACE.into(), queue, QueueKind::Workflow)
}

fn activities() -> QueueKey {
    QueueKey::unversioned(&NAMESPACE.into(), "q", QueueKind::Activity)
}

fn tenant(key: &str, fairness_weight: f32) -> Priority {
    Priority { fairness_key: key.into(), fairness_weight, priority_key: 0, ..Default::default() }
}

fn stored_activities(tables: &MemoryTables) -> usize {
    let tasks = tables.rows().iter().filter(|(key, _)| key[2] == Kind::Task as u8);
    tasks.filter(|(_, row)| Offer::decode(row).expect("a task").task.is_activity()).count()
}

fn count_of(key: &str, tasks: &[Task]) -> usize {
    tasks.iter().filter(|task| task.fairness.key == key).count()
}

impl Node {
    fn new() -> Node {
        Node::on(MemoryTables::default(), Time(1_000_000_000_000), SLOTS_PER_BLOCK)
    }

    fn on(tables: MemoryTables, now: Time, slots: u16) -> Node {
        let (shard, reader) = (
            Shard::with_memory((0..slots).map(SlotId::new).collect(), MEMORY),
            Counted { tables, ..Counted::default() },
        );
        let mut node = Node {
            shard,
            queues: Queues::new(),
            reader,
            now,
            next_id: 0,
            namespace_id: NAMESPACE,
            started: 0,
            overloaded: 0,
        };
        node.change_leader();
        node
    }

    /// Loses all state that is not in the tables.
    fn change_leader(&mut self) {
        (self.next_id, self.queues) = (self.next_id + 1, Queues::new());
        self.input(Input::BecomeLeader { term: self.next_id, seed: self.next_id });
        self.wait(Duration::ZERO);
    }

    fn input(&mut self, input: Input) {
        self.shard.handle(self.now, input, &self.reader);
    }

    fn request(&mut self, request: impl Into<EntityRequest>) {
        self.next_id += 1;
        self.input(Input::request(self.next_id, request));
        self.wait(Duration::from_millis(1));
    }

    /// A new id in the first block.
    fn new_id(&mut self) -> WorkflowKey {
        loop {
            self.next_id += 1;
            let key = WorkflowKey::new(&self.namespace_id.into(), &self.next_id.to_string());
            if key.slot().block() == BlockId::FIRST {
                return key;
            }
        }
    }

    fn start(&mut self, count: usize, queue: &str, priority: Priority) -> Vec<WorkflowKey> {
        let keys: Vec<_> = (0..count).map(|_| self.new_id()).collect();
        for key in &keys {
            let request = StartWorkflowExecutionRequest {
                workflow_id: key.workflow_id.to_string(),
                workflow_type: Some(WorkflowType { name: "t".into() }),
                task_queue: Some(TaskQueue { name: queue.into(), ..Default::default() }),
                workflow_task_timeout: Some(proto_duration(Duration::from_secs(120))),
                priority: Some(priority.clone()),
                ..Default::default()
            };
            self.request((key.clone(), Request::Start(Box::new(request))));
        }
        keys
    }

    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            while self.tick() {}
            let wake = self.shard.wake_at().unwrap_or(Time::NEVER).min(self.queues.wake_at());
            self.now = self.now.max(wake.min(end));
            if wake > end {
                return;
            }
        }
    }

    /// Returns whether anything happened.
    fn tick(&mut self) -> bool {
        self.shard.end_tick(self.now, &self.reader);
        self.queues.expire(self.now);
        assert!(self.shard.memory().offered_bytes <= MEMORY.offered_bytes);
        let outputs: Vec<_> = std::iter::from_fn(|| self.shard.poll()).collect();
        let is_busy = !outputs.is_empty();
        for output in outputs {
            match output {
                Output::Propose { proposal, entry, .. } => {
                    self.reader.tables.apply(&entry).expect("a committed entry applies");
                    // Rows are visible before the shard learns of their commit.
                    self.shard.end_tick(self.now, &self.reader);
                    self.input(Input::Committed { proposal });
                }
                Output::ReadIndex { read } => self.input(Input::ReadReady { read }),
                Output::Offer(offer) => {
                    let (key, task) = self.route(offer);
                    self.queues.offer(self.now, &key, task);
                }
                Output::Notify(offer, notice) => {
                    let (key, task) = self.route(offer);
                    self.queues.notify(self.now, &key, &task, notice);
                }
                Output::Reply {
                    reply: Ok(Reply::WorkflowTask(_) | Reply::ActivityTask(..)),
                    ..
                } => self.started += 1,
                Output::Reply { reply: Err(Reject::Overloaded(_)), .. } => self.overloaded += 1,
                _ => {}
            }
        }
        is_busy
    }

    fn route(&self, offer: Offer) -> (QueueKey, Task) {
        let is_ramped = percentile(&offer.run.workflow.workflow_id) < self.reader.ramp;
        let (key, task) = Task::offered(ShardId::new(0), offer);
        (key.of_version(is_ramped.then(|| WorkerVersion::new("d", "2"))), task)
    }

    /// Starts up to `count` tasks. Stops when a poll times out. A queue must not match a task that
    /// is gone.
    fn take(&mut self, key: &QueueKey, count: usize) -> Vec<Task> {
        let one = || {
            self.next_id += 1;
            self.queues.poll(self.now, key, Poller { id: self.next_id, ..Poller::default() });
            let matched = loop {
                match self.queues.poll_output() {
                    Some(queue::Output::Match(matched)) => break matched,
                    Some(_) => return None,
                    None => self.wait(Duration::from_millis(100)),
                }
            };
            let started = self.started;
            self.request(matched.start_request(Default::default()));
            assert_eq!(self.started, started + 1, "{:?}", matched.task);
            Some(matched.task)
        };
        std::iter::from_fn(one).take(count).collect()
    }

    /// The backlog as a description reports it.
    fn backlog(&mut self, key: &QueueKey) -> usize {
        self.wait(Duration::from_secs(3));
        self.queues
            .describe(self.now, key, false)
            .map_or(0, |it| it.stats.approximate_backlog_count as usize)
    }
}

#[test]
fn a_long_backlog_is_counted_and_dispatched_in_order_of_priority_and_age() {
    let mut node = Node::new();
    let normal = node.start(200, "q", Priority::default());
    let urgent = node.start(50, "q", Priority { priority_key: 1, ..Priority::default() });
    node.wait(Duration::from_mins(20));
    assert_eq!((node.backlog(&workflows("q")), node.reader.reads.get()), (250, 0));
    let tasks = node.take(&workflows("q"), 250);
    assert!(
        tasks.into_iter().map(|task| task.key.run.workflow).eq(urgent.into_iter().chain(normal))
    );
    assert!(node.reader.reads.get() < 3 * 250, "{:?}", node.reader.reads);
    assert_eq!((node.backlog(&workflows("q")), node.shard.memory().offered_bytes), (0, 0));
}

#[test]
fn fairness_keys_weights_and_rates_apply_to_stored_tasks() {
    let mut node = Node::new();
    node.start(200, "q", tenant("large", 1.0));
    node.start(10, "q", tenant("small", 1.0));
    assert_eq!(count_of("small", &node.take(&workflows("q"), 20)), 10);

    node.start(100, "q", tenant("heavy", 3.0));
    assert_eq!(count_of("heavy", &node.take(&workflows("q"), 40)), 30);

    let config = Config { weights: [("large".to_owned(), 9.0)].into(), ..Config::default() };
    node.queues.configure(node.now, [(workflows("q"), config)].into());
    assert!((19..=23).contains(&count_of("heavy", &node.take(&workflows("q"), 80))));

    let config = Config { key_per_second: Some(1.0), ..Config::default() };
    node.queues.configure(node.now, [(workflows("q"), config)].into());
    let began = node.now;
    assert!((9..=11).contains(&count_of("large", &node.take(&workflows("q"), 40))));
    assert!((8..=10).contains(&node.now.since(began).as_secs()));
}

#[test]
fn more_keys_than_fit_into_memory_take_turns_by_weight() {
    let mut node = Node::new();
    // No task is completed, so all must fit into the memory that a namespace may pin.
    for key in 0..60 {
        node.start(
            if key % 2 == 0 { 16 } else { 7 },
            "q",
            tenant(&key.to_string(), if key % 2 == 0 { 3.0 } else { 1.0 }),
        );
    }
    let tasks = node.take(&workflows("q"), 450);
    assert!((0..60).all(|key| count_of(&key.to_string(), &tasks) > 0));
    let heavy = tasks.iter().filter(|task| task.fairness.weight == 3.0).count();
    assert!((300..360).contains(&heavy), "{heavy} of 450");
    assert_eq!(node.take(&workflows("q"), usize::MAX).len(), 30 * (16 + 7) - 450);
}

#[test]
fn a_new_key_does_not_wait_for_the_turns_of_the_others() {
    let mut node = Node::new();
    (0..40).for_each(|key| drop(node.start(6, "q", tenant(&key.to_string(), 1.0))));
    node.take(&workflows("q"), 10);
    node.start(1, "q", tenant("new", 1.0));
    assert_eq!(count_of("new", &node.take(&workflows("q"), 60)), 1);
}

#[test]
fn a_weight_that_is_not_a_number_counts_as_unset() {
    assert_eq!(Fairness::of(Some(&tenant("", f32::NAN))), Fairness::default());
}

#[test]
fn activities_leave_the_backlog_until_their_run_has_moved_to_the_version_of_their_workers() {
    let mut scenario = Scenario::new(Limits::default());
    for (lines, stored) in [
        ("start w; take w on=1; finish w moving=1 activity=a activity=b", 2),
        ("take-activity w a on=2", 0),
        ("take w on=2; fail-task w; new-leader", 0),
        ("take w on=2; finish w moving=2", 2),
    ] {
        lines.split("; ").for_each(|line| scenario.step(line));
        assert_eq!(stored_activities(&scenario.tables), stored, "after {lines}");
    }
}

#[test]
fn more_queues_than_fit_into_memory_take_turns() {
    let mut node = Node::new();
    (0..30).for_each(|queue| drop(node.start(6, &queue.to_string(), Priority::default())));
    for queue in [0, 29, 13] {
        assert_eq!(node.take(&workflows(&queue.to_string()), 6).len(), 6);
    }
}

#[test]
fn the_many_queues_of_one_namespace_do_not_evict_the_backlog_of_another() {
    let mut node = Node::new();
    node.start(1, "q", Priority::default());
    node.namespace_id = "greedy";
    for queue in 0..60 {
        node.start(1, &queue.to_string(), Priority::default());
        assert_eq!(node.backlog(&workflows("q")), 1, "beside {queue} queues");
    }
}

#[test]
fn a_ramping_version_without_workers_does_not_block_the_current_one() {
    let mut node = Node::new();
    node.reader.ramp = 70.0;
    let all = node.start(200, "q", Priority::default());
    let current = all.iter().filter(|key| percentile(&key.workflow_id) >= 70.0).count();
    assert_eq!(node.take(&workflows("q"), usize::MAX).len(), current);
}

#[test]
fn a_new_leader_reads_only_the_windows() {
    let reads = [300, 1_200].map(|count| {
        let mut node = Node::new();
        for _ in 0..count {
            let key = StandaloneKey { kind: standalone::Kind::Activity, named: node.new_id() };
            let request = StartActivityExecutionRequest {
                activity_id: key.id().into(),
                activity_type: Some(ActivityType { name: "t".into() }),
                task_queue: Some(TaskQueue { name: "q".into(), ..Default::default() }),
                start_to_close_timeout: Some(proto_duration(Duration::from_secs(600))),
                ..Default::default()
            };
            node.request((key, StandaloneRequest::StartActivity(Box::new(request))));
        }
        node.reader.reads.set(0);
        node.change_leader();
        assert_eq!((node.backlog(&activities()), node.take(&activities(), 50).len()), (count, 50));
        node.reader.reads.get()
    });
    assert_eq!(reads[0], reads[1]);
}

#[test]
fn the_tasks_of_a_wide_workflow_follow_its_pause_reset_and_retries() {
    let mut scenario = Scenario::new(Limits::default());
    let schedule = (0..60).fold("finish w".to_owned(), |line, id| format!("{line} activity=a{id}"));
    for (lines, waiting) in [
        (&format!("start w queue=q; take w; {schedule}; signal w hello; take w; finish w")[..], 60),
        ("take-activity w a59; fail-activity w a59", 59),
        ("wait 2s", 60),
        ("pause-workflow w", 0),
        ("unpause-workflow w", 60),
        ("reset w 68", 60),
        ("terminate w", 0),
    ] {
        lines.split("; ").for_each(|line| scenario.step(line));
        let now = scenario.waits_since("w").expect("a task")
            + Duration::from_secs(2 * u64::from(waiting == 60));
        let mut node = Node::on(scenario.tables.clone(), now, SLOTS);
        let taken: BTreeSet<_> =
            node.take(&activities(), waiting).into_iter().map(|task| task.key).collect();
        assert_eq!(
            (stored_activities(&scenario.tables), taken.len()),
            (waiting, waiting),
            "after {lines}"
        );
    }
    assert!(!scenario.end().contains('!'));
}

#[test]
fn quarantined_workflows_leave_the_backlog_even_if_their_states_are_unreadable() {
    let mut node = Node::new();
    let keys = node.start(3, "q", Priority::default());
    let damaged = keys[0].run(&node.reader.current(&keys[0]).expect("a run"));
    node.reader.tables.put(rows::execution_key(&damaged), b"damaged".to_vec());
    let entity = |index: usize| Entity::Workflow(keys[index].clone());
    let quarantine = |index| QuarantineCommand::Quarantine {
        entity: entity(index),
        reason: String::new(),
        at: Time(0),
    };
    for (command, left) in [
        (quarantine(0), 2),
        (quarantine(1), 1),
        (QuarantineCommand::Release(entity(1)), 2),
        (quarantine(2), 1),
        (QuarantineCommand::Remove(entity(2)), 1),
    ] {
        let position = LogPosition { slot: SlotId::FIRST, index: 0, term: 1, has_event_log: false };
        quarantine::apply_command(&mut node.reader.tables, position, &command);
        node.change_leader();
        assert_eq!(node.backlog(&workflows("q")), left, "after {command:?}");
    }
}

#[test]
fn no_task_is_lost_among_random_starts_terminations_pauses_and_leader_changes() {
    for seed in 0..6_u64 {
        let (mut node, mut waiting) = (Node::new(), BTreeMap::<WorkflowKey, String>::new());
        let take = |node: &mut Node, waiting: &mut BTreeMap<_, _>, queue: &str| {
            let key =
                node.take(&workflows(queue), 1).pop().expect("a waiting task").key.run.workflow;
            assert!(waiting.remove(&key).is_some());
            node.request((key, Request::Terminate(Box::default())));
        };
        for step in 0..250_u64 {
            let below = |limit: u64| xxh3_64(format!("{seed} {step} {limit}").as_bytes()) % limit;
            let any = waiting.iter().nth(below(waiting.len() as u64 + 1) as usize);
            match (below(41), any.map(|(key, queue)| (key.clone(), queue.clone()))) {
                (0, _) => node.change_leader(),
                (1..10, Some((_, queue))) => take(&mut node, &mut waiting, &queue),
                (10..14, Some((key, _))) => {
                    waiting.remove(&key);
                    node.request((key, Request::Terminate(Box::default())));
                }
                (14..18, Some((key, _))) => {
                    node.request((key.clone(), Request::PauseWorkflow(Box::default())));
                    node.request((key, Request::UnpauseWorkflow(Box::default())));
                }
                _ => {
                    let (queue, key) =
                        (below(1 + seed / 2 * 5).to_string(), below(2 + seed % 2 * 50).to_string());
                    waiting.extend(
                        node.start(1, &queue, tenant(&key, 1.0)).pop().map(|key| (key, queue)),
                    );
                }
            }
        }
        while let Some(queue) = waiting.values().next().cloned() {
            take(&mut node, &mut waiting, &queue);
        }
        assert!(
            !node
                .reader
                .tables
                .rows()
                .keys()
                .any(|key| [Kind::Task as u8, Kind::TaskCount as u8].contains(&key[2]))
        );
    }
}
