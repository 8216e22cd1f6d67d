//! Tests of a shard and its queues under a backlog that is many times their limits.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::{
    common::v1::{Priority, WorkflowType},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::StartWorkflowExecutionRequest,
};

use crate::{
    base::{
        key::{RunKey, SLOTS, WorkflowKey},
        limits::Limits,
        rows::{Kind, Row},
        time::Time,
    },
    deployment::WorkerVersion,
    queue::{self, Poller, QueueKey, QueueKind, Queues, Rejection, Task},
    shard::{ACTORS_IDLE_MAX, Input, Output, Shard, StateReader},
    standalone::{Standalone, StandaloneRun},
    testing::{MemoryTables, Scenario},
    workflow::{execution::Execution, request::Request},
};

const QUEUED_MAX: usize = 160;
const DEFERRED_MAX: usize = 320;
const WORKFLOWS: usize = 2_000;

/// Tables that count the rows read by scans for pending tasks.
#[derive(Default)]
struct Counted {
    tables: MemoryTables,
    scanned: Cell<usize>,
}

impl StateReader for Counted {
    fn limits(&self, namespace_id: &str) -> Arc<Limits> {
        self.tables.limits(namespace_id)
    }

    fn row(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.tables.row(key)
    }

    fn first_rows(&self, from: Vec<u8>, to: Vec<u8>, limit: usize) -> Vec<Row> {
        let rows = self.tables.first_rows(from, to, limit);
        let pending = rows.iter().filter(|(key, _)| key[2] == Kind::PendingTasks as u8);
        self.scanned.set(self.scanned.get() + pending.count());
        rows
    }

    fn last_row(&self, from: Vec<u8>, to: Vec<u8>) -> Option<Row> {
        self.tables.last_row(from, to)
    }

    fn execution(&self, run: &RunKey) -> Option<Arc<Execution>> {
        self.tables.execution(run)
    }

    fn standalone(&self, run: &StandaloneRun) -> Option<Arc<Standalone>> {
        self.tables.standalone(run)
    }
}

/// A shard and its queues. Workflows whose id starts with `old` are routed to a version that has no workers.
struct Node {
    shard: Shard,
    queues: Queues,
    reader: Counted,
    now: Time,
    next_id: u64,
    /// The queue of each workflow that has not been dispatched.
    waiting: BTreeMap<String, QueueKey>,
    /// The queues that have a waiting poll.
    polled: BTreeSet<QueueKey>,
    dispatched: Vec<String>,
}

impl Node {
    fn new(tables: MemoryTables, now: Time) -> Node {
        let mut node = Node {
            shard: Shard::new((0..SLOTS).collect()).with_deferred_limit(DEFERRED_MAX),
            queues: Queues::new(),
            reader: Counted { tables, ..Counted::default() },
            now,
            next_id: 0,
            waiting: BTreeMap::new(),
            polled: BTreeSet::new(),
            dispatched: Vec::new(),
        };
        node.change_leader();
        node
    }

    fn empty() -> Node {
        Node::new(MemoryTables::default(), Time(1_000_000_000_000))
    }

    /// Loses all state that is not in the tables.
    fn change_leader(&mut self) {
        self.next_id += 1;
        self.queues = Queues::with_limit(QUEUED_MAX);
        self.polled.clear();
        self.input(Input::BecomeLeader { term: self.next_id, seed: self.next_id });
    }

    fn input(&mut self, input: Input) {
        self.shard.handle(self.now, input, &self.reader);
    }

    fn request(&mut self, id: &str, request: Request) {
        self.next_id += 1;
        self.input(Input::request(self.next_id, (WorkflowKey::new("n", id), request)));
    }

    fn start(&mut self, id: &str, queue: &str, priority_key: i32) {
        let request = StartWorkflowExecutionRequest {
            workflow_id: id.into(),
            workflow_type: Some(WorkflowType { name: "t".into() }),
            task_queue: Some(TaskQueue { name: queue.into(), ..Default::default() }),
            priority: Some(Priority { priority_key, ..Default::default() }),
            ..Default::default()
        };
        self.request(id, Request::Start(Box::new(request)));
        self.waiting.insert(id.to_owned(), routed(id, workflows(queue)));
        self.run_for(Duration::from_millis(1), &[]);
    }

    fn start_all(&mut self, prefix: &str, count: usize, queue: &str) {
        (0..count).for_each(|number| self.start(&format!("{prefix}-{number}"), queue, 0));
    }

    /// Runs with a worker on each of `served`, and checks the limits after every tick.
    fn run_for(&mut self, duration: Duration, served: &[QueueKey]) {
        let end = self.now + duration;
        loop {
            while self.tick(served) {}
            let wake = self.shard.wake_at().unwrap_or(Time::NEVER).min(self.queues.wake_at());
            self.now = self.now.max(wake.min(end));
            if wake > end {
                return;
            }
        }
    }

    /// Returns whether anything happened.
    fn tick(&mut self, served: &[QueueKey]) -> bool {
        self.shard.end_tick(self.now, &self.reader);
        // The tasks of cached workflows are not spilled, and a batch that is being offered again has left the index.
        assert!(self.shard.deferred() <= DEFERRED_MAX + ACTORS_IDLE_MAX + 256, "{}", self.shard.deferred());
        let mut is_busy = false;
        while let Some(output) = self.shard.poll() {
            is_busy = true;
            match output {
                Output::Propose { proposal, entry, .. } => {
                    self.reader.tables.apply(&entry).expect("a committed entry applies");
                    self.input(Input::Committed { proposal });
                }
                Output::ReadIndex { read } => self.input(Input::ReadReady { read }),
                Output::Offer(offer) => {
                    let (key, task) = Task::offered(0, offer);
                    self.queues.offer(self.now, &routed(&task.key.run.workflow.workflow_id, key), task);
                    assert!(self.queues.tasks() <= QUEUED_MAX);
                }
                _ => {}
            }
        }
        self.queues.expire(self.now);
        for key in served {
            if self.polled.insert(key.clone()) {
                self.next_id += 1;
                self.queues.poll(self.now, key, Poller { id: self.next_id, ..Poller::default() });
            }
        }
        while let Some(output) = self.queues.poll_output() {
            is_busy = true;
            match output {
                queue::Output::TaskRejected { queue, task, reason: Rejection::Full } => {
                    self.input(Input::QueueFull(queue.queue_full(task)));
                }
                queue::Output::Match(matched) => {
                    self.polled.remove(&matched.queue);
                    let id = matched.task.key.run.workflow.workflow_id.to_string();
                    self.request(&id, Request::Terminate(Box::default()));
                    self.dispatched.extend(self.waiting.remove(&id).map(|_| id));
                }
                queue::Output::PollerTimedOut { queue, .. } => drop(self.polled.remove(&queue)),
                other => panic!("{other:?}"),
            }
        }
        is_busy
    }

    /// Serves a queue until all its tasks are dispatched.
    fn drain(&mut self, key: QueueKey) {
        let served = [key];
        for _ in 0..120 {
            self.run_for(Duration::from_secs(1), &served);
        }
        assert_eq!(self.waiting.values().filter(|key| **key == served[0]).count(), 0, "tasks are left");
    }

    /// The number of entries for tasks in memory: in the queues, parked and deferred.
    fn in_memory(&self) -> usize {
        self.queues.tasks() + self.shard.parked() + self.shard.deferred()
    }
}

fn workflows(queue: &str) -> QueueKey {
    QueueKey::unversioned("n", queue, QueueKind::Workflow)
}

fn routed(id: &str, key: QueueKey) -> QueueKey {
    let version = || WorkerVersion { deployment: "d".into(), build_id: "1".into() };
    key.of_version(id.starts_with("old").then(version))
}

const IN_MEMORY_MAX: usize = 2 * QUEUED_MAX + DEFERRED_MAX + ACTORS_IDLE_MAX;

#[test]
#[ignore = "slow: run by `cargo x ci`"]
fn a_backlog_beyond_the_limits_stays_in_its_rows_and_is_dispatched_roughly_in_order() {
    let mut node = Node::empty();
    node.start_all("w", WORKFLOWS, "q");
    node.start("urgent", "q", 1);
    node.run_for(Duration::from_mins(20), &[]);
    assert!(node.in_memory() <= IN_MEMORY_MAX, "{}", node.in_memory());
    assert_eq!(node.reader.scanned.get(), 0, "a queue that does not drain causes no scan");

    node.drain(workflows("q"));
    assert_eq!(node.dispatched[0], "urgent");
    for (position, id) in node.dispatched[1..].iter().enumerate() {
        let number: usize = id[2..].parse().expect("a number");
        assert!(position <= number + 2 * DEFERRED_MAX, "{id} is dispatched at {position}");
    }
    let scanned = node.reader.scanned.get();
    assert!((1..WORKFLOWS * WORKFLOWS / DEFERRED_MAX).contains(&scanned), "{scanned} rows scanned");
    assert_eq!((node.in_memory(), node.reader.tables.executions().len()), (0, WORKFLOWS + 1));
}

#[test]
#[ignore = "slow: run by `cargo x ci`"]
fn a_new_leader_keeps_the_limits_and_dispatches_every_task() {
    let mut node = Node::empty();
    node.start_all("w", WORKFLOWS, "q");
    node.change_leader();
    node.run_for(Duration::from_mins(1), &[]);
    assert!(node.in_memory() <= IN_MEMORY_MAX, "{}", node.in_memory());
    while node.dispatched.len() < WORKFLOWS / 3 {
        node.run_for(Duration::from_secs(1), &[workflows("q")]);
    }
    node.change_leader();
    node.drain(workflows("q"));
}

#[test]
#[ignore = "slow: run by `cargo x ci`"]
fn a_stalled_backlog_starves_neither_other_queues_nor_other_versions() {
    let mut node = Node::empty();
    node.start_all("old", WORKFLOWS / 2, "q");
    node.start_all("new", WORKFLOWS / 4, "q");
    node.start_all("other", WORKFLOWS / 4, "other");
    node.start("first", "short", 0);
    node.run_for(Duration::from_mins(1), &[]);
    node.run_for(Duration::ZERO, &[workflows("short")]);
    assert_eq!(node.dispatched, ["first"], "a short queue keeps its task");
    node.drain(workflows("other"));
    node.drain(workflows("q"));
    assert_eq!(node.waiting.len(), WORKFLOWS / 2);
    assert!(node.in_memory() <= IN_MEMORY_MAX, "{}", node.in_memory());
}

#[test]
fn spilled_tasks_are_dispatched_after_their_workflows_have_changed() {
    let mut node = Node::empty();
    node.start_all("w", WORKFLOWS / 2, "q");
    node.run_for(Duration::from_mins(1), &[]);
    for number in (0..WORKFLOWS / 2).step_by(3) {
        node.request(&format!("w-{number}"), Request::Signal(Box::default()));
        node.run_for(Duration::from_millis(1), &[]);
    }
    node.drain(workflows("q"));
}

#[test]
#[ignore = "slow: run by `cargo x ci`"]
fn a_new_leader_keeps_the_limits_for_activities() {
    const RUNS: usize = 3 * DEFERRED_MAX;
    let mut scenario = Scenario::new(Limits::default());
    for number in 0..RUNS {
        for line in ["start ID queue=q", "take ID", "finish ID activity=a"] {
            scenario.step(&line.replace("ID", &format!("w-{number}")));
        }
    }
    let now = scenario.waits_since(&format!("w-{}", RUNS - 1)).expect("a task");
    let runs = scenario.tables.executions();
    let key = QueueKey::unversioned(&runs[0].key().workflow.namespace_id, "q", QueueKind::Activity);
    let mut node = Node::new(scenario.tables.clone(), now);
    node.waiting = runs.iter().map(|run| (run.key().workflow.workflow_id.to_string(), key.clone())).collect();
    node.run_for(Duration::from_secs(30), &[]);
    assert!(node.in_memory() <= IN_MEMORY_MAX, "{}", node.in_memory());
    node.drain(key);
}
