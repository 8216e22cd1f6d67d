//! Child workflows and messages to other workflows.

use super::{check, expect};

#[test]
fn child_is_created_then_recorded_then_released() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        take   pay
        finish pay complete
        take   order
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
            8 ChildWorkflowExecutionCompleted 5 started 6
            pending: workflow task on q, held
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
            pending: message Parent
        "#]],
    );
}

#[test]
fn a_child_that_closes_while_its_parents_task_runs_is_written_after_its_start() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        take   order
        take   pay
        finish pay fail=broken!
        finish order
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
            10 ChildWorkflowExecutionFailed 5 started 6 RetryPolicyNotSet
            11 WorkflowTaskScheduled on q
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed RetryPolicyNotSet
            pending: message Parent
        "#]],
    );
}

#[test]
fn child_whose_id_is_in_use_is_not_started() {
    check(
        "
        start  pay
        start  order
        take   order
        finish order child=pay
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 StartChildWorkflowExecutionFailed 5 WorkflowAlreadyExists
            7 WorkflowTaskScheduled on q
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn parent_close_policies_are_applied() {
    check(
        "
        start  order
        take   order
        finish order child=a child=b,policy:cancel child=c,policy:abandon
        take   order
        finish order complete
        ",
        expect![[r#"
            -- a
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated "by parent close policy"
            pending: message Parent
            -- b
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionCancelRequested
            pending: workflow task on q
            -- c
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated a
            6 StartChildWorkflowExecutionInitiated b
            7 StartChildWorkflowExecutionInitiated c
            8 ChildWorkflowExecutionStarted 5
            9 WorkflowTaskScheduled on q
            10 ChildWorkflowExecutionStarted 6
            11 ChildWorkflowExecutionStarted 7
            12 WorkflowTaskStarted
            13 WorkflowTaskCompleted
            14 WorkflowExecutionCompleted
            pending: message ChildOfClosed(5)
            pending: message ChildOfClosed(6)
        "#]],
    );
}

#[test]
fn unstarted_child_is_dropped_when_its_parent_closes() {
    check(
        "
        start  order
        take   order
        drop-messages
        finish order child=pay
        deliver-messages
        terminate order
        wait 10s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 WorkflowExecutionTerminated ""
        "#]],
    );
}

#[test]
fn lost_message_is_resent() {
    check(
        "
        start  order
        take   order
        drop-messages
        finish order child=pay signal-external=other,go
        deliver-messages
        start other
        wait 3s
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 SignalExternalWorkflowExecutionInitiated
            7 ChildWorkflowExecutionStarted 5
            8 WorkflowTaskScheduled on q
            9 ExternalWorkflowExecutionSignaled 6
            pending: workflow task on q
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
fn new_leader_sends_pending_messages() {
    check(
        "
        start  order
        take   order
        drop-messages
        finish order child=pay
        new-leader
        deliver-messages
        wait 3s
        take pay
        finish pay complete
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
            8 ChildWorkflowExecutionCompleted 5 started 6
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
            pending: message Parent
        "#]],
    );
}

#[test]
fn parent_sees_only_the_close_of_the_last_run_of_a_chain() {
    check(
        "
        start  order
        take   order
        finish order child=pay,retry:2
        take   pay
        finish pay fail=once
        wait 1s
        take   pay
        finish pay complete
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
            8 ChildWorkflowExecutionCompleted 5 started 6
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed InProgress
            -- pay
            1 WorkflowExecutionStarted attempt 2 continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
            pending: message Parent
        "#]],
    );
}

#[test]
fn children_do_not_outlive_a_parent_that_continues_as_new() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        take   order
        finish order again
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
            10 WorkflowExecutionContinuedAsNew
            pending: message ChildOfClosed(5)
            -- order
            1 WorkflowExecutionStarted continued
            pending: wake in 1s
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated "by parent close policy"
            pending: message Parent
        "#]],
    );
}

#[test]
fn signals_and_cancel_requests_reach_other_workflows() {
    check(
        "
        start  other
        start  order
        take   order
        finish order signal-external=other,go cancel-external=other signal-external=nobody,go cancel-external=nobody
        take   order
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
            8 RequestCancelExternalWorkflowExecutionInitiated
            9 ExternalWorkflowExecutionSignaled 5
            10 WorkflowTaskScheduled on q
            11 SignalExternalWorkflowExecutionFailed 7 ExternalWorkflowExecutionNotFound
            12 RequestCancelExternalWorkflowExecutionFailed 8 ExternalWorkflowExecutionNotFound
            13 ExternalWorkflowExecutionCancelRequested 6
            pending: workflow task on q, held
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
fn a_workflow_cannot_signal_itself() {
    check(
        "
        start  order
        take   order
        finish order signal-external=order,go
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 SignalExternalWorkflowExecutionInitiated
            6 SignalExternalWorkflowExecutionFailed 5 ExternalWorkflowExecutionNotFound
            7 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn child_only_means_own_children() {
    check(
        "
        start  other
        start  order
        take   order
        finish order child=pay
        take   order
        finish order signal-external=pay,go,child-only signal-external=other,go,child-only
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
            11 SignalExternalWorkflowExecutionInitiated
            12 ExternalWorkflowExecutionSignaled 10
            13 WorkflowTaskScheduled on q
            14 SignalExternalWorkflowExecutionFailed 11 ExternalWorkflowExecutionNotFound
            pending: workflow task on q
            -- other
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
            -- pay
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled go
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn starting_and_cancelling_a_child_at_once_is_rejected() {
    check(
        "
        start  order
        take   order
        finish order child=pay cancel-external=pay
        ",
        expect![[r#"
            ! InvalidArgument: BadRequestCancelExternalWorkflowExecutionAttributes: Start and RequestCancel for child workflow is not allowed in same workflow task. WorkflowId=pay RunId= Namespace=
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed BadRequestCancelExternalWorkflowExecutionAttributes "BadRequestCancelExternalWorkflowExecutionAttributes: Start and RequestCancel for child workflow is not allowed in same workflow task. WorkflowId=pay RunId= Namespace="
            pending: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn parent_notifies_its_children_before_deletion() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        delete order
        wait   1s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated "by parent close policy"
        "#]],
    );
}

#[test]
fn child_notifies_its_parent_before_deletion() {
    check(
        "
        start  order
        take   order
        finish order child=pay
        delete pay
        wait   1s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 StartChildWorkflowExecutionInitiated pay
            6 ChildWorkflowExecutionStarted 5
            7 WorkflowTaskScheduled on q
            8 ChildWorkflowExecutionTerminated 5 started 6
            pending: workflow task on q
        "#]],
    );
}
