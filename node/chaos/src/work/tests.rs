//! Names, deadlines and stalls, from handwritten commands and tasks.

use everlog_proto::api::{
    command::v1::{
        Command, RequestCancelActivityTaskCommandAttributes, ScheduleActivityTaskCommandAttributes,
        StartTimerCommandAttributes, command::Attributes,
    },
    common::v1::{ActivityType, RetryPolicy, WorkflowExecution},
};

use super::*;

const NOW: SystemTime = SystemTime::UNIX_EPOCH;

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn command(attributes: Attributes) -> [Command; 1] {
    [Command { attributes: Some(attributes), ..Default::default() }]
}

fn timer(after: i64) -> [Command; 1] {
    let timer = StartTimerCommandAttributes { timer_id: "t".into(), start_to_fire_timeout: seconds(after) };
    command(Attributes::StartTimerCommandAttributes(timer))
}

/// An order whose activity `charge` runs in the given attempt of three, which may take 10 seconds.
fn charging(attempt: i32) -> (Work, WorkflowKey) {
    let mut work = Work::default();
    let key = WorkflowKey::new("default", "order");
    work.open(&key, "order", None);

    let activity_type = Some(ActivityType { name: "charge".into() });
    let schedule = ScheduleActivityTaskCommandAttributes {
        activity_id: "1".into(),
        activity_type,
        ..Default::default()
    };
    work.apply(&key, &command(Attributes::ScheduleActivityTaskCommandAttributes(schedule)), NOW);

    let task = PollActivityTaskQueueResponse {
        workflow_execution: Some(WorkflowExecution { workflow_id: "order".into(), run_id: "r".into() }),
        activity_id: "1".into(),
        attempt,
        retry_policy: Some(RetryPolicy { maximum_attempts: 3, ..Default::default() }),
        start_to_close_timeout: seconds(10),
        ..Default::default()
    };
    assert_eq!(work.attempt_started("default", &task, NOW), key);
    (work, key)
}

#[test]
fn only_the_timeout_of_the_last_attempt_is_a_deadline() {
    assert_eq!(charging(2).0.slack_of_all(NOW), Duration::MAX);
    assert_eq!(charging(3).0.slack_of_all(NOW), Duration::from_secs(10));

    let (mut work, key) = charging(1);
    let cancel = RequestCancelActivityTaskCommandAttributes { scheduled_event_id: 5 };
    work.apply(&key, &command(Attributes::RequestCancelActivityTaskCommandAttributes(cancel)), NOW);
    assert_eq!(work.slack_of_all(NOW), Duration::from_secs(10), "a cancelled activity is not retried");
}

#[test]
fn a_child_has_the_deadlines_of_its_parent_and_a_name_without_ids() {
    let (mut work, order) = charging(1);
    let [first, second, other] = ["a", "b", "c"].map(|id| WorkflowKey::new("default", id));
    work.open(&first, "ship", Some(&order));
    let site = work.open(&second, "ship", Some(&order)).reach(Step::Task("ends".into()));
    assert_eq!((site.path.as_str(), site.rank), ("order#1/ship#2", 2));

    work.open(&other, "order", None);
    work.apply(&order, &timer(5), NOW);
    assert_eq!(work.slack(&second, NOW), Duration::from_secs(5));
    assert_eq!(work.slack(&other, NOW), Duration::MAX);
    work.revert(&order, &timer(5));
    assert_eq!(work.slack(&second, NOW), Duration::MAX);
}

#[test]
fn a_running_activity_or_a_near_timer_is_no_stall() {
    let (mut work, key) = charging(1);
    assert_eq!(work.stall([&key].into_iter(), NOW), None);

    work.activity(&key, "1").unwrap().failure = Some("no card".into());
    let stall = work.stall([].into_iter(), NOW).unwrap();
    assert_eq!(stall, "workflow \"order\" is stuck: its activity `charge` keeps failing: no card");

    work.apply(&key, &timer(60), NOW);
    assert_eq!(work.stall([&key].into_iter(), NOW), None);
}
