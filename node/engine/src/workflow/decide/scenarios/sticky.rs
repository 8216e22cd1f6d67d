//! Sticky queues: the worker that has a workflow cached is tried first, then any other.

use super::{check, expect};
use crate::{base::limits::Limits, testing::Scenario};

#[test]
fn failure_on_the_sticky_queue_clears_stickiness_and_counts_no_attempt() {
    check(
        "
        start     order
        take      order
        finish    order sticky=mine
        signal    order
        take      order
        fail-task order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on mine
            7 WorkflowTaskStarted
            8 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            9 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn a_failure_on_the_normal_queue_counts_though_the_run_was_sticky_to_a_worker_that_is_gone() {
    check(
        "
        start     order
        take      order
        finish    order sticky=mine
        signal    order
        no-poller order
        take      order queue=q
        fail-task order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on mine
            7 WorkflowTaskStarted
            8 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            pending: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn a_workflow_whose_task_has_left_its_sticky_queue_does_not_stay_in_memory() {
    let mut scenario = crate::testing::Scenario::new(Default::default());
    let lines = "start order; take order; finish order sticky=mine; signal order; no-poller order; wait 60s";
    lines.split("; ").for_each(|line| scenario.step(line));
    assert_eq!(scenario.actors(), 0);
    ["take order queue=q", "finish order"].iter().for_each(|line| scenario.step(line));
    let history = expect![[r#"
        1 WorkflowExecutionStarted
        2 WorkflowTaskScheduled on q
        3 WorkflowTaskStarted
        4 WorkflowTaskCompleted
        5 WorkflowExecutionSignaled signal
        6 WorkflowTaskScheduled on mine
        7 WorkflowTaskTimedOut ScheduleToStart
        8 WorkflowTaskScheduled on q
        9 WorkflowTaskStarted
        10 WorkflowTaskCompleted
    "#]];
    history.assert_eq(&scenario.end());
}

#[test]
fn query_without_pollers_moves_to_the_normal_queue_and_fails_there() {
    check(
        "
        start     order
        take      order
        finish    order sticky=mine
        query     order
        no-poller order
        no-poller order
        ",
        expect![[r#"
            query order state: ! FailedPrecondition("no poller seen for task queue recently, worker may be down")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_query_that_the_sticky_worker_does_not_answer_in_time_ends_the_stickiness() {
    check(
        "
        start  order
        take   order
        finish order sticky=mine
        query  order
        wait   5s
        signal order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn after_two_task_failures_a_waiting_query_is_answered_and_a_new_one_is_rejected() {
    check(
        "
        start order
        take order
        query order first
        fail-task order
        take order
        wait 5s
        fail-task order
        query order second
        take order
        finish order answer=fine
        ",
        expect![[r#"
            order: task carries 1 queries
            ! WorkflowNotReady: Unable to query workflow due to Workflow Task in failed state.
            order: task carries 1 queries
            query order first: fine
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            5 WorkflowTaskScheduled on q attempt 3
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn task_that_reached_no_worker_is_dispatched_again() {
    check(
        "
        start order
        take order
        signal order go
        return order
        finish order
        take order request=next
        finish order activity=a
        take-activity order a
        return order/a
        take-activity order a request=next
        complete-activity order a
        ",
        expect![[r#"
            ! NotFound: Workflow task not found.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 ActivityTaskScheduled a
            7 ActivityTaskStarted 6 attempt 1
            8 ActivityTaskCompleted 6 started 7
            9 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn repeated_completion_returns_the_eager_activities_that_may_run_twice() {
    check(
        "
        start order
        take order
        finish order activity=a,eager activity=b,eager,max:1
        new-leader
        finish order activity=a,eager activity=b,eager,max:1
        ",
        expect![[r#"
            ! NotFound: Workflow task not found.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 ActivityTaskScheduled b
            pending: activity 5 attempt 1 on q
            pending: wake in 10s
        "#]],
    );
}

#[test]
fn repeated_completion_uses_up_an_eager_attempt_that_counts_towards_a_maximum() {
    check(
        "
        start order
        take order
        finish order activity=a,eager,max:2
        finish order activity=a,eager,max:2
        wait 1s
        ",
        expect![[r#"
            ! NotFound: Workflow task not found.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            pending: activity 5 attempt 2 on q
        "#]],
    );
}

#[test]
fn eager_task_that_was_sent_again_is_not_returned() {
    check(
        "
        start order request=first eager
        start order request=first eager
        return order
        finish order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

/// The output of a scenario without, and with a late return of tasks that have ended or moved on.
fn without_and_with_returns(before: &str, after: &str) -> [String; 2] {
    let begin = "start order; take order; finish order activity=a; take-activity order a";
    ["", "return order/a; return order"].map(|returns| {
        let mut scenario = Scenario::new(Limits::default());
        for lines in [begin, before, returns, after].into_iter().filter(|it| !it.is_empty()) {
            scenario.steps(lines);
        }
        scenario.end()
    })
}

#[test]
fn late_return_does_not_affect_the_next_run() {
    let reset = "reset order 4";
    let continued = "signal order go; take order; finish order again";
    for before in [reset, continued] {
        let [without, with] = without_and_with_returns(before, "wait 1s; take order; finish order");
        let histories = |output: &str| {
            Vec::from_iter(output.lines().filter(|line| !line.starts_with('!')).map(str::to_owned))
        };
        assert_eq!(histories(&with), histories(&without), "after {before}");
    }
}

#[test]
fn activity_that_is_returned_during_a_pause_runs_after_it() {
    let pending = "pending: activity 5 attempt 1";
    let [_, paused] = without_and_with_returns("pause-workflow order", "");
    assert!(!paused.contains(pending), "{paused}");

    let [without, with] =
        without_and_with_returns("pause-workflow order", "unpause-workflow order");
    assert_eq!([without.contains(pending), with.contains(pending)], [false, true], "{with}");
}
