//! Limits on the heap allocations of the engine, from the shard's input to the applied rows.
//!
//! Nearly every copy of a request, an event or a state allocates, and these counts do not depend on
//! the machine's speed, so they catch a regression that a benchmark's noise would hide. Payloads
//! are measured separately, as the number of times that each of their bytes is copied. This is a
//! separate test program, because it replaces the global allocator.
//!
//! The counts include the debug assertions, which apply each of the leader's records again. To find
//! the callers, run this program under `heaptrack`. Lower a limit when its count falls. Raise one
//! only with a comment that says what the allocations buy.

use std::{any::Any, collections::BTreeMap, sync::Arc, time::Duration};

use everlog_engine::{
    base::{context::DecisionContext, limits::Limits},
    entity::{
        EntityRequest,
        quarantine::{self, LogPosition},
    },
    queue::{Poller, QueueKey, Queues, Task},
    shard::{Input, Output, STEP_BYTES, Shard, StateReader, draft_step, prefetch},
    standalone::{Standalone, StandaloneRun},
    workflow::{
        reply::Reply,
        request::{
            ActivityRef, Namespaces, Request, ResetTo, StartActivityTask, StartQueryTask,
            StartWorkflowTask,
        },
    },
};
use everlog_proto::api::{
    command::v1::{
        Command, ScheduleActivityTaskCommandAttributes,
        SignalExternalWorkflowExecutionCommandAttributes, StartTimerCommandAttributes,
        command::Attributes,
    },
    common::v1::{ActivityType, Payload, Payloads, WorkflowExecution, WorkflowType},
    enums::v1::{CommandType, QueryRejectCondition, QueryResultType},
    query::v1::WorkflowQuery,
    taskqueue::v1::{StickyExecutionAttributes, TaskQueue},
    workflowservice::v1::{
        ResetWorkflowExecutionRequest, RespondActivityTaskCompletedRequest,
        RespondQueryTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
        StartWorkflowExecutionRequest,
    },
};
use everlog_state::{
    base::{
        codec::CodecError,
        rows::{self, Row, Rows, StoredState},
        token::TaskToken,
    },
    entity::entry::Entry,
    task::{Offer, OfferedTask},
    workflow::execution::Execution,
};
use everlog_types::{
    id::{NamespaceId, ShardId, SlotId},
    key::{RunKey, WorkflowKey},
    time::{Time, proto_duration},
};

/// The number of operations that are averaged.
const REPEATS: u64 = 32;
const SMALL_PAYLOAD_BYTES: usize = 16;
const LARGE_PAYLOAD_BYTES: usize = 16 << 10;
/// A run with large payloads grows faster, and so updates its usage counter and its footprint more
/// often. This allowance is a tenth of one copy of the payloads, so it cannot hide such a copy.
const USAGE_UPDATES_BYTES: u64 = 3 << 10;
const UUID: &str = "3f2b8c1e-7a4d-4e6f-9b0c-5d8e2a1f6c37";
const IDENTITY: &str = "12345@worker";

#[test]
fn an_activity_step_on_the_leader() {
    let cost = Cost::of(|leader| count(|| leader.step()));
    // This includes the three costs that the next test explains. About 8 more put the start of the
    // workflow task into its token, so that the next leader can accept its completion.
    cost.assert_within(Cost { allocations: 258, bytes: 73_000, payload_copies: 6 });
}

#[test]
fn an_activity_step_on_a_follower() {
    let cost = Cost::of(|leader| {
        let mut follower = leader.tables.clone();
        leader.log.clear();
        leader.step();
        count(|| leader.log.iter().for_each(|entry| follower.apply(entry, None)))
    });
    // Decoding the entry takes about 55. Three costs are deliberate:
    // - About 10 measure a changed activity, to decide whether it overflows into a row of its own.
    //   Otherwise each step would rewrite the payloads of all pending activities.
    // - About 2 rewrite the footprint of a growing run, which records its derived rows.
    // - About 3 check the watermark of the wake-up rows, which spares a new leader their scan.
    // The bytes include the space for a lease in an activity, and for a recorded start in the run.
    cost.assert_within(Cost { allocations: 125, bytes: 32_600, payload_copies: 4 });
}

#[test]
fn a_query() {
    let cost = Cost::of(|leader| {
        leader.complete_workflow_task(Vec::new());
        let counted = count(|| leader.query());
        leader.call(Request::Signal(Box::default()));
        counted
    });
    // The bytes include two fields of a waiting query that keep shared queries fresh and fair, and
    // the space for the started task's lease and for what its record needs.
    cost.assert_within(Cost { allocations: 67, bytes: 18_500, payload_copies: 3 });
}

/// A leader whose workflow has so many pending activities and timers, and a pending workflow task.
fn wide_workflow(pending: usize, payload_bytes: usize) -> Leader {
    let mut leader = Leader::with_workflow(payload_bytes);
    let commands = (0..pending).flat_map(|id| {
        let timeout = Some(proto_duration(Duration::from_hours(1)));
        let timer = StartTimerCommandAttributes {
            timer_id: id.to_string(),
            start_to_fire_timeout: timeout,
        };
        let attributes = Some(Attributes::StartTimerCommandAttributes(timer));
        let timer = Command {
            command_type: CommandType::StartTimer as i32,
            attributes,
            ..Default::default()
        };
        [leader.activity(&format!("wide-{id}"), "nobody"), timer]
    });
    leader.complete_workflow_task(commands.collect());
    leader.call(Request::Signal(Box::default()));
    leader.payload_bytes = SMALL_PAYLOAD_BYTES;
    leader
}

#[test]
fn a_step_and_its_digest_cost_little_more_beside_many_large_activities() {
    let [narrow, wide] =
        [(20, SMALL_PAYLOAD_BYTES), (640, LARGE_PAYLOAD_BYTES)].map(|(pending, bytes)| {
            let mut leader = wide_workflow(pending, bytes);
            let before = leader.state().digest();
            count(|| {
                leader.step();
                assert_ne!(leader.state().digest(), before);
            })
        });
    assert!(wide.0 < narrow.0 * 5 / 4 && wide.1 < narrow.1 * 5 / 4, "{narrow:?} grows to {wide:?}");
}

#[test]
fn a_step_and_its_digest_cost_no_more_beside_large_undelivered_signals() {
    let [small, large] = [SMALL_PAYLOAD_BYTES, LARGE_PAYLOAD_BYTES].map(|payload_bytes| {
        let mut leader = Leader::with_workflow(SMALL_PAYLOAD_BYTES);
        let payload = Payload { data: vec![7; payload_bytes], ..Default::default() };
        let signal = SignalExternalWorkflowExecutionCommandAttributes {
            execution: Some(WorkflowExecution {
                workflow_id: "other".into(),
                run_id: String::new(),
            }),
            signal_name: "signal".into(),
            input: Some(Payloads { payloads: vec![payload], ..Default::default() }),
            ..Default::default()
        };
        let command = Command {
            command_type: CommandType::SignalExternalWorkflowExecution as i32,
            attributes: Some(Attributes::SignalExternalWorkflowExecutionCommandAttributes(signal)),
            ..Default::default()
        };
        leader.complete_workflow_task(vec![command; 100]);
        leader.call(Request::Signal(Box::default()));
        assert_eq!(leader.state().externals.signals.len(), 100);
        let before = leader.state().digest();
        count(|| {
            leader.step();
            assert_ne!(leader.state().digest(), before);
        })
    });
    assert!(large.1 < small.1 * 5 / 4, "{small:?} grows to {large:?}");
}

#[test]
fn a_state_reports_the_memory_that_it_takes() {
    for (pending, payload_bytes) in [(0, 0), (1, 1 << 20), (200, SMALL_PAYLOAD_BYTES), (200, 1_400)]
    {
        let (encoded, mut state) = (wide_workflow(pending, payload_bytes).state().encode(), None);
        let real =
            allocation_counter::measure(|| state = Execution::decode(&encoded).ok().map(Arc::new));
        let (reported, real) = (state.expect("a state").heap_bytes(), real.bytes_current as usize);
        assert!(
            reported.abs_diff(real) < real / 4,
            "{pending} of {payload_bytes}: {reported}, not {real}"
        );
        assert!(real < (8 << 10) + pending * (5 << 10), "{pending} of {payload_bytes} take {real}");
    }
}

#[test]
fn a_shard_reports_the_memory_of_its_offers() {
    let Leader { tables, workflow, now, .. } = wide_workflow(500, SMALL_PAYLOAD_BYTES);
    let (mut shard, mut queues) = (Shard::new(vec![workflow.slot()]), Queues::new());
    let real = allocation_counter::measure(|| {
        shard.handle(now, Input::BecomeLeader { term: 2, seed: 7 }, &tables);
        shard.end_tick(now, &tables);
        while let Some(Output::Offer(offer)) = shard.poll() {
            // On another node, the queue shares no string with the shard.
            let (key, task) =
                Task::offered(ShardId::new(0), Offer::decode(&offer.encode()).expect("an offer"));
            queues.offer(now, &key, task);
        }
    });
    let (reported, real) = (shard.memory().offered_bytes, real.bytes_current as usize);
    assert!(reported.abs_diff(real) < real / 4, "{reported}, not {real}");
}

#[test]
fn queues_report_their_memory() {
    let Leader { offer, now, .. } = Leader::with_workflow(SMALL_PAYLOAD_BYTES);
    let (key, task) = Task::offered(ShardId::new(0), offer.expect("an offer"));
    for (pollers, name_bytes) in [(1, 40), (1, 1_000), (100, 40), (100, 1_000)] {
        let (mut queues, name) = (Queues::new(), |number: u64| format!("{number:name_bytes$}"));
        let real = allocation_counter::measure(|| {
            for number in 0..50 {
                let key = QueueKey { name: name(number).into(), ..key.clone() };
                for id in 0..pollers {
                    let listed_for = Duration::from_mins(5);
                    queues.poll(
                        now,
                        &key,
                        Poller { id, identity: name(id), listed_for, ..Poller::default() },
                    );
                    queues.offer(now, &key, task.clone());
                    queues.cancel_poll(now, id);
                    while queues.poll_output().is_some() {}
                }
            }
        });
        let (reported, real) = (queues.bytes(), real.bytes_current as usize);
        assert!(
            reported.abs_diff(real) < real / 4,
            "{pollers} of {name_bytes}: {reported}, not {real}"
        );
    }
}

/// The events that were read, the log entry and the new rows each take the size of the history.
#[test]
fn a_reset_takes_less_than_four_times_its_history() {
    let mut leader = Leader::with_workflow(2_000);
    (0..300).for_each(|_| leader.step());
    let request = Box::new(ResetWorkflowExecutionRequest {
        request_id: "reset".into(),
        ..Default::default()
    });
    let peak = allocation_counter::measure(|| {
        let request = leader.prepare(Request::Reset { request, to: Some(ResetTo::LastTask) });
        let reply = leader.call(request);
        assert!(matches!(reply, Some(Reply::Reset { .. })));
    });
    let history = leader.state().history_bytes as u64;
    assert!(peak.bytes_max < 4 * history, "{} bytes for a history of {history}", peak.bytes_max);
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
    /// Repeats an operation that begins and ends with a pending workflow task, and returns its
    /// [`count`].
    fn of(operation: impl Fn(&mut Leader) -> (u64, u64)) -> Cost {
        let average = |payload_bytes| {
            let mut leader = Leader::with_workflow(payload_bytes);
            let counts: Vec<_> = (0..REPEATS).map(|_| operation(&mut leader)).collect();
            let (allocations, bytes) =
                counts.iter().fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
            (allocations / REPEATS, bytes / REPEATS)
        };
        let ((allocations, bytes), (_, large)) =
            (average(SMALL_PAYLOAD_BYTES), average(LARGE_PAYLOAD_BYTES));
        let growth = 2 * (LARGE_PAYLOAD_BYTES - SMALL_PAYLOAD_BYTES) as u64;
        Cost {
            allocations,
            bytes,
            payload_copies: (large - bytes - USAGE_UPDATES_BYTES).div_ceil(growth),
        }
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
    /// Prefetches and drafts a request, as a node does before it passes it to the shard.
    fn prepare(&mut self, request: Request) -> Request {
        let limits = self.tables.limits.clone();
        let ctx = DecisionContext::new(self.now, u64::MAX, &limits);
        let mut request = prefetch((self.workflow.clone(), request).into(), &self.tables);
        while let Some(command) =
            draft_step(&mut request, STEP_BYTES, &ctx, &self.tables).expect("a step")
        {
            self.log.push(command.encode());
            command.apply(&mut self.tables).expect("it applies");
        }

        // The shard reads the row of the draft, and these tables never encode a state.
        let EntityRequest::Workflow(_, request) = request else { unreachable!() };
        let Request::Prefetched { draft: Some(draft), .. } = &request else {
            panic!("it has no draft")
        };
        let key = self
            .tables
            .states
            .keys()
            .find(|key| key[2] == rows::Kind::Draft as u8)
            .expect("a draft");
        let stored = Execution { version: draft.steps, ..Execution::clone(&draft.execution) };
        self.tables.rows.insert(key.clone(), stored.encode());
        request
    }

    /// Starts the workflow and runs its first step, which costs more than later ones.
    fn with_workflow(payload_bytes: usize) -> Leader {
        let workflow = WorkflowKey::new(&UUID.into(), "order-1234567890");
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

    /// Sends a request, and drives the shard until it has no more outputs. Returns the last reply
    /// that has content.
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
                    Output::Notify(..) | Output::Send(_) => {}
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
                    lease: None,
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
                    control_queue: String::new(),
                    routing: Default::default(),
                    lease: None,
                })
            }
            OfferedTask::Query { id, .. } => {
                Request::StartQueryTask(StartQueryTask { run_id, query: id, queue, identity })
            }
            other => panic!("unexpected task: {other:?}"),
        };
        let token = match self.call(request) {
            Some(Reply::WorkflowTask(task)) => task.response.task_token,
            Some(Reply::ActivityTask(task, _)) => task.task_token,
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
        let reply = self.call(Request::CompleteWorkflowTask {
            token,
            request,
            namespaces: Namespaces::default(),
        });
        assert!(matches!(reply, Some(Reply::Completed(_))), "{reply:?}");
    }

    fn state(&self) -> Arc<Execution> {
        let run_id = self.tables.current(&self.workflow).expect("a run");
        self.tables.execution(&self.workflow.run(&run_id)).expect("its state")
    }

    fn activity(&self, id: &str, task_queue: &str) -> Command {
        let activity = ScheduleActivityTaskCommandAttributes {
            activity_id: id.into(),
            activity_type: Some(ActivityType { name: "Charge".into() }),
            task_queue: Some(queue(task_queue)),
            input: self.payloads(),
            start_to_close_timeout: Some(proto_duration(Duration::from_secs(60))),
            ..Default::default()
        };
        Command {
            command_type: CommandType::ScheduleActivityTask as i32,
            attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)),
            ..Default::default()
        }
    }

    /// Runs a workflow task that schedules an activity, and then that activity.
    fn step(&mut self) {
        self.complete_workflow_task(vec![self.activity(&self.calls.to_string(), "orders")]);
        let reference = ActivityRef::Token(self.poll());
        let request = Box::new(RespondActivityTaskCompletedRequest {
            result: self.payloads(),
            identity: IDENTITY.into(),
            ..Default::default()
        });
        self.call(Request::CompleteActivity { reference, request });
    }

    fn query(&mut self) {
        let query = WorkflowQuery {
            query_type: "status".into(),
            query_args: self.payloads(),
            header: None,
            ..Default::default()
        };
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
        let payload =
            Payload { metadata, data: vec![b'x'; self.payload_bytes], ..Payload::default() };
        Some(Payloads { payloads: vec![payload], ..Default::default() })
    }
}

fn queue(name: &str) -> TaskQueue {
    TaskQueue { name: name.into(), ..TaskQueue::default() }
}

/// Tables that keep states decoded, as the memtable does. Those of the scenario tests encode and
/// compare every state.
#[derive(Clone, Default)]
struct Tables {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    states: BTreeMap<Vec<u8>, Arc<dyn Any + Send + Sync>>,
    limits: Arc<Limits>,
}

impl Tables {
    fn apply(&mut self, entry: &[u8], prepared: Option<&Entry>) {
        let position = LogPosition { slot: SlotId::FIRST, index: 0, term: 1, has_event_log: false };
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
    fn limits(&self, _: &NamespaceId) -> Arc<Limits> {
        self.limits.clone()
    }

    fn row(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.get(key)
    }

    fn first_rows(&self, from: Vec<u8>, to: Vec<u8>, limit: usize) -> Vec<Row> {
        self.rows
            .range(from..to)
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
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
