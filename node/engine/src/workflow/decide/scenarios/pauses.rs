//! Paused runs: events are still written, but no tasks are dispatched.

use super::{check, expect};

#[test]
fn events_of_a_paused_run_schedule_no_task() {
    check(
        "
        start  order
        take   order
        finish order timer=t,5s activity=a
        pause-workflow   order reason=holiday
        signal order one
        wait   6s
        take-activity    order
        query  order state
        send-update      order change
        cancel order
        ",
        expect![[r#"
            ! take-activity    order: task gone
            ! query  order state: rejected 8
            ! FailedPrecondition("Workflow is paused. Cannot update the workflow.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 ActivityTaskScheduled a
            7 WorkflowExecutionPaused
            8 WorkflowExecutionSignaled one
            9 TimerFired t of 5
            10 WorkflowExecutionCancelRequested
        "#]],
    );
}

#[test]
fn pause_is_idempotent_and_unpause_always_schedules_a_task() {
    check(
        "
        start  order
        take   order
        finish order timer=t,5s
        pause-workflow   order request=p
        pause-workflow   order request=p
        pause-workflow   order request=q
        unpause-workflow order
        unpause-workflow order
        ",
        expect![[r#"
            ! FailedPrecondition("workflow is already paused.")
            ! FailedPrecondition("workflow is not paused.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 WorkflowExecutionPaused
            7 WorkflowExecutionUnpaused
            8 WorkflowTaskScheduled on q
            pending: workflow task on q
            pending: wake in 5s
        "#]],
    );
}

#[test]
fn scheduled_task_is_failed_by_pause_and_rescheduled_by_unpause() {
    check(
        "
        start  order
        pause-workflow   order
        take   order
        unpause-workflow order
        take   order
        finish order complete
        ",
        expect![[r#"
            ! take   order: task gone
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskFailed WorkflowPauseRequestedBeforeTaskStarted
            4 WorkflowExecutionPaused
            5 WorkflowExecutionUnpaused
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
            9 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn worker_may_complete_its_started_task() {
    check(
        "
        start  order
        take   order
        pause-workflow   order
        signal order one
        finish order force
        finish order activity=a,eager timer=t,1h
        unpause-workflow order
        take-activity    order
        complete-activity order a
        ",
        expect![[r#"
            ! FailedPrecondition("Workflow is paused and force create new workflow task is not allowed.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 TimerStarted t
            7 WorkflowExecutionPaused
            8 WorkflowExecutionSignaled one
            9 WorkflowExecutionUnpaused
            10 WorkflowTaskScheduled on q
            11 ActivityTaskStarted 5 attempt 1
            12 ActivityTaskCompleted 5 started 11
            pending: workflow task on q
            pending: wake in 3600s
        "#]],
    );
}

#[test]
fn close_command_with_a_buffered_pause_is_rejected() {
    check(
        "
        start  order
        take   order
        pause-workflow   order
        finish order complete
        unpause-workflow order
        take   order
        finish order complete
        ",
        expect![[r#"
            ! InvalidArgument: UnhandledCommand
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed UnhandledCommand "UnhandledCommand"
            5 WorkflowExecutionPaused
            6 WorkflowExecutionUnpaused
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn failed_task_is_not_retried_until_unpause() {
    check(
        "
        start  order
        take   order
        pause-workflow   order
        fail-task order
        wait   1m
        unpause-workflow order
        take   order
        finish order complete
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            5 WorkflowExecutionPaused
            6 WorkflowExecutionUnpaused
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn activities_are_not_dispatched_but_their_timeouts_run() {
    check(
        "
        start  order
        take   order
        finish order activity=b,s2s:5s activity=a
        take-activity  order
        pause-workflow order
        fail-activity  order a
        wait   6s
        new-leader
        wait   1h
        unpause-workflow order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled b
            6 ActivityTaskScheduled a
            7 WorkflowExecutionPaused
            8 ActivityTaskTimedOut 5 started 0 Timeout "activity ScheduleToStart timeout"
            9 WorkflowExecutionUnpaused
            10 WorkflowTaskScheduled on q
            pending: workflow task on q
            pending: activity 6 attempt 2 on q
        "#]],
    );
}

#[test]
fn new_leader_dispatches_nothing_either() {
    check(
        "
        start  order
        take   order
        pause-workflow   order
        return order
        new-leader
        wait   1m
        take   order
        signal order one
        unpause-workflow order
        take   order
        ",
        expect![[r#"
            ! take   order: task gone
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionPaused
            4 WorkflowExecutionSignaled one
            5 WorkflowExecutionUnpaused
            pending: workflow task on q, held
        "#]],
    );
}

#[test]
fn scheduled_sticky_task_is_failed_and_the_next_uses_the_normal_queue() {
    check(
        "
        start  order
        take   order
        finish order sticky=mine
        signal order one
        pause-workflow   order
        wait   1m
        unpause-workflow order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled one
            6 WorkflowTaskScheduled on mine
            7 WorkflowTaskFailed WorkflowPauseRequestedBeforeTaskStarted
            8 WorkflowExecutionPaused
            9 WorkflowExecutionUnpaused
            10 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn run_without_a_first_task_cannot_be_paused() {
    check(
        "
        start  order delay=5s
        pause-workflow   order
        wait   6s
        unpause-workflow order
        wait   1s
        ",
        expect![[r#"
            ! Internal("something went wrong, please retry (c27988bd)")
            ! FailedPrecondition("workflow is not paused.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn admitted_update_is_delivered_after_unpause() {
    check(
        "
        start  order
        take   order
        finish order
        send-update      order change
        pause-workflow   order
        wait   10s
        take   order
        unpause-workflow order
        take   order
        finish order accept=change respond=change,done
        ",
        expect![[r#"
            ! take   order: task gone
            order: task delivers change
            update order change (send-update 4): Completed by event 14
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskFailed WorkflowPauseRequestedBeforeTaskStarted
            8 WorkflowExecutionPaused
            9 WorkflowExecutionUnpaused
            10 WorkflowTaskScheduled on q
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
            13 WorkflowExecutionUpdateAccepted change
            14 WorkflowExecutionUpdateCompleted change of 13
        "#]],
    );
}

#[test]
fn reset_of_a_paused_run_creates_an_unpaused_one() {
    check(
        "
        start  order
        take   order
        finish order timer=t,1h
        pause-workflow order
        signal order one
        reset  order 4
        take   order
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed ResetWorkflow "again"
            5 WorkflowExecutionSignaled one
            6 WorkflowTaskScheduled on q
            pending: workflow task on q, held
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 WorkflowExecutionPaused
            7 WorkflowExecutionSignaled one
            8 WorkflowExecutionTerminated "again"
        "#]],
    );
}

#[test]
fn buffered_query_sees_signals_that_no_task_delivered() {
    check(
        "
        start  order
        take   order
        finish order sticky=mine
        signal order one
        take   order
        signal order two
        query  order state
        pause-workflow   order
        finish order sticky=mine
        take-query       order
        answer-query     order both
        ",
        expect![[r#"
            order: query with events 1..=10
            query order state: both
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled one
            6 WorkflowTaskScheduled on mine
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
            9 WorkflowExecutionSignaled two
            10 WorkflowExecutionPaused
        "#]],
    );
}
