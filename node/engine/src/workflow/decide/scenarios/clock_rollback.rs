//! Runs written while the clock was ahead, after the clock is corrected.

use super::{check, expect};

#[test]
fn timer_started_under_a_wrong_clock_does_not_fire_late() {
    check(
        "
        start    order
        take     order
        finish   order timer=t,10s
        clock-back 25h
        wait     11s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 TimerFired t of 5
            7 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn timer_started_before_the_clock_jumped_does_not_fire_early() {
    // A clock that jumps ahead by a day is indistinguishable from a day passing.
    check(
        "
        start    order
        take     order
        finish   order timer=t,48h
        wait     25h
        signal   order paid
        clock-back 25h
        wait     11s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 WorkflowExecutionSignaled paid
            7 WorkflowTaskScheduled on q
            pending: workflow task on q
            pending: wake in 172789s
        "#]],
    );
}
