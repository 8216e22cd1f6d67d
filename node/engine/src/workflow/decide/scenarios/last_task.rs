//! Commands of a run's last workflow task take effect after it closes.

use super::{check, expect};

#[test]
fn abandoned_child_starts_and_receives_its_signal() {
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
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn new_leader_sends_the_pending_messages_of_a_continued_run() {
    check(
        "
        start  other
        start  order
        take   order
        drop-messages
        finish order signal-external=other,go cancel-external=other signal-external=nobody,go again
        new-leader
        deliver-messages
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
            pending: workflow task on q
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            4 WorkflowExecutionCancelRequested
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn a_cancel_request_for_a_child_is_dropped_only_if_the_closing_task_makes_it() {
    let is_canceled = |last: &str| {
        let lines = format!(
            "start order; take order; finish order child=pay,policy:abandon; take order; {last}; wait 1m"
        );
        let mut scenario = crate::testing::Scenario::new(Default::default());
        lines.split("; ").for_each(|line| scenario.step(line));
        scenario.end().contains("WorkflowExecutionCancelRequested")
    };
    for end in ["complete", "fail=x", "canceled", "again"] {
        assert!(!is_canceled(&format!("finish order cancel-child=pay {end}")), "{end}");
        let earlier = "drop-messages; finish order cancel-child=pay; signal order; take order";
        assert!(is_canceled(&format!("{earlier}; finish order {end}; deliver-messages")), "{end}");
    }
}

/// The workflow id of the second child is already in use.
#[test]
fn a_run_is_deleted_only_when_its_messages_have_arrived() {
    check(
        "
        start  other
        start  order
        take   order
        drop-messages
        finish order child=pay,policy:abandon child=other,policy:abandon signal-external=other,go complete
        delete order
        wait   1m
        deliver-messages
        wait   5m
        ",
        expect![[r#"
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn child_receives_its_signal_before_its_parents_close() {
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
fn run_terminated_by_a_reset_sends_no_more_messages() {
    check(
        "
        start  other
        start  order
        take   order
        drop-messages
        finish order child=pay,policy:abandon signal-external=other,go
        wait   1s
        reset  order 4
        deliver-messages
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
            pending: workflow task on q
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}
