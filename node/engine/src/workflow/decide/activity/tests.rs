//! Scenario tests of activities. Real requests are decided as in a shard, and the resulting records
//! are printed: `*` marks an internal record and `~` a buffered event. Times are relative to the
//! start.

mod describe;
mod dispatch;
mod limits;
mod operator;
mod respond;
mod retry;
mod schedule;
mod timeout;
mod unstarted;

use std::time::Duration;

use everlog_proto::api::{
    command::v1::{
        Command, RequestCancelActivityTaskCommandAttributes, ScheduleActivityTaskCommandAttributes,
        command::Attributes as Attrs,
    },
    common::v1::{ActivityType, Header, Payload, Payloads, Priority, RetryPolicy, WorkflowType},
    enums::v1::{CommandType, RetryState, TimeoutType},
    failure::v1::{ApplicationFailureInfo, Failure, failure::FailureInfo},
    history::v1::{
        HistoryEvent, WorkflowExecutionStartedEventAttributes, history_event::Attributes,
    },
    taskqueue::v1::TaskQueue,
    workflow::v1::PendingActivityInfo,
    workflowservice::v1::{
        PollActivityTaskQueueResponse, RespondActivityTaskCanceledRequest,
        RespondActivityTaskCompletedRequest, RespondActivityTaskFailedRequest,
        RespondWorkflowTaskCompletedRequest,
    },
};
use everlog_state::{
    activity::ActivityRecord,
    base::{codec::Proto, reject::Reject, shared::Shared, token::TaskToken},
    workflow::{
        apply::apply,
        execution::{Activity, Execution},
        record::{InternalRecord, Record},
    },
};
use everlog_types::{
    key::WorkflowKey,
    time::{Time, proto_duration},
};
use expect_test::Expect;

use crate::{
    base::{context::DecisionContext, limits::Limits},
    workflow::{
        decide,
        leader_state::LeaderState,
        pending,
        reply::{CompletedReply, Reply},
        request::{
            ActivityRef, Namespaces, Request, StartActivityTask, StartWorkflowTask, TaskRouting,
        },
        transaction::Transaction,
    },
};

/// The start time of every scenario.
const BEGIN: Time = Time(1_700_000_000_000_000_000);

const MILLISECOND: Duration = Duration::from_millis(1);

/// One workflow, the current time, and the output so far.
struct Scenario {
    execution: Shared<Execution>,
    leader_state: LeaderState,
    limits: Limits,
    now: Time,
    decisions: u64,
    output: String,
}

impl Scenario {
    /// A run whose first workflow task is started and awaits its commands.
    fn begin() -> Scenario {
        Scenario::begin_as(WorkflowExecutionStartedEventAttributes::default())
    }

    fn begin_as(attributes: WorkflowExecutionStartedEventAttributes) -> Scenario {
        let attributes = WorkflowExecutionStartedEventAttributes {
            workflow_type: Some(WorkflowType { name: "Order".into() }),
            task_queue: Some(queue("q")),
            workflow_task_timeout: seconds(10),
            attempt: 1,
            ..attributes
        };
        let limits = Limits::default();
        let ctx = DecisionContext::new(BEGIN, 1, &limits);
        let run = WorkflowKey::new(&"namespace-1".into(), "order-1").run("run-1");
        let mut tx = Transaction::new(&ctx, Execution::fresh(run), LeaderState::default());
        tx.event(Attributes::WorkflowExecutionStartedEventAttributes(attributes));
        decide::workflow_task::schedule_even_backing_off(&mut tx);
        let Transaction { execution, leader_state, .. } = tx;
        let mut scenario = Scenario {
            execution,
            leader_state,
            limits,
            now: BEGIN,
            decisions: 1,
            output: String::new(),
        };
        scenario.start_workflow_task();
        scenario
    }

    /// A run with this activity, which is event 5, waiting for a worker.
    fn scheduled(attributes: ScheduleActivityTaskCommandAttributes) -> Scenario {
        let mut scenario = Scenario::begin();
        scenario.commands(vec![schedule(attributes)]).clear();
        scenario
    }

    fn at(&mut self, milliseconds: u64) -> &mut Scenario {
        self.now = BEGIN + Duration::from_millis(milliseconds);
        self
    }

    /// Decides a request as a shard does, and prints the records.
    fn request(&mut self, request: Request) -> Result<Reply, Reject> {
        self.decisions += 1;
        let ctx = DecisionContext::new(self.now, self.decisions, &self.limits);
        let mut tx = Transaction::new(&ctx, self.execution.clone(), self.leader_state.clone());
        let reply = decide::decide(&mut tx, 1, &request)?.expect("an answer at once");
        let Transaction { execution, leader_state, records, .. } = tx;
        let mut applied = self.execution.clone();
        let mut previous = None;
        for record in &records {
            if let Some(line) = line(previous.replace(record), record) {
                self.output.push_str(&line);
                self.output.push('\n');
            }
            apply(&mut applied, record);
        }
        assert_eq!(applied, execution, "applying the records yields the leader's state");
        self.execution = execution;
        self.leader_state = leader_state;
        match reply {
            Reply::Rejected(reject) => Err(reject),
            reply => Ok(reply),
        }
    }

    fn start_workflow_task(&mut self) {
        let task = self.execution.tasks.pending.clone().expect("a pending workflow task");
        self.request(Request::StartWorkflowTask(StartWorkflowTask {
            run_id: String::new(),
            scheduled_event_id: task.scheduled_event_id,
            attempt: task.attempt,
            queue: "q".into(),
            identity: "workflow-worker".into(),
            request_id: format!("poll-{}", task.scheduled_event_id),
            build_id: String::new(),
            routing: TaskRouting::default(),
            lease: None,
        }))
        .expect("the task is there");
    }

    fn complete_task(&mut self, commands: Vec<Command>) -> Result<Box<CompletedReply>, Reject> {
        let ctx = DecisionContext::new(self.now, 0, &self.limits);
        let tx = Transaction::new(&ctx, self.execution.clone(), self.leader_state.clone());
        let token = decide::workflow_task::started_reply(&tx).response.task_token;
        let request = RespondWorkflowTaskCompletedRequest {
            identity: "workflow-worker".into(),
            commands,
            ..Default::default()
        };
        let token = TaskToken::decode(&token).expect("our own token");
        match self.request(Request::CompleteWorkflowTask {
            token,
            request: Box::new(request),
            namespaces: Namespaces::default(),
        })? {
            Reply::Completed(completed) => Ok(completed),
            other => panic!("{other:?} does not answer a completion"),
        }
    }

    /// Completes the workflow task with valid commands.
    fn commands(&mut self, commands: Vec<Command>) -> &mut Scenario {
        self.complete_task(commands).expect("the commands are in order");
        self
    }

    /// Completes the workflow task with invalid commands, and returns the error.
    fn rejected(&mut self, commands: Vec<Command>) -> String {
        match self.complete_task(commands) {
            Err(Reject::InvalidArgument(text)) => text,
            other => panic!("{other:?} is no rejection"),
        }
    }

    /// The scheduled event id, attempt and stamp of the first task that is offered once expired
    /// backoffs have ended.
    fn due_attempt(&self) -> Option<(i64, i32, u32)> {
        let is_due = |it: &Activity| {
            self.execution.can_dispatch() && it.wants_worker() && it.scheduled_time <= self.now
        };
        self.execution
            .activities
            .iter()
            .find(|(_, it)| is_due(it))
            .map(|(id, it)| (*id, it.attempt, it.stamp))
    }

    /// Starts the first pending activity task.
    fn poll(&mut self) -> PollActivityTaskQueueResponse {
        let (scheduled_event_id, attempt, stamp) =
            self.due_attempt().expect("a pending activity task");
        self.start_offered(scheduled_event_id, attempt, stamp, "poll-a")
            .expect("the offered attempt is there")
    }

    /// Starts an attempt as it was offered before any pause, reset or option update.
    fn start_attempt(
        &mut self,
        scheduled_event_id: i64,
        attempt: i32,
        request_id: &str,
    ) -> Option<PollActivityTaskQueueResponse> {
        self.start_offered(scheduled_event_id, attempt, 0, request_id)
    }

    fn start_offered(
        &mut self,
        scheduled_event_id: i64,
        attempt: i32,
        stamp: u32,
        request_id: &str,
    ) -> Option<PollActivityTaskQueueResponse> {
        let start = StartActivityTask {
            run_id: String::new(),
            scheduled_event_id,
            attempt,
            stamp,
            identity: "worker".into(),
            request_id: request_id.into(),
            build_id: String::new(),
            control_queue: String::new(),
            routing: TaskRouting::default(),
            lease: None,
        };
        match self.request(Request::StartActivityTask(start)).expect("a poller is never rejected") {
            Reply::ActivityTask(task, _) => Some(*task),
            Reply::TaskGone => None,
            other => panic!("{other:?} does not answer a poller"),
        }
    }

    fn complete(&mut self, reference: impl Into<Target>, result: &str) -> Result<Reply, Reject> {
        let request = RespondActivityTaskCompletedRequest {
            result: Some(payloads(result)),
            identity: "worker".into(),
            ..Default::default()
        };
        self.request(Request::CompleteActivity {
            reference: reference.into().0,
            request: Box::new(request),
        })
    }

    fn fail(&mut self, reference: impl Into<Target>, failure: Failure) -> Result<Reply, Reject> {
        let request = RespondActivityTaskFailedRequest {
            failure: Some(failure),
            identity: "worker".into(),
            ..Default::default()
        };
        self.request(Request::FailActivity {
            reference: reference.into().0,
            request: Box::new(request),
        })
    }

    fn cancel(&mut self, reference: impl Into<Target>, details: &str) -> Result<Reply, Reject> {
        let request = RespondActivityTaskCanceledRequest {
            details: Some(payloads(details)),
            identity: "worker".into(),
            ..Default::default()
        };
        self.request(Request::CancelActivity {
            reference: reference.into().0,
            request: Box::new(request),
        })
    }

    fn heartbeat(&mut self, reference: impl Into<Target>, details: &str) -> Result<bool, Reject> {
        let details = (!details.is_empty()).then(|| Box::new(Proto(payloads(details))));
        let request = Request::HeartbeatActivity {
            reference: reference.into().0,
            details,
            identity: "worker".into(),
        };
        match self.request(request)? {
            Reply::Heartbeat { cancel_requested, .. } => Ok(cancel_requested),
            other => panic!("{other:?} does not answer a heartbeat"),
        }
    }

    fn wake(&mut self) -> &mut Scenario {
        self.request(Request::Wake).expect("waking is never rejected");
        self
    }

    /// Simulates a leader change that loses only the start of this attempt.
    fn lose_start(&mut self, scheduled_event_id: i64) {
        let activity =
            self.execution.activities.get_mut(&scheduled_event_id).expect("it is pending");
        activity.started = None;
        self.leader_state = LeaderState::default();
    }

    fn activity(&self, scheduled_event_id: i64) -> &Activity {
        &self.execution.activities[&scheduled_event_id]
    }

    fn pending(&self, scheduled_event_id: i64) -> PendingActivityInfo {
        super::pending_info(self.activity(scheduled_event_id), self.now)
    }

    /// Starts the next workflow task, so that new events are buffered.
    fn begin_task(&mut self) -> &mut Scenario {
        if self.execution.tasks.pending.is_none() {
            let ctx = DecisionContext::new(self.now, 0, &self.limits);
            let mut tx = Transaction::new(&ctx, self.execution.clone(), self.leader_state.clone());
            decide::workflow_task::schedule_if_needed(&mut tx);
            self.execution = tx.execution;
        }
        self.start_workflow_task();
        self
    }

    /// Compares the output since the previous call.
    fn prints(&mut self, expected: Expect) -> &mut Scenario {
        expected.assert_eq(&std::mem::take(&mut self.output));
        self
    }

    fn clear(&mut self) -> &mut Scenario {
        self.output.clear();
        self
    }
}

/// A reference to an activity, by token or by id.
struct Target(ActivityRef);

impl From<&PollActivityTaskQueueResponse> for Target {
    fn from(task: &PollActivityTaskQueueResponse) -> Target {
        Target(ActivityRef::Token(TaskToken::decode(&task.task_token).expect("our own token")))
    }
}

impl From<&str> for Target {
    fn from(activity_id: &str) -> Target {
        Target(ActivityRef::Id { run_id: String::new(), activity_id: activity_id.into() })
    }
}

fn queue(name: &str) -> TaskQueue {
    TaskQueue { name: name.into(), ..Default::default() }
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn milliseconds(milliseconds: u64) -> Option<prost_types::Duration> {
    Some(proto_duration(Duration::from_millis(milliseconds)))
}

fn payloads(text: &str) -> Payloads {
    Payloads {
        payloads: vec![Payload { data: text.as_bytes().to_vec(), ..Default::default() }],
        ..Default::default()
    }
}

/// An activity with a start-to-close timeout of ten seconds.
fn plain(id: &str) -> ScheduleActivityTaskCommandAttributes {
    ScheduleActivityTaskCommandAttributes {
        activity_id: id.into(),
        activity_type: Some(ActivityType { name: "Charge".into() }),
        task_queue: Some(queue("q")),
        start_to_close_timeout: seconds(10),
        ..Default::default()
    }
}

fn schedule(attributes: ScheduleActivityTaskCommandAttributes) -> Command {
    Command {
        command_type: CommandType::ScheduleActivityTask as i32,
        attributes: Some(Attrs::ScheduleActivityTaskCommandAttributes(attributes)),
        ..Default::default()
    }
}

fn request_cancel(scheduled_event_id: i64) -> Command {
    let attributes = RequestCancelActivityTaskCommandAttributes { scheduled_event_id };
    Command {
        command_type: CommandType::RequestCancelActivityTask as i32,
        attributes: Some(Attrs::RequestCancelActivityTaskCommandAttributes(attributes)),
        ..Default::default()
    }
}

fn broken(message: &str) -> Failure {
    failure(message, ApplicationFailureInfo::default())
}

fn failure(message: &str, info: ApplicationFailureInfo) -> Failure {
    Failure {
        message: message.into(),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
        ..Default::default()
    }
}

/// Prints an event or an activity record as one line. Other records are omitted.
fn line(previous: Option<&Record>, record: &Record) -> Option<String> {
    Some(match record {
        Record::Event(event) | Record::Flushed(event) => {
            format!("{} {}", event.event.event_id, describe(&event.event))
        }
        Record::Internal(InternalRecord::Buffered(event)) => format!("~ {}", describe(event)),
        Record::Internal(InternalRecord::Activity(
            scheduled_event_id,
            ActivityRecord::Started { attempt, start },
        )) => {
            format!(
                "* started {scheduled_event_id} attempt={attempt} {} at={}",
                start.identity,
                since(start.time)
            )
        }
        Record::Internal(InternalRecord::Activity(
            scheduled_event_id,
            ActivityRecord::Retry { attempt, scheduled_time, .. },
        )) => {
            let Some(Record::Internal(InternalRecord::Activity(
                _,
                ActivityRecord::AttemptFailed { failure, .. },
            ))) = previous
            else {
                panic!("a retry follows a failure")
            };
            let failure = failure.as_ref().map_or("none".into(), |failure| summary(failure));
            let at = since(*scheduled_time);
            format!("* retry {scheduled_event_id} attempt={attempt} at={at} failure={failure}")
        }
        Record::Internal(InternalRecord::Activity(
            scheduled_event_id,
            ActivityRecord::Heartbeat { time, details },
        )) => {
            let details = details.as_ref().map_or("none".into(), |details| text(Some(details)));
            format!("* heartbeat {scheduled_event_id} at={} {details}", since(*time))
        }
        Record::Internal(_) | Record::Copied(_) | Record::Drafted { .. } => return None,
    })
}

fn describe(event: &HistoryEvent) -> String {
    let name = everlog_state::base::event::event_type(event).as_str_name();
    let name = name.trim_start_matches("EVENT_TYPE_");
    let rest = match event.attributes.as_ref().expect("every event has attributes") {
        Attributes::ActivityTaskScheduledEventAttributes(a) => a.activity_id.clone(),
        Attributes::ActivityTaskStartedEventAttributes(a) => {
            let at = event.event_time.as_ref().map(Time::from_proto).unwrap_or_default();
            let failure =
                a.last_failure.as_ref().map_or(String::new(), |f| format!(" after {}", summary(f)));
            let request = if a.request_id.is_empty() { "-" } else { &a.request_id };
            let at = since(at);
            format!(
                "of={} attempt={} {} {request} at={at}{failure}",
                a.scheduled_event_id, a.attempt, a.identity
            )
        }
        Attributes::ActivityTaskCompletedEventAttributes(a) => {
            let result = text(a.result.as_ref());
            format!(
                "of={} started={} {} {result}",
                a.scheduled_event_id, a.started_event_id, a.identity
            )
        }
        Attributes::ActivityTaskFailedEventAttributes(a) => format!(
            "of={} started={} {} {} failure={}",
            a.scheduled_event_id,
            a.started_event_id,
            a.identity,
            state(a.retry_state),
            a.failure.as_ref().map_or("none".into(), summary)
        ),
        Attributes::ActivityTaskTimedOutEventAttributes(a) => format!(
            "of={} started={} {} failure={}",
            a.scheduled_event_id,
            a.started_event_id,
            state(a.retry_state),
            a.failure.as_ref().map_or("none".into(), summary)
        ),
        Attributes::ActivityTaskCancelRequestedEventAttributes(a) => {
            format!("of={} task={}", a.scheduled_event_id, a.workflow_task_completed_event_id)
        }
        Attributes::ActivityTaskCanceledEventAttributes(a) => format!(
            "of={} started={} request={} {} {}",
            a.scheduled_event_id,
            a.started_event_id,
            a.latest_cancel_requested_event_id,
            a.identity,
            text(a.details.as_ref())
        ),
        _ => String::new(),
    };
    format!("{name} {rest}").trim_end().to_owned()
}

fn state(state: i32) -> &'static str {
    let state = RetryState::try_from(state).expect("a known state");
    state.as_str_name().trim_start_matches("RETRY_STATE_")
}

/// A failure, its heartbeat details and its causes.
fn summary(failure: &Failure) -> String {
    let kind = match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) if info.r#type.is_empty() => String::new(),
        Some(FailureInfo::ApplicationFailureInfo(info)) => format!(" type={}", info.r#type),
        Some(FailureInfo::ServerFailureInfo(info)) => {
            format!(" server final={}", info.non_retryable)
        }
        Some(FailureInfo::TimeoutFailureInfo(info)) => {
            let kind = TimeoutType::try_from(info.timeout_type).expect("a known type");
            let kind = kind.as_str_name().trim_start_matches("TIMEOUT_TYPE_").to_owned();
            let details = info.last_heartbeat_details.as_ref();
            format!(
                " {kind}{}",
                details.map_or(String::new(), |d| format!(" beat={}", text(Some(d))))
            )
        }
        other => format!(" {other:?}"),
    };
    let cause =
        failure.cause.as_ref().map_or(String::new(), |cause| format!(" <- {}", summary(cause)));
    let message = match failure.message.len() {
        0..=120 => failure.message.clone(),
        long => format!("{}.. {long} bytes", &failure.message[..3]),
    };
    format!("({message}{kind}{cause})")
}

fn text(payloads: Option<&Payloads>) -> String {
    let data =
        payloads.and_then(|payloads| payloads.payloads.first()).map(|payload| payload.data.clone());
    String::from_utf8(data.unwrap_or_default()).expect("a test's payload is text")
}

fn since(time: Time) -> String {
    let elapsed = time.since(BEGIN);
    assert_eq!(elapsed.as_nanos() % MILLISECOND.as_nanos(), 0, "tests keep to whole milliseconds");
    format!("{}ms", elapsed.as_millis())
}
