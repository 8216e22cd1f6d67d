//! Snapshot tests of time skipping.

use expect_test::expect;

use crate::testing::check;

#[test]
fn time_waits_for_workers() {
    check(
        "
        start  order
        skip
        take   order
        skip
        finish order timer=a,720h activity=charge,max:2
        skip
        take-activity order charge
        skip
        fail-activity order charge
        skip
        take-activity order charge
        complete-activity order charge
        take   order
        finish order
        skip
        take   order
        finish order complete=ok
        skip
        ",
        expect![[r#"
            not skipped: work is pending
            not skipped: no timer, or a call is in flight
            not skipped: work is pending
            not skipped: work is pending
            skipped 1s
            skipped 2591999s
            not skipped: no timer, or a call is in flight
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted a
            6 ActivityTaskScheduled charge
            7 ActivityTaskStarted 6 attempt 2 after "x"
            8 ActivityTaskCompleted 6 started 7
            9 WorkflowTaskScheduled on q
            10 WorkflowTaskStarted
            11 WorkflowTaskCompleted
            12 TimerFired a of 5
            13 WorkflowTaskScheduled on q
            14 WorkflowTaskStarted
            15 WorkflowTaskCompleted
            16 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn time_waits_for_answers_and_messages() {
    check(
        "
        start  order
        take   order
        finish order timer=a,720h
        query  order state
        skip
        take-query order
        answer-query order state=3
        drop-messages
        signal order go
        take   order
        finish order signal-external=other,go
        skip
        ",
        expect![[r#"
            not skipped: no timer, or a call is in flight
            order: query with events 1..=5
            query order state: state=3
            not skipped: work is pending
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted a
            6 WorkflowExecutionSignaled go
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 SignalExternalWorkflowExecutionInitiated
            pending: message Signal(10)
            pending: wake in 2592000s
        "#]],
    );
}

#[test]
fn a_schedule_is_skipped_to_its_next_action() {
    check(
        "
        schedule nightly every=86400s
        skip
        skip
        ",
        expect![[r#"
            skipped 80000s
            not skipped: work is pending
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}
