//! What was written while a clock was ahead, once it has been set right.

use super::{check, expect};

#[test]
fn what_was_begun_under_a_wrong_clock_takes_no_longer_than_it_should() {
    check(
        "
        start    order
        take     order
        finish   order timer=t,10s
        set-back 25h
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
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn what_was_begun_before_is_not_early() {
    // A clock that goes wrong by a day looks like a day that has passed.
    check(
        "
        start    order
        take     order
        finish   order timer=t,48h
        wait     25h
        signal   order paid
        set-back 25h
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
            todo: workflow task on q
            todo: wake in 172789s
        "#]],
    );
}
