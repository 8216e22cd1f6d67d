//! Nexus operations, and workflows that carry them out.

use super::{check, expect};
use crate::base::limits::Limits;

/// With an operation that is scheduled.
const SCHEDULED: &str = "
    start  order
    take   order
    finish order operation=ship,s2c:100s
";

fn goes_on(scenario: &str, expected: expect_test::Expect) {
    check(&format!("{SCHEDULED}\n{scenario}"), expected);
}

#[test]
fn an_operation_that_is_answered_at_once() {
    goes_on(
        "answer order done=shipped",
        expect![[r#"
        1 WorkflowExecutionStarted
        2 WorkflowTaskScheduled on q
        3 WorkflowTaskStarted
        4 WorkflowTaskCompleted
        5 NexusOperationScheduled ship
        6 NexusOperationCompleted 5 "shipped"
        7 WorkflowTaskScheduled on q
        todo: workflow task on q
    "#]],
    );
}

#[test]
fn an_operation_that_is_started_and_then_completed_by_a_workflow() {
    goes_on(
        "
        handle order pack
        answer order started=token
        answer order started=token
        take   pack
        finish pack complete=packed
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 "token"
            7 WorkflowTaskScheduled on q
            8 NexusOperationCompleted 5 "packed"
            todo: workflow task on q
            -- pack
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn an_operation_that_ends_before_its_start_is_known() {
    goes_on(
        "
        handle order pack
        take   pack
        finish pack fail=broken!
        answer order started=late
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 ""
            7 NexusOperationFailed 5 "broken"
            8 WorkflowTaskScheduled on q
            todo: workflow task on q
            -- pack
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed RetryPolicyNotSet
        "#]],
    );
}

#[test]
fn a_call_that_fails_is_made_again_after_a_growing_pause() {
    goes_on(
        "
        answer order error=busy
        wait   1s
        answer order error=busy
        wait   2s
        answer order failed=no
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationFailed 5 "no"
            7 WorkflowTaskScheduled on q
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn a_call_that_will_never_do_fails_the_operation() {
    goes_on(
        "answer order error=nobody!",
        expect![[r#"
        1 WorkflowExecutionStarted
        2 WorkflowTaskScheduled on q
        3 WorkflowTaskStarted
        4 WorkflowTaskCompleted
        5 NexusOperationScheduled ship
        6 NexusOperationFailed 5 "nobody"
        7 WorkflowTaskScheduled on q
        todo: workflow task on q
    "#]],
    );
}

#[test]
fn operations_time_out_in_three_ways() {
    check(
        "
        start  order
        take   order
        finish order operation=a,s2c:3s operation=b,s2s:2s operation=c,stc:1s
        answer order started=token
        wait   1s
        take   order
        finish order
        wait   3s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled a
            6 NexusOperationScheduled b
            7 NexusOperationScheduled c
            8 NexusOperationStarted 7 "token"
            9 WorkflowTaskScheduled on q
            10 NexusOperationTimedOut 7
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
            13 NexusOperationTimedOut 6
            14 WorkflowTaskScheduled on q
            15 NexusOperationTimedOut 5
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn a_cancel_request_waits_for_the_start_and_is_repeated() {
    check(
        "
        start  order
        take   order
        finish order operation=ship cancel-operation=5
        answer order started=token
        answer order error=busy
        wait   1s
        answer order taken
        take   order
        finish order cancel-operation=5
        ",
        expect![[r#"
            ! InvalidArgument: BadRequestCancelNexusOperationAttributes: cancelation was already requested for an operation with scheduled event ID 5
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationCancelRequested 5
            7 NexusOperationStarted 5 "token"
            8 WorkflowTaskScheduled on q
            9 NexusOperationCancelRequestCompleted 6 of 5
            10 WorkflowTaskStarted
            11 WorkflowTaskFailed BadRequestCancelNexusOperationAttributes "BadRequestCancelNexusOperationAttributes: cancelation was already requested for an operation with scheduled event ID 5"
            todo: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn a_cancel_request_that_is_rejected() {
    check(
        "
        start  order
        take   order
        finish order operation=ship
        answer order started=token
        take   order
        finish order cancel-operation=5
        answer order error=never!
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 "token"
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 NexusOperationCancelRequested 5
            11 NexusOperationCancelRequestFailed 10 of 5
            12 WorkflowTaskScheduled on q
            todo: workflow task on q
        "#]],
    );
}

#[test]
fn a_cancel_request_for_what_is_over_is_a_bad_command_unless_the_worker_cannot_know() {
    goes_on(
        "
        signal order
        take   order
        answer order done=shipped
        finish order cancel-operation=5
        take   order
        finish order cancel-operation=5
        ",
        expect![[r#"
            ! InvalidArgument: BadRequestCancelNexusOperationAttributes: requested cancelation for a non-existing or already completed operation with scheduled event ID of 5
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 WorkflowExecutionSignaled signal
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 NexusOperationCancelRequested 5
            11 NexusOperationCompleted 5 "shipped"
            12 WorkflowTaskScheduled on q
            13 WorkflowTaskStarted
            14 WorkflowTaskFailed BadRequestCancelNexusOperationAttributes "BadRequestCancelNexusOperationAttributes: requested cancelation for a non-existing or already completed operation with scheduled event ID of 5"
            todo: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn a_new_leader_makes_the_call_again_and_knows_what_was_answered() {
    goes_on(
        "
        new-leader
        answer order started=token
        new-leader
        answer order started=token
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 "token"
            7 WorkflowTaskScheduled on q
            todo: workflow task on q
            todo: wake in 100s
        "#]],
    );
}

#[test]
fn callbacks_are_handed_on_along_the_chain_and_told_once_at_its_end() {
    goes_on(
        "
        handle order pack retry=1s,2
        answer order started=token
        take   pack
        finish pack fail=once
        wait   1s
        take   pack
        finish pack again
        wait   1s
        new-leader
        take   pack
        finish pack complete=packed
        new-leader
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 "token"
            7 WorkflowTaskScheduled on q
            8 NexusOperationCompleted 5 "packed"
            todo: workflow task on q
            -- pack
            1 WorkflowExecutionStarted attempt 2 continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
            -- pack
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed InProgress
            -- pack
            1 WorkflowExecutionStarted continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn callbacks_can_be_attached_to_a_running_workflow() {
    check(
        "
        start  pack request=own
        start  order
        take   order
        finish order operation=ship
        handle order pack conflict=use attach
        answer order started=token
        take   pack
        finish pack complete=packed
        ",
        expect![[r#"
            ! handle order pack conflict=use attach: not started anew
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationStarted 5 "token"
            7 WorkflowTaskScheduled on q
            8 NexusOperationCompleted 5 "packed"
            todo: workflow task on q
            -- pack
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionOptionsUpdated
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn a_callback_to_an_operation_that_is_over_fails_for_good() {
    check(
        "
        start  order
        take   order
        finish order operation=ship,s2c:1s
        handle order pack
        wait   1s
        take   pack
        finish pack complete=packed
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 NexusOperationScheduled ship
            6 NexusOperationTimedOut 5
            7 WorkflowTaskScheduled on q
            todo: workflow task on q
            -- pack
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn an_endpoint_that_is_not_there_is_a_bad_command() {
    check(
        "
        start  order
        take   order
        finish order operation=ship,endpoint:nobody
        ",
        expect![[r#"
            ! InvalidArgument: BadScheduleNexusOperationAttributes: endpoint "nobody" not found
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed BadScheduleNexusOperationAttributes "BadScheduleNexusOperationAttributes: endpoint \"nobody\" not found"
            todo: workflow task on q attempt 2
        "#]],
    );
}

/// With an update of `pack` that carries the operation out, and is accepted.
const ACCEPTED: &str = "
    answer order started=token
    start  pack
    send-update pack change for=order stage=accepted
    take   pack
    finish pack accept=change
";

/// How the operations of all workflows have ended, and how many callbacks were attached by events.
fn ends(scenario: &str) -> String {
    ends_with(scenario, Limits::default())
}

fn ends_with(scenario: &str, limits: Limits) -> String {
    let mut told = crate::testing::Scenario::new(limits);
    let lines = SCHEDULED.lines().chain(scenario.lines()).map(str::trim);
    lines.filter(|line| !line.is_empty()).for_each(|line| told.tell(line));
    let text = told.end();
    let words = ["NexusOperationCompleted", "NexusOperationFailed", "OptionsUpdated", "! "];
    let kept = text.lines().filter(|line| words.iter().any(|word| line.contains(word)));
    kept.map(|line| format!("{line}\n")).collect()
}

#[test]
fn an_update_ends_its_operation_once_whatever_is_lost() {
    let lost =
        "signal pack go \n take pack \n deaf \n finish pack respond=change,packed \n hearing \n new-leader";
    expect![[r#"
        8 NexusOperationCompleted 5 "packed"
    "#]]
    .assert_eq(&ends(&format!("{ACCEPTED}{lost} \n wait 5s \n terminate pack")));
}

#[test]
fn an_update_that_its_run_leaves_behind_fails_its_operation() {
    expect![[r#"
        8 NexusOperationFailed 5 "Workflow Update failed because the Workflow completed before the Update completed."
    "#]].assert_eq(&ends(&format!("{ACCEPTED} terminate pack")));
}

#[test]
fn a_callback_without_room_is_rejected_and_none_ends_its_run() {
    let within = |state_bytes_max, scenario: &str| {
        ends_with(scenario, Limits { state_bytes_max, ..Limits::default() })
    };
    let told = within(50, "start pack \n send-update pack change for=order");
    assert!(told.contains("whose state would exceed 50 bytes"), "{told}");
    let result = "x".repeat(3_000);
    let scenario = format!("{ACCEPTED} signal pack go \n take pack \n finish pack respond=change,{result}");
    assert!(within(2_000, &scenario).contains("NexusOperationCompleted"));
}

#[test]
fn each_request_for_an_update_leaves_its_callback_once() {
    let scenario = "
        start  other
        take   other
        finish other operation=ship
        start  pack
        send-update pack change for=order
        send-update pack change for=other
        send-update pack change for=other
        send-update pack change for=order
        take   pack
        finish pack accept=change
        send-update pack change for=other
        signal pack go
        take   pack
        finish pack respond=change,packed
    ";
    expect![[r#"
        7 NexusOperationCompleted 5 "packed"
        7 NexusOperationCompleted 5 "packed"
        6 WorkflowExecutionOptionsUpdated
    "#]]
    .assert_eq(&ends(scenario));
}

#[test]
fn a_reset_hands_an_update_on_with_its_callback() {
    let reset = format!("{ACCEPTED} reset pack 4 \n take pack \n");
    assert_eq!(ends(&reset), "");
    expect![[r#"
        8 NexusOperationCompleted 5 "again"
    "#]]
    .assert_eq(&ends(&format!("{reset} finish pack accept=change respond=change,again")));
    expect![[r#"
        8 NexusOperationFailed 5 "no"
    "#]]
    .assert_eq(&ends(&format!("{reset} finish pack reject=change,no")));
}

#[test]
fn an_update_that_a_reset_leaves_out_fails_its_operation() {
    let told = ends(&format!("{ACCEPTED} reset pack 4 exclude=update"));
    assert!(told.contains("NexusOperationFailed") && told.contains("did not reapply it"), "{told}");
}

/// The system's endpoint repeats a request whose answer it has lost.
#[test]
fn a_repeated_signal_with_start_does_not_terminate_its_own_run() {
    let request = "signal-with-start pack go request=r conflict=terminate\n";
    check(
        &request.repeat(2),
        expect![[r#"
        ! signal-with-start pack go request=r conflict=terminate: not started anew
        1 WorkflowExecutionStarted
        2 WorkflowExecutionSignaled signal
        3 WorkflowTaskScheduled on q
        todo: workflow task on q
    "#]],
    );
}
