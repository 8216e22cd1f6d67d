//! Limits on the heap allocations of an activity step and of a query, from the shard's input to the applied rows.
//!
//! Nearly every copy of a request, an event or a state allocates, and these counts do not depend on the machine's
//! speed, so they catch a regression that a benchmark's noise would hide. Payloads are measured separately, as the
//! number of times that each of their bytes is copied. This is a separate test program, because it replaces the global
//! allocator.
//!
//! The counts include the debug assertions, which apply each of the leader's records again. To find the callers, run
//! this program under `heaptrack`. Lower a limit when its count falls.

use std::{any::Any, collections::BTreeMap, sync::Arc, time::Duration};

use everlog_engine::{
    base::{
        codec::CodecError,
        key::{RunKey, WorkflowKey},
        limits::Limits,
        rows::{self, Row, Rows, StoredState},
        time::{Time, proto_duration},
        token::TaskToken,
    },
    entity::{
        entry::Entry,
        quarantine::{self, LogPosition},
    },
    shard::{Input, Offer, OfferedTask, Output, Shard, StateReader},
    standalone::{Standalone, StandaloneRun},
    workflow::{
        execution::Execution,
        reply::Reply,
        request::{ActivityRef, Namespaces, Request, StartActivityTask, StartQueryTask, StartWorkflowTask},
    },
};
use everlog_proto::api::{
    command::v1::{Command, ScheduleActivityTaskCommandAttributes, command::Attributes},
    common::v1::{ActivityType, Payload, Payloads, WorkflowType},
    enums::v1::{CommandType, QueryRejectCondition, QueryResultType},
    query::v1::WorkflowQuery,
    taskqueue::v1::{StickyExecutionAttributes, TaskQueue},
    workflowservice::v1::{
        RespondActivityTaskCompletedRequest, RespondQueryTaskCompletedRequest,
        RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
    },
};

/// The number of operations that are averaged.
const REPEATS: u64 = 32;
const SMALL_PAYLOAD_BYTES: usize = 16;
const LARGE_PAYLOAD_BYTES: usize = 16 << 10;
const UUID: &str = "3f2b8c1e-7a4d-4e6f-9b0c-5d8e2a1f6c37";
const IDENTITY: &str = "12345@worker";

#[test]
fn an_activity_step_on_the_leader() {
    let cost = Cost::of(|leader| count(|| leader.step()));
    cost.assert_within(Cost { allocations: 245, bytes: 68_000, payload_copies: 7 });
}

#[test]
fn an_activity_step_on_a_follower() {
    let cost = Cost::of(|leader| {
        let mut follower = leader.tables.clone();
        leader.log.clear();
        leader.step();
        count(|| leader.log.iter().for_each(|entry| follower.apply(entry, None)))
    });
    cost.assert_within(Cost { allocations: 110, bytes: 30_000, payload_copies: 4 });
}

#[test]
fn a_query() {
    let cost = Cost::of(|leader| {
        leader.complete_workflow_task(Vec::new());
        let counted = count(|| leader.query());
        leader.call(Request::Signal(Box::default()));
        counted
    });
    cost.assert_within(Cost { allocations: 72, bytes: 17_000, payload_copies: 3 });
}

/// The average cost of an operation that has two payloads, its input and its result.
#[derive(Debug)]
struct Cost {
    allocations: u64,
    /// The allocated bytes with small payloads.
    bytes: u64,
    /// The allocated bytes per byte of a payload. Creating the request counts as one.
    payload_copies: u64,
}

/// The number of allocations of `work`, and their total size.
fn count(work: impl FnOnce()) -> (u64, u64) {
    let counted = allocation_counter::measure(work);
    (counted.count_total, counted.bytes_total)
}

impl Cost {
    /// Repeats an operation that begins and ends with a pending workflow task, and returns its [`count`].
    fn of(operation: impl Fn(&mut Leader) -> (u64, u64)) -> Cost {
        let average = |payload_bytes| {
            let mut leader = Leader::with_workflow(payload_bytes);
            let counts: Vec<_> = (0..REPEATS).map(|_| operation(&mut leader)).collect();
            let (allocations, bytes) = counts.iter().fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
            (allocations / REPEATS, bytes / REPEATS)
        };
        let ((allocations, bytes), (_, large)) = (average(SMALL_PAYLOAD_BYTES), average(LARGE_PAYLOAD_BYTES));
        let growth = 2 * (LARGE_PAYLOAD_BYTES - SMALL_PAYLOAD_BYTES) as u64;
        Cost { allocations, bytes, payload_copies: (large - bytes).div_ceil(growth) }
    }

    #[track_caller]
    fn assert_within(&self, limit: Cost) {
        assert!(self.allocations > 0, "the allocator does not count");
        assert!(
            self.allocations <= limit.allocations
                && self.bytes <= limit.bytes
                && self.payload_copies <= limit.payload_copies,
            "{self:?} exceeds {limit:?}"
        );
    }
}

/// A shard with one workflow, a log that commits at once, and a worker with a sticky queue.
struct Leader {
    shard: Shard,
    tables: Tables,
    log: Vec<Vec<u8>>,
    workflow: WorkflowKey,
    now: Time,
    calls: u64,
    offer: Option<Offer>,
    payload_bytes: usize,
}

impl Leader {
    /// Starts the workflow and runs its first step, which costs more than later ones.
    fn with_workflow(payload_bytes: usize) -> Leader {
        let workflow = WorkflowKey::new(UUID, "order-1234567890");
        let mut leader = Leader {
            shard: Shard::new(vec![workflow.slot()]),
            tables: Tables::default(),
            log: Vec::new(),
            workflow,
            now: Time(1_800_000_000_000_000_000),
            calls: 0,
            offer: None,
            payload_bytes,
        };
        leader.shard.handle(leader.now, Input::BecomeLeader { term: 1, seed: 7 }, &leader.tables);
        leader.call(Request::Start(Box::new(StartWorkflowExecutionRequest {
            workflow_id: leader.workflow.workflow_id.to_string(),
            workflow_type: Some(WorkflowType { name: "Order".into() }),
            task_queue: Some(queue("orders")),
            workflow_task_timeout: Some(proto_duration(Duration::from_secs(10))),
            request_id: UUID.into(),
            ..Default::default()
        })));
        leader.step();
        leader
    }

    /// Sends a request, and drives the shard until it has no more outputs. Returns the last reply that has content.
    fn call(&mut self, request: Request) -> Option<Reply> {
        self.calls += 1;
        self.now = self.now + Duration::from_millis(1);
        let (mut input, mut last) =
            (Some(Input::request(self.calls, (self.workflow.clone(), request))), None);
        while let Some(next) = input.take() {
            self.shard.handle(self.now, next, &self.tables);
            self.shard.end_tick(self.now, &self.tables);
            while let Some(output) = self.shard.poll() {
                match output {
                    Output::Propose { proposal, entry, .. } => {
                        let bytes = entry.encode();
                        self.tables.apply(&bytes, Some(&entry));
                        self.log.push(bytes);
                        input = Some(Input::Committed { proposal });
                    }
                    Output::ReadIndex { read } => input = Some(Input::ReadReady { read }),
                    Output::Reply { reply, .. } => {
                        let reply = reply.expect("the request is valid");
                        if !matches!(reply, Reply::Done) {
                            last = Some(reply);
                        }
                    }
                    Output::Offer(offer) => self.offer = Some(offer),
                    other => panic!("unexpected output: {other:?}"),
                }
            }
        }
        last
    }

    /// Starts the offered task, as its queue would. Returns the task's token.
    fn poll(&mut self) -> TaskToken {
        let Offer { run, queue, task, .. } = self.offer.take().expect("a task is offered");
        let (run_id, identity) = (run.run_id.to_string(), IDENTITY.to_owned());
        let request = match task {
            OfferedTask::Workflow { scheduled_event_id, attempt, .. } => {
                Request::StartWorkflowTask(StartWorkflowTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    queue,
                    identity,
                    request_id: UUID.into(),
                    build_id: String::new(),
                    routing: Default::default(),
                })
            }
            OfferedTask::Activity { scheduled_event_id, attempt, stamp } => {
                Request::StartActivityTask(StartActivityTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    stamp,
                    identity,
                    request_id: UUID.into(),
                    build_id: String::new(),
                    routing: Default::default(),
                })
            }
            OfferedTask::Query { id, .. } => {
                Request::StartQueryTask(StartQueryTask { run_id, query: id, queue, identity })
            }
            other => panic!("unexpected task: {other:?}"),
        };
        let token = match self.call(request) {
            Some(Reply::WorkflowTask(task)) => task.response.task_token,
            Some(Reply::ActivityTask(task)) => task.task_token,
            other => panic!("the task was not started: {other:?}"),
        };
        TaskToken::decode(&token).expect("a valid token")
    }

    fn complete_workflow_task(&mut self, commands: Vec<Command>) {
        let token = self.poll();
        let request = Box::new(RespondWorkflowTaskCompletedRequest {
            commands,
            identity: IDENTITY.into(),
            sticky_attributes: Some(StickyExecutionAttributes {
                worker_task_queue: Some(queue(UUID)),
                schedule_to_start_timeout: Some(proto_duration(Duration::from_secs(5))),
            }),
            ..Default::default()
        });
        let reply =
            self.call(Request::CompleteWorkflowTask { token, request, namespaces: Namespaces::default() });
        assert!(matches!(reply, Some(Reply::Completed(_))), "{reply:?}");
    }

    /// Runs a workflow task that schedules an activity, and then that activity.
    fn step(&mut self) {
        let activity = ScheduleActivityTaskCommandAttributes {
            activity_id: self.calls.to_string(),
            activity_type: Some(ActivityType { name: "Charge".into() }),
            task_queue: Some(queue("orders")),
            input: self.payloads(),
            start_to_close_timeout: Some(proto_duration(Duration::from_secs(60))),
            ..Default::default()
        };
        self.complete_workflow_task(vec![Command {
            command_type: CommandType::ScheduleActivityTask as i32,
            attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)),
            ..Default::default()
        }]);
        let reference = ActivityRef::Token(self.poll());
        let request = Box::new(RespondActivityTaskCompletedRequest {
            result: self.payloads(),
            identity: IDENTITY.into(),
            ..Default::default()
        });
        self.call(Request::CompleteActivity { reference, request });
    }

    fn query(&mut self) {
        let query = WorkflowQuery { query_type: "status".into(), query_args: self.payloads(), header: None };
        self.call(Request::Query {
            run_id: String::new(),
            query: Box::new(query),
            reject: QueryRejectCondition::None,
            timeout_ms: 30_000,
        });
        let token = self.poll();
        let request = Box::new(RespondQueryTaskCompletedRequest {
            completed_type: QueryResultType::Answered as i32,
            query_result: self.payloads(),
            ..Default::default()
        });
        let reply = self.call(Request::AnswerQuery { token, request });
        assert!(matches!(reply, Some(Reply::QueryAnswer { result: Some(_) })), "{reply:?}");
    }

    fn payloads(&self) -> Option<Payloads> {
        let metadata = [("encoding".to_owned(), b"json/plain".to_vec())].into();
        let payload = Payload { metadata, data: vec![b'x'; self.payload_bytes], ..Payload::default() };
        Some(Payloads { payloads: vec![payload] })
    }
}

fn queue(name: &str) -> TaskQueue {
    TaskQueue { name: name.into(), ..TaskQueue::default() }
}

/// Tables that keep states decoded, as the memtable does. Those of the scenario tests encode and compare every state.
#[derive(Clone, Default)]
struct Tables {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    states: BTreeMap<Vec<u8>, Arc<dyn Any + Send + Sync>>,
    limits: Arc<Limits>,
}

impl Tables {
    fn apply(&mut self, entry: &[u8], prepared: Option<&Entry>) {
        let position = LogPosition { slot: 0, index: 0, term: 1, has_event_log: false };
        let outcome = quarantine::apply(self, position, entry, prepared, |_| false);
        assert!(outcome.quarantined.is_empty(), "{:?}", outcome.quarantined);
    }
}

impl Rows for Tables {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.rows.get(key).cloned()
    }

    fn state<S: StoredState>(&self, key: &[u8]) -> Result<Option<Arc<S>>, CodecError> {
        Ok(self.states.get(key).and_then(|state| state.clone().downcast().ok()))
    }

    fn put_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        self.states.insert(key, state);
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.rows.insert(key, value);
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.rows.remove(&key);
    }

    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        self.rows.retain(|key, _| !(&from..&to).contains(&key));
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Vec<Row> {
        self.first_rows(from, to, usize::MAX)
    }

    fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        work(self)
    }
}

impl StateReader for Tables {
    fn limits(&self, _: &str) -> Arc<Limits> {
        self.limits.clone()
    }

    fn row(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.get(key)
    }

    fn first_rows(&self, from: Vec<u8>, to: Vec<u8>, limit: usize) -> Vec<Row> {
        self.rows.range(from..to).take(limit).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn last_row(&self, from: Vec<u8>, to: Vec<u8>) -> Option<Row> {
        self.scan(from, to).pop()
    }

    fn execution(&self, run: &RunKey) -> Option<Arc<Execution>> {
        self.state(&rows::execution_key(run)).ok().flatten()
    }

    fn standalone(&self, _: &StandaloneRun) -> Option<Arc<Standalone>> {
        None
    }
}
