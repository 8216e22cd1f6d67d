//! The `RequestCancelActivityTask` command, which cancels an unstarted activity at once.

use expect_test::expect;

use super::*;

#[test]
fn unstarted_activity_is_canceled_at_once() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    scenario.begin_task().commands(vec![request_cancel(5)]).prints(expect![[r#"
        7 WORKFLOW_TASK_STARTED
        8 WORKFLOW_TASK_COMPLETED
        9 ACTIVITY_TASK_CANCEL_REQUESTED of=5 task=8
        ~ ACTIVITY_TASK_CANCELED of=5 started=0 request=9 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        10 ACTIVITY_TASK_CANCELED of=5 started=0 request=9 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        11 WORKFLOW_TASK_SCHEDULED
    "#]]);
    assert!(scenario.execution.activities.is_empty());
}

#[test]
fn an_activity_that_backs_off_is_cancelled_at_once() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    let task = scenario.poll();
    scenario.fail(&task, broken("no")).unwrap();
    scenario.clear().begin_task().commands(vec![request_cancel(5)]).prints(expect![[r#"
        7 WORKFLOW_TASK_STARTED
        8 WORKFLOW_TASK_COMPLETED
        9 ACTIVITY_TASK_CANCEL_REQUESTED of=5 task=8
        ~ ACTIVITY_TASK_CANCELED of=5 started=0 request=9 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        10 ACTIVITY_TASK_CANCELED of=5 started=0 request=9 workflow-worker "ACTIVITY_ID_NOT_STARTED"
        11 WORKFLOW_TASK_SCHEDULED
    "#]]);
}

#[test]
fn started_activity_only_gets_a_cancel_request() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    scenario.poll();
    scenario.begin_task().clear().commands(vec![request_cancel(5)]).prints(expect![[r#"
        7 WORKFLOW_TASK_STARTED
        8 WORKFLOW_TASK_COMPLETED
        9 ACTIVITY_TASK_CANCEL_REQUESTED of=5 task=8
    "#]]);
    assert!(scenario.activity(5).cancel_requested());
    assert!(scenario.execution.tasks.pending.is_none(), "the workflow needs no task yet");
}

#[test]
fn scheduled_and_cancelled_in_one_task() {
    let mut scenario = Scenario::begin();
    scenario.commands(vec![schedule(plain("a1")), request_cancel(5)]).prints(expect![[r#"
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
fn an_activity_may_finish_while_its_cancellation_is_decided() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    let task = scenario.poll();
    scenario.begin_task().clear().complete(&task, "paid").unwrap();
    scenario.commands(vec![request_cancel(5)]).prints(expect![[r#"
        ~ ACTIVITY_TASK_STARTED of=5 attempt=1 worker poll-a at=0ms
        ~ ACTIVITY_TASK_COMPLETED of=5 started=0 worker paid
        7 WORKFLOW_TASK_STARTED
        8 WORKFLOW_TASK_COMPLETED
        9 ACTIVITY_TASK_CANCEL_REQUESTED of=5 task=8
        10 ACTIVITY_TASK_STARTED of=5 attempt=1 worker poll-a at=0ms
        11 ACTIVITY_TASK_COMPLETED of=5 started=10 worker paid
        12 WORKFLOW_TASK_SCHEDULED
    "#]]);
}

#[test]
fn second_cancel_request_is_rejected() {
    let mut scenario = Scenario::scheduled(plain("a1"));
    scenario.poll();
    scenario.begin_task().commands(vec![request_cancel(5)]);
    let text = scenario.begin_task().rejected(vec![request_cancel(5)]);
    expect!["BadRequestCancelActivityAttributes: invalid history builder state for action: add-activitytask-cancel-requested-event, ScheduledEventID: 5"].assert_eq(&text);
}

#[test]
fn only_known_activities_can_be_cancelled() {
    for (scheduled_event_id, expected) in [
        (
            0,
            expect![
                "BadRequestCancelActivityAttributes: ScheduledEventId is not set on RequestCancelActivityTaskCommand."
            ],
        ),
        (
            77,
            expect![
                "BadRequestCancelActivityAttributes: invalid history builder state for action: add-activitytask-cancel-requested-event, ScheduledEventID: 77"
            ],
        ),
    ] {
        expected.assert_eq(&Scenario::begin().rejected(vec![request_cancel(scheduled_event_id)]));
    }
}
