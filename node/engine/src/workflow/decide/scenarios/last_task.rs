//! What a run asks for in its last workflow task happens after its close.

use super::{check, expect};

#[test]
fn an_abandoned_child_starts_and_hears_its_signal() {
    check(
        "
        start  order
        take   order
        finish order child=pay,policy:abandon signal-external=pay,go child=never complete
        wait   1s
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 SignalExternalWorkflowExecutionInitiated
            7 StartChildWorkflowExecutionInitiated never
            8 WorkflowExecutionCompleted
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn a_new_leader_sends_what_a_continued_run_has_left() {
    check(
        "
        start  other
        start  order
        take   order
        deaf
        finish order signal-external=other,go cancel-external=other signal-external=nobody,go again
        new-leader
        hearing
        wait   3s
        new-leader
        wait   3s
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 SignalExternalWorkflowExecutionInitiated
            6 RequestCancelExternalWorkflowExecutionInitiated
            7 SignalExternalWorkflowExecutionInitiated
            8 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowTaskScheduled on q
            todo: workflow task on q
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            4 WorkflowExecutionCancelRequested
            todo: workflow task on q
        "#]],
    );
}

/// The id of the second child is taken.
#[test]
fn a_run_is_deleted_only_when_its_messages_have_arrived() {
    check(
        "
        start  other
        start  order
        take   order
        deaf
        finish order child=pay,policy:abandon child=other,policy:abandon signal-external=other,go complete
        delete order
        wait   1m
        hearing
        wait   5m
        ",
        expect![[r#"
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            todo: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn a_child_hears_its_signal_before_its_parents_close() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        take   order
        finish order signal-external=pay,bye complete
        wait   1s
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 ChildWorkflowExecutionStarted 5
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 SignalExternalWorkflowExecutionInitiated
            11 WorkflowExecutionCompleted
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled bye
            4 WorkflowExecutionTerminated "by parent close policy"
        "#]],
    );
}

#[test]
fn a_run_that_a_reset_ends_sends_nothing_more() {
    check(
        "
        start  other
        start  order
        take   order
        deaf
        finish order child=pay,policy:abandon signal-external=other,go
        wait   1s
        reset  order 4
        hearing
        wait   1m
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 SignalExternalWorkflowExecutionInitiated
            7 WorkflowExecutionTerminated "again"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed ResetWorkflow "again"
            5 WorkflowTaskScheduled on q
            todo: workflow task on q
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            todo: workflow task on q
        "#]],
    );
}
