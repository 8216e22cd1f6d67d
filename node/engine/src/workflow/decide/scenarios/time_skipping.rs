//! Per-run time skipping.

use expect_test::expect;

use crate::testing::check;

#[test]
fn time_is_skipped_while_the_run_is_idle() {
    check(
        "
        start  order skips=200 run-timeout=1000h
        take   order
        finish order timer=a,10h activity=charge,max:2
        take-activity order
        fail-activity order charge
        new-leader
        wait   1s
        take-activity order
        complete-activity order charge
        take   order
        finish order
        wait   1ms
        take   order
        finish order again
        wait   1ms
        take   order
        finish order
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted a
            6 ActivityTaskScheduled charge
            7 WorkflowExecutionTimeSkippingTransitioned
            8 ActivityTaskStarted 6 attempt 2 after "x"
            9 ActivityTaskCompleted 6 started 8
            10 WorkflowTaskScheduled on q
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
            13 WorkflowExecutionTimeSkippingTransitioned
            14 TimerFired a of 5
            15 WorkflowTaskScheduled on q
            16 WorkflowTaskStarted
            17 WorkflowTaskCompleted
            18 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionTimeSkippingTransitioned
            6 WorkflowExecutionTimedOut RetryPolicyNotSet
        "#]],
    );
}

#[test]
fn number_of_skips_is_limited() {
    check(
        "
        start  order skips=1
        take   order
        finish order timer=a,10h timer=b,20h
        wait   1ms
        take   order
        finish order
        wait   5h
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted a
            6 TimerStarted b
            7 WorkflowExecutionTimeSkippingTransitioned
            8 TimerFired a of 5
            9 WorkflowTaskScheduled on q
            10 WorkflowTaskStarted
            11 WorkflowTaskCompleted
            pending: wake in 17999.999s
        "#]],
    );
}
