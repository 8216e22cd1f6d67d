//! Dispatch of attempts: to pollers, and eagerly to the worker that scheduled them.

use everlog_state::base::token::TokenTask;
use expect_test::expect;

use super::*;
use crate::workflow::decide::activity::must_be_durable_before_dispatch;

/// Prints a poll response with its token decoded.
fn output(task: &PollActivityTaskQueueResponse) -> String {
    let token = TaskToken::decode(&task.task_token).unwrap().task;
    let TokenTask::Activity {
        scheduled_event_id, attempt, activity_id, started, request_id, ..
    } = token
    else {
        panic!("{token:?} is no activity's token");
    };
    let task = PollActivityTaskQueueResponse { task_token: Vec::new(), ..task.clone() };
    format!(
        "token {scheduled_event_id} attempt={attempt} {activity_id} {} {request_id}\n{task:#?}\n",
        since(started)
    )
}

#[test]
fn poll_response_has_all_fields() {
    let mut scenario = Scenario::begin();
    let header = [("trace".to_owned(), Payload { data: b"7".to_vec(), ..Default::default() })];
    let attributes = ScheduleActivityTaskCommandAttributes {
        header: Some(Header { fields: header.into_iter().collect(), ..Default::default() }),
        input: Some(payloads("amount")),
        schedule_to_close_timeout: seconds(60),
        heartbeat_timeout: seconds(3),
        priority: Some(Priority { priority_key: 3, ..Default::default() }),
        ..plain("a1")
    };
    scenario.commands(vec![schedule(attributes)]);
    let first = scenario.at(10).poll();
    scenario.at(20).heartbeat(&first, "half").unwrap();
    scenario.at(30).fail(&first, broken("no")).unwrap();
    let second = scenario.at(1040).poll();
    expect![[r#"
        token 5 attempt=2 a1 1040ms poll-a
        PollActivityTaskQueueResponse {
            task_token: [],
            workflow_namespace: "",
            workflow_type: Some(
                WorkflowType {
                    name: "Order",
                },
            ),
            workflow_execution: Some(
                WorkflowExecution {
                    workflow_id: "order-1",
                    run_id: "run-1",
                },
            ),
            activity_type: Some(
                ActivityType {
                    name: "Charge",
                },
            ),
            activity_id: "a1",
            header: Some(
                Header {
                    fields: {
                        "trace": [Nw==],
                    },
                    unknown_fields: [],
                },
            ),
            input: Some(
                Payloads {
                    payloads: [
                        [YW1vdW50],
                    ],
                    unknown_fields: [],
                },
            ),
            heartbeat_details: Some(
                Payloads {
                    payloads: [
                        [aGFsZg==],
                    ],
                    unknown_fields: [],
                },
            ),
            scheduled_time: Some(
                Timestamp {
                    seconds: 1700000000,
                    nanos: 0,
                },
            ),
            current_attempt_scheduled_time: Some(
                Timestamp {
                    seconds: 1700000001,
                    nanos: 30000000,
                },
            ),
            started_time: Some(
                Timestamp {
                    seconds: 1700000001,
                    nanos: 40000000,
                },
            ),
            attempt: 2,
            schedule_to_close_timeout: Some(
                Duration {
                    seconds: 60,
                    nanos: 0,
                },
            ),
            start_to_close_timeout: Some(
                Duration {
                    seconds: 10,
                    nanos: 0,
                },
            ),
            heartbeat_timeout: Some(
                Duration {
                    seconds: 3,
                    nanos: 0,
                },
            ),
            retry_policy: Some(
                RetryPolicy {
                    initial_interval: Some(
                        Duration {
                            seconds: 1,
                            nanos: 0,
                        },
                    ),
                    backoff_coefficient: 2.0,
                    maximum_interval: Some(
                        Duration {
                            seconds: 100,
                            nanos: 0,
                        },
                    ),
                    maximum_attempts: 0,
                    non_retryable_error_types: [],
                    unknown_fields: [],
                },
            ),
            poller_scaling_decision: None,
            priority: Some(
                Priority {
                    priority_key: 3,
                    fairness_key: "",
                    fairness_weight: 0.0,
                    unknown_fields: [],
                },
            ),
            activity_run_id: "",
            poller_group_infos: [],
            poller_groups_info: None,
            propagated_nexus_serialization_context: None,
            scheduled_event_id: 0,
        }
    "#]]
    .assert_eq(&output(&second));
}

#[test]
fn retried_poll_gets_the_same_task() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    let first = scenario.at(10).start_attempt(5, 1, "poll-a").unwrap();
    scenario.clear();
    assert_eq!(scenario.at(20).start_attempt(5, 1, "poll-a"), Some(first));
    assert_eq!(scenario.start_attempt(5, 1, "poll-b"), None, "another poller keeps waiting");
    scenario.prints(expect![[r#""#]]);
}

#[test]
fn obsolete_offers_are_rejected() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    assert_eq!(scenario.start_attempt(6, 1, "poll-a"), None, "no such activity");
    assert_eq!(scenario.start_attempt(5, 2, "poll-a"), None, "no such attempt yet");
    let task = scenario.poll();
    scenario.fail(&task, broken("no")).unwrap();
    assert_eq!(scenario.start_attempt(5, 1, "poll-a"), None, "that attempt is over");
    for (at, pending) in [(999, false), (1000, true)] {
        assert_eq!(scenario.at(at).start_attempt(5, 2, "poll-b").is_some(), pending, "at {at} ms");
    }
    let terminate =
        everlog_proto::api::workflowservice::v1::TerminateWorkflowExecutionRequest::default();
    scenario.request(Request::Terminate(Box::new(terminate))).unwrap();
    assert_eq!(scenario.start_attempt(5, 2, "poll-b"), None, "the run is closed");
}

#[test]
fn an_activity_has_its_workflows_priority_where_it_has_none() {
    let of = |priority_key, fairness_key: &str, fairness_weight| Priority {
        priority_key,
        fairness_key: fairness_key.into(),
        fairness_weight,
        ..Default::default()
    };
    let workflow = of(2, "tenant", 1.5);
    for (own, expected) in [
        (None, workflow.clone()),
        (Some(of(0, "", 0.0)), workflow.clone()),
        (Some(of(3, "", 0.0)), of(3, "tenant", 1.5)),
        (Some(of(0, "other", 0.0)), of(2, "other", 1.5)),
        (Some(of(0, "", 2.0)), of(2, "tenant", 2.0)),
    ] {
        let mut scenario = Scenario::begin_as(WorkflowExecutionStartedEventAttributes {
            priority: Some(workflow.clone()),
            ..Default::default()
        });
        scenario.commands(vec![schedule(ScheduleActivityTaskCommandAttributes {
            priority: own,
            ..plain("a1")
        })]);
        assert_eq!(scenario.poll().priority, Some(expected));
    }
    assert_eq!(Scenario::scheduled(plain("a1")).poll().priority, None);
}

#[test]
fn limited_attempts_must_be_durable_before_dispatch() {
    for (maximum_attempts, durable) in [(0, false), (1, true), (2, true)] {
        let policy = RetryPolicy { maximum_attempts, ..Default::default() };
        let scenario = Scenario::scheduled(ScheduleActivityTaskCommandAttributes {
            retry_policy: Some(policy),
            ..plain("a1")
        });
        assert_eq!(
            must_be_durable_before_dispatch(scenario.activity(5)),
            durable,
            "{maximum_attempts}"
        );
    }
}

fn eager(id: &str) -> ScheduleActivityTaskCommandAttributes {
    ScheduleActivityTaskCommandAttributes { request_eager_execution: true, ..plain(id) }
}

#[test]
fn eager_activity_gets_a_large_input_that_the_state_does_not_keep() {
    let (mut scenario, input) =
        (Scenario::begin(), Some(everlog_state::base::payload::text(&"x".repeat(3_000))));
    let large = ScheduleActivityTaskCommandAttributes { input: input.clone(), ..eager("a2") };
    let completed = scenario.complete_task(vec![schedule(plain("a1")), schedule(large)]).unwrap();
    assert_eq!(completed.response.activity_tasks[0].input, input);
    assert_eq!(scenario.activity(6).scheduled.input, None);
}

#[test]
fn eager_activity_is_returned_with_the_task_completion() {
    let mut scenario = Scenario::begin();
    let completed =
        scenario.at(10).complete_task(vec![schedule(eager("a1")), schedule(plain("a2"))]).unwrap();
    let [task] = &completed.response.activity_tasks[..] else {
        panic!("one activity was asked for")
    };
    assert_eq!((task.activity_id.as_str(), task.attempt), ("a1", 1));
    scenario.prints(expect![[r#"
        3 WORKFLOW_TASK_STARTED
        4 WORKFLOW_TASK_COMPLETED
        5 ACTIVITY_TASK_SCHEDULED a1
        6 ACTIVITY_TASK_SCHEDULED a2
        * started 5 attempt=1 workflow-worker at=10ms
    "#]]);
    // It is a normal attempt: its timeouts run, and its token completes it.
    assert_eq!(scenario.activity(5).deadline(), Some(BEGIN + MILLISECOND * 10_010));
    let pending = Vec::from_iter(pending::stored_tasks(&scenario.execution));
    assert_eq!(pending.len(), 1, "only the other one is pending: {pending:?}");
    scenario.at(20).complete(task, "paid").unwrap();
    scenario.prints(expect![[r#"
        7 ACTIVITY_TASK_STARTED of=5 attempt=1 workflow-worker 1d0b14e4-db01-4fed-940e-a5e61c9756cb at=10ms
        8 ACTIVITY_TASK_COMPLETED of=5 started=7 worker paid
        9 WORKFLOW_TASK_SCHEDULED
    "#]]);
}

#[test]
fn eager_activity_may_be_canceled_before_it_starts() {
    let mut scenario = Scenario::begin();
    let completed = scenario.complete_task(vec![schedule(eager("a1")), request_cancel(5)]).unwrap();
    assert_eq!(completed.response.activity_tasks, Vec::new());
    scenario.prints(expect![[r#"
        3 WORKFLOW_TASK_STARTED
        4 WORKFLOW_TASK_COMPLETED
        5 ACTIVITY_TASK_SCHEDULED a1
        6 ACTIVITY_TASK_CANCEL_REQUESTED of=5 task=4
        ~ ACTIVITY_TASK_CANCELED of=5 started=0 request=6 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        7 ACTIVITY_TASK_CANCELED of=5 started=0 request=6 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        8 WORKFLOW_TASK_SCHEDULED
    "#]]);
}

#[test]
fn eager_activities_can_be_disabled() {
    let mut scenario = Scenario::begin();
    scenario.limits.eager_activities = false;
    let completed = scenario.complete_task(vec![schedule(eager("a1"))]).unwrap();
    assert_eq!(completed.response.activity_tasks, Vec::new());
    assert_eq!(scenario.poll().activity_id, "a1", "it is dispatched normally");
}
