//! Scenario tests of standalone activities: the real shard on in-memory tables, with a log that
//! commits at once.

mod commands;
mod leases;
mod operations;

use std::{sync::Arc, time::Duration};

use everlog_proto::api::{
    common::v1::{ActivityType, Payload, Payloads, RetryPolicy},
    failure::v1::{ApplicationFailureInfo, Failure, failure::FailureInfo},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        PauseActivityExecutionRequest, PollActivityTaskQueueResponse,
        ResetActivityExecutionRequest, RespondActivityTaskCompletedRequest,
        RespondActivityTaskFailedRequest, StartActivityExecutionRequest,
        UnpauseActivityExecutionRequest,
    },
};
use everlog_state::{
    base::{reject::Reject, token::TaskToken},
    task::{Offer, OfferedTask},
};
use everlog_types::{
    id::{ShardId, SlotId},
    time::{Time, proto_duration},
};
use expect_test::{Expect, expect};

use super::{
    Kind, Standalone, StandaloneKey,
    activity::Stage,
    request::{AttemptRef, StandaloneRequest, StartStandaloneTask, StopRequest, Until},
};
use crate::{
    base::limits::Limits,
    lease::Holders,
    shard::{Input, Output, Shard},
    testing::MemoryTables,
    workflow::{message::Message, reply::Reply},
};

const NAMESPACE: &str = "namespace";
const BEGIN: Time = Time(1_000_000_000_000_000_000);

struct World {
    shard: Shard,
    tables: MemoryTables,
    now: Time,
    next_call: u64,
    replies: Vec<(u64, Result<Reply, Reject>)>,
    offers: Vec<Offer>,
    holders: Holders,
    sent: Vec<Message>,
    entries: usize,
}

impl World {
    fn new() -> World {
        let mut world = World {
            shard: Shard::new(SlotId::all().collect()),
            tables: MemoryTables::default(),
            now: BEGIN,
            next_call: 1,
            replies: Vec::new(),
            offers: Vec::new(),
            holders: Holders::default(),
            sent: Vec::new(),
            entries: 0,
        };
        world.change_leader();
        world
    }

    /// Changes the leader: only the tables survive.
    fn change_leader(&mut self) {
        self.shard = Shard::new(SlotId::all().collect());
        self.offers.clear();
        self.holders = Holders::default();
        self.sent.clear();
        self.input(Input::BecomeLeader { term: 1, seed: 7 });
    }

    fn input(&mut self, input: Input) {
        self.shard.handle(self.now, input, &self.tables);
        self.drain();
    }

    fn drain(&mut self) {
        loop {
            self.shard.end_tick(self.now, &self.tables);
            let mut is_idle = true;
            while let Some(output) = self.shard.poll() {
                match output {
                    Output::Propose { proposal, entry, .. } => {
                        self.tables.apply(&entry).expect("an entry that was proposed applies");
                        self.entries += 1;
                        self.shard.handle(self.now, Input::Committed { proposal }, &self.tables);
                        is_idle = false;
                    }
                    Output::ReadIndex { read } => {
                        self.shard.handle(self.now, Input::ReadReady { read }, &self.tables);
                        is_idle = false;
                    }
                    Output::Reply { call, reply } => self.replies.push((call, reply)),
                    Output::Offer(offer) => self.offers.push(offer),
                    Output::Send(message) => self.sent.push(*message),
                    Output::Lease(change) => self.holders.apply(ShardId::default(), change),
                    Output::CallWorkflow { .. } | Output::Notify(..) => {}
                }
            }
            if is_idle {
                return;
            }
        }
    }

    /// Advances the clock, firing every timer on the way.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(at) = self.shard.wake_at().filter(|at| *at <= end) {
            self.now = at.max(self.now);
            self.drain();
        }
        self.now = end;
        self.drain();
    }

    /// Sends a request without waiting for the reply.
    fn call(&mut self, request: StandaloneRequest) -> u64 {
        self.call_of(key(), request)
    }

    fn call_of(&mut self, key: StandaloneKey, request: StandaloneRequest) -> u64 {
        let call = self.next_call;
        self.next_call += 1;
        self.input(Input::request(call, (key, request)));
        call
    }

    fn reply_to(&mut self, call: u64) -> Option<Result<Reply, Reject>> {
        let position = self.replies.iter().position(|(caller, _)| *caller == call)?;
        Some(self.replies.remove(position).1)
    }

    fn request(&mut self, request: StandaloneRequest) -> Result<Reply, Reject> {
        let call = self.call(request);
        self.reply_to(call).expect("a reply")
    }

    fn start(
        &mut self,
        request_id: &str,
        change: impl FnOnce(&mut StartActivityExecutionRequest),
    ) -> String {
        let second = Some(proto_duration(Duration::from_secs(1)));
        let policy = RetryPolicy {
            initial_interval: second,
            backoff_coefficient: 2.0,
            ..Default::default()
        };
        let mut request = StartActivityExecutionRequest {
            request_id: request_id.into(),
            activity_id: key().id().into(),
            activity_type: Some(ActivityType { name: "work".into() }),
            task_queue: Some(TaskQueue { name: "queue".into(), ..TaskQueue::default() }),
            start_to_close_timeout: Some(proto_duration(Duration::from_secs(10))),
            retry_policy: Some(policy),
            ..Default::default()
        };
        change(&mut request);
        match self.request(StandaloneRequest::StartActivity(Box::new(request))) {
            Ok(Reply::StandaloneStarted { run_id, .. }) => run_id,
            other => panic!("{other:?}"),
        }
    }

    /// Starts the most recently offered task, as a worker's poll would.
    fn poll(&mut self) -> PollActivityTaskQueueResponse {
        let offer = self.offers.pop().expect("an offered task");
        match self.request(start_request(&offer, "poll")) {
            Ok(Reply::ActivityTask(task, _)) => *task,
            other => panic!("{other:?}"),
        }
    }

    fn complete(&mut self, task: &PollActivityTaskQueueResponse) -> Result<Reply, Reject> {
        self.request(completion(token(task)))
    }

    fn fail(&mut self, task: &PollActivityTaskQueueResponse) -> Result<Reply, Reject> {
        self.fail_with(task, ApplicationFailureInfo::default())
    }

    fn fail_with(
        &mut self,
        task: &PollActivityTaskQueueResponse,
        info: ApplicationFailureInfo,
    ) -> Result<Reply, Reject> {
        let failure = Failure {
            message: "broken".into(),
            failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
            ..Failure::default()
        };
        let request =
            RespondActivityTaskFailedRequest { failure: Some(failure), ..Default::default() };
        self.request(StandaloneRequest::FailActivity {
            reference: token(task),
            request: Box::new(request),
        })
    }

    fn state(&mut self, run_id: &str) -> Arc<Standalone> {
        match self.request(StandaloneRequest::Read { run_id: run_id.into() }) {
            Ok(Reply::Standalone(Some(state))) => state,
            other => panic!("{other:?}"),
        }
    }

    fn shows(&mut self, expected: &Expect) {
        let now = self.now;
        let state = self.state("");
        let body = state.activity().expect("it is an activity");
        let mut text = format!(
            "{} attempt {} after {:?}",
            Stage::of(&state).name(),
            body.activity.attempt,
            now.since(BEGIN)
        );
        if let Some(outcome) = &state.outcome {
            let failure = outcome.failure.as_ref().map_or("none", |failure| &failure.message);
            text += &format!(", failure: {failure}, retry state {}", outcome.retry_state);
        }
        expected.assert_eq(&text);
    }
}

fn key() -> StandaloneKey {
    StandaloneKey::new(Kind::Activity, &NAMESPACE.into(), "a")
}

fn token(task: &PollActivityTaskQueueResponse) -> AttemptRef {
    AttemptRef::Token(TaskToken::decode(&task.task_token).expect("a token decodes"))
}

fn completion(reference: AttemptRef) -> StandaloneRequest {
    let payload = Payload { data: b"result".to_vec(), ..Payload::default() };
    let result = Some(Payloads { payloads: vec![payload], ..Default::default() });
    let request = RespondActivityTaskCompletedRequest { result, ..Default::default() };
    StandaloneRequest::CompleteActivity { reference, request: Box::new(request) }
}

fn start_request(offer: &Offer, poll: &str) -> StandaloneRequest {
    let OfferedTask::StandaloneActivity { attempt, stamp } = offer.task else {
        panic!("{offer:?}")
    };
    StandaloneRequest::StartActivityTask(StartStandaloneTask {
        run_id: offer.run.run_id.to_string(),
        attempt,
        stamp,
        identity: "worker".into(),
        request_id: poll.into(),
        build_id: String::new(),
        control_queue: String::new(),
        sdk_name: "sdk".into(),
        sdk_version: "1".into(),
        lease: None,
    })
}

fn stop_request(request_id: &str) -> StopRequest {
    let (request_id, identity, reason) =
        (request_id.to_owned(), "client".to_owned(), "enough".to_owned());
    StopRequest { run_id: String::new(), request_id, identity, reason }
}

#[test]
fn callback_survives_failures_and_leader_changes_until_retention_expires() {
    use crate::workflow::{message::MessageKey, nexus::Outcome};
    let mut world = World::new();
    let run_id =
        world.start("one", |request| request.completion_callbacks = vec![Default::default()]);
    let task = world.poll();
    assert!(world.sent.is_empty());
    world.complete(&task).unwrap();
    let fails = |world: &mut World, made| {
        let Some(MessageKey::ActivityCallback(delivery)) = world.sent.pop().map(|sent| sent.key)
        else {
            panic!("attempt {made} is not made");
        };
        assert_eq!(delivery.made, made);
        let outcome = Box::new(Outcome::Error { failure: Box::default(), retryable: true });
        world
            .request(StandaloneRequest::CallbackDelivered {
                run_id: run_id.clone(),
                delivery,
                outcome,
            })
            .unwrap();
    };
    world.change_leader();
    fails(&mut world, 0);
    world.change_leader();
    assert!(world.sent.is_empty(), "it backs off");
    world.advance(Limits::default().retention + Duration::from_secs(1));
    fails(&mut world, 1);
    world.advance(Duration::from_secs(1));
    assert!(world.request(StandaloneRequest::Read { run_id }).is_err(), "it is deleted");
}

#[test]
fn expiry_waits_while_the_clock_may_be_ahead() {
    let mut world = World::new();
    let run_id = world.start("one", |_| {});
    let task = world.poll();
    world.complete(&task).unwrap();
    let exists = |world: &mut World| {
        world.request(StandaloneRequest::Read { run_id: run_id.clone() }).is_ok()
    };

    world.tables.limits = Limits { certain_time: Some(world.now), ..Limits::default() }.into();
    world.advance(2 * Limits::default().retention);
    assert!(exists(&mut world));

    world.tables.limits = Limits { certain_time: Some(world.now), ..Limits::default() }.into();
    world.advance(crate::base::limits::EXPIRY_RETRY_DELAY);
    assert!(!exists(&mut world));
}

#[test]
fn a_start_and_a_completion_cost_an_entry_each() {
    let mut world = World::new();
    world.start("one", |_| {});
    let task = world.poll();
    assert_eq!(world.entries, 1);
    world.complete(&task).unwrap();
    assert_eq!(world.entries, 2);
    world.shows(&expect!["Completed attempt 1 after 0ns, failure: none, retry state 0"]);
    let again = world.complete(&task).unwrap_err();
    expect!["activity not found for ID: a"].assert_eq(&text(&again));
}

#[test]
fn the_start_of_a_limited_attempt_is_written_first() {
    for maximum in [1, 2] {
        let mut world = World::new();
        world.start("one", |it| it.retry_policy.as_mut().unwrap().maximum_attempts = maximum);
        world.poll();
        assert_eq!(world.entries, 2);
        world.change_leader();
        assert!(world.offers.is_empty(), "a new leader does not repeat the attempt");
    }
}

#[test]
fn attempt_start_is_written_soon_although_dispatch_does_not_wait() {
    let mut world = World::new();
    world.start("one", |_| {});
    world.poll();
    world.advance(Duration::from_secs(1));
    assert_eq!(world.entries, 2);
    world.change_leader();
    world.shows(&expect!["Started attempt 1 after 1s"]);
    assert!(world.offers.is_empty());
}

#[test]
fn a_hand_over_writes_the_start_of_an_attempt() {
    let mut world = World::new();
    world.start("one", |_| {});
    world.poll();
    world.input(Input::HandOver);
    assert_eq!(world.entries, 2);
    world.change_leader();
    assert!(world.offers.is_empty());
}

#[test]
fn new_leader_offers_a_pending_task_and_accepts_the_token_of_a_lost_start() {
    let mut world = World::new();
    world.start("one", |_| {});
    let task = world.poll();
    // The leader change loses the record of the attempt's start.
    world.change_leader();
    assert_eq!(world.offers.len(), 1);
    world.complete(&task).unwrap();
    let offer = world.offers.pop().unwrap();
    assert!(matches!(world.request(start_request(&offer, "late")), Ok(Reply::TaskGone)));
}

#[test]
fn an_offer_is_repeated_without_an_actor() {
    let mut world = World::new();
    world.start("one", |request| {
        request.schedule_to_start_timeout = Some(proto_duration(Duration::from_secs(60)));
    });
    assert_eq!(world.shard.standalones(), 0);
    world.advance(Duration::from_secs(7));
    assert_eq!(world.offers.len(), 3);
    assert_eq!(world.entries, 1);
    world.advance(Duration::from_secs(60));
    let timed_out =
        "TimedOut attempt 1 after 67s, failure: activity ScheduleToStart timeout, retry state 3";
    assert_eq!(shown(&mut world), timed_out);
    let offers = world.offers.len();
    world.advance(Duration::from_secs(600));
    assert_eq!(world.offers.len(), offers);
}

fn shown(world: &mut World) -> String {
    let now = world.now;
    let state = world.state("");
    let outcome = state.outcome.as_ref().unwrap();
    let failure = outcome.failure.as_ref().map_or("none", |failure| &failure.message);
    let attempt = state.activity().unwrap().activity.attempt;
    let after = now.since(BEGIN);
    let stage = Stage::of(&state).name();
    format!(
        "{stage} attempt {attempt} after {after:?}, failure: {failure}, retry state {}",
        outcome.retry_state
    )
}

#[test]
fn attempts_are_retried_up_to_the_maximum() {
    let mut world = World::new();
    world.start("one", |request| request.retry_policy.as_mut().unwrap().maximum_attempts = 2);
    let first = world.poll();
    world.fail(&first).unwrap();
    world.shows(&expect!["Scheduled attempt 2 after 0ns"]);
    assert!(world.offers.is_empty());
    world.advance(Duration::from_secs(1));
    let second = world.poll();
    let stale = world.complete(&first).unwrap_err();
    expect!["activity not found for ID: a"].assert_eq(&text(&stale));
    world.fail(&second).unwrap();
    world.shows(&expect!["Failed attempt 2 after 1s, failure: broken, retry state 4"]);
}

#[test]
fn timed_out_attempt_is_retried() {
    let mut world = World::new();
    world.start("one", |_| {});
    world.poll();
    world.advance(Duration::from_secs(10));
    world.shows(&expect!["Scheduled attempt 2 after 10s"]);
    world.change_leader();
    world.advance(Duration::from_secs(1));
    let task = world.poll();
    assert_eq!(task.attempt, 2);
    world.complete(&task).unwrap();
}

#[test]
fn a_delayed_start_waits_without_memory() {
    let mut world = World::new();
    world
        .start("one", |request| request.start_delay = Some(proto_duration(Duration::from_secs(5))));
    assert!(world.offers.is_empty());
    world.change_leader();
    world.advance(Duration::from_secs(4));
    assert!(world.offers.is_empty());
    assert_eq!(world.shard.standalones(), 0);
    world.advance(Duration::from_secs(1));
    assert_eq!(world.offers.len(), 1);
}

#[test]
fn start_is_idempotent() {
    let mut world = World::new();
    let first = world.start("one", |_| {});
    assert_eq!(world.start("one", |_| {}), first);
    let request = StartActivityExecutionRequest { request_id: "two".into(), ..Default::default() };
    let conflict = world.request(StandaloneRequest::StartActivity(Box::new(request))).unwrap_err();
    let Reject::StandaloneAlreadyStarted { start_request_id, run_id, .. } = conflict else {
        panic!("{conflict:?}")
    };
    assert_eq!((start_request_id.as_str(), &run_id), ("one", &first));
    world.request(StandaloneRequest::Terminate(stop_request("end"))).unwrap();
    assert_eq!(world.start("one", |_| {}), first);
    let second = world.start("three", |_| {});
    assert_ne!(second, first);
    // The earlier run can still be read by its run id.
    assert_eq!(world.state(&first).status.name(), "Terminated");
    assert_eq!(world.state("").run_id(), second);
}

#[test]
fn long_poll_returns_on_close() {
    let mut world = World::new();
    let run_id = world.start("one", |_| {});
    let watch = |timeout_ms| StandaloneRequest::Watch {
        run_id: run_id.clone(),
        until: Until::Closed,
        timeout_ms,
    };
    let (short, long) = (world.call(watch(1_000)), world.call(watch(60_000)));
    world.advance(Duration::from_secs(2));
    assert!(matches!(world.reply_to(short), Some(Ok(Reply::Standalone(None)))));
    assert!(world.reply_to(long).is_none());
    let task = world.poll();
    world.complete(&task).unwrap();
    assert!(matches!(world.reply_to(long), Some(Ok(Reply::Standalone(Some(_))))));
}

#[test]
fn cancel_is_immediate_unless_an_attempt_is_started() {
    let mut world = World::new();
    world.start("one", |_| {});
    world.request(StandaloneRequest::Cancel(stop_request("cancel"))).unwrap();
    world
        .shows(&expect!["Canceled attempt 1 after 0ns, failure: Activity canceled, retry state 0"]);
    world.start("two", |_| {});
    let task = world.poll();
    world.request(StandaloneRequest::Cancel(stop_request("another"))).unwrap();
    world.shows(&expect!["CancelRequested attempt 1 after 0ns"]);
    world.fail(&task).unwrap();
    world.shows(&expect!["Failed attempt 1 after 0ns, failure: broken, retry state 7"]);
}

#[test]
fn paused_activity_is_dispatched_only_after_unpause() {
    let mut world = World::new();
    world.start("one", |_| {});
    let offer = world.offers.pop().unwrap();
    let pause = PauseActivityExecutionRequest { request_id: "p".into(), ..Default::default() };
    world.request(StandaloneRequest::PauseActivity(Box::new(pause))).unwrap();
    assert!(matches!(world.request(start_request(&offer, "poll")), Ok(Reply::TaskGone)));
    world.change_leader();
    world.advance(Duration::from_secs(100));
    assert!(world.offers.is_empty());
    world.shows(&expect!["Paused attempt 1 after 100s"]);
    world
        .request(StandaloneRequest::UnpauseActivity(
            Box::<UnpauseActivityExecutionRequest>::default(),
        ))
        .unwrap();
    let task = world.poll();
    world.complete(&task).unwrap();
}

#[test]
fn reset_takes_effect_when_the_started_attempt_ends() {
    let mut world = World::new();
    world.start("one", |_| {});
    let first = world.poll();
    world.fail(&first).unwrap();
    world.advance(Duration::from_secs(1));
    let second = world.poll();
    world
        .request(StandaloneRequest::ResetActivity(Box::<ResetActivityExecutionRequest>::default()))
        .unwrap();
    world.shows(&expect!["ResetRequested attempt 2 after 1s"]);
    world.fail(&second).unwrap();
    world.shows(&expect!["Scheduled attempt 1 after 1s"]);
    // The token of attempt 1 from before the reset does not match the new attempt 1.
    assert!(world.complete(&first).is_err());
    let again = world.poll();
    assert_eq!(again.attempt, 1);
    world.complete(&again).unwrap();
}

#[test]
fn all_rows_are_deleted_after_retention() {
    let mut world = World::new();
    let run_id = world.start("one", |_| {});
    let task = world.poll();
    world.complete(&task).unwrap();
    world.advance(Limits::default().retention);
    assert!(world.tables.rows().is_empty(), "{:?}", world.tables.rows().keys());
    let gone = world.request(StandaloneRequest::Read { run_id }).unwrap_err();
    expect!["activity not found for ID: a"].assert_eq(&text(&gone));
}

#[test]
fn delete_fails_long_polls_and_stops_offers() {
    let mut world = World::new();
    let run_id = world.start("one", |_| {});
    let until = Until::Closed;
    let watch =
        world.call(StandaloneRequest::Watch { run_id: run_id.clone(), until, timeout_ms: 60_000 });
    world.request(StandaloneRequest::Delete { run_id }).unwrap();
    assert!(matches!(world.reply_to(watch), Some(Err(Reject::NotFound(_)))));
    let offers = world.offers.len();
    world.advance(Duration::from_secs(100));
    assert_eq!(world.offers.len(), offers);
    assert!(world.tables.rows().is_empty());
}

fn text(reject: &Reject) -> String {
    match reject {
        Reject::NotFound(text) | Reject::FailedPrecondition(text) => text.clone(),
        other => format!("{other:?}"),
    }
}

/// The tables compare the state that the leader has prepared with the one that a follower reaches.
#[test]
fn a_start_that_follows_a_durable_change_in_one_batch_is_written_with_it() {
    let mut world = World::new();
    world.start("start", |_| {});
    let again = start_request(&world.offers[0], "second poll");
    let returned =
        StandaloneRequest::ReturnActivity(TaskToken::decode(&world.poll().task_token).unwrap());
    world.shard.handle(world.now, Input::request(u64::MAX, (key(), returned)), &world.tables);
    assert!(matches!(world.request(again), Ok(Reply::ActivityTask(..))));
}
