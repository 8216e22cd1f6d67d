//! The life cycle of updates, from request to reply.

use expect_test::expect;

use crate::{
    base::limits::Limits,
    testing::{Scenario, check, check_with},
};

#[test]
fn update_is_accepted_and_completed_in_a_speculative_task() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        finish order accept=change respond=change,ok
        poll-update order change
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed by event 9
            poll-update order change: Completed by event 9
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionUpdateAccepted change
            9 WorkflowExecutionUpdateCompleted change of 8
        "#]],
    );
}

#[test]
fn retry_of_a_completed_update_is_answered_during_a_pause() {
    check(
        "
        start  order
        send-update order change
        take   order
        finish order accept=change respond=change,ok
        pause-workflow order reason=holiday
        send-update order change
        send-update order other
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 2): Completed by event 6
            send-update order change: Completed by event 6
            ! FailedPrecondition("Workflow is paused. Cannot update the workflow.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted change
            6 WorkflowExecutionUpdateCompleted change of 5
            7 WorkflowExecutionPaused
        "#]],
    );
}

#[test]
fn retry_of_an_accepted_update_is_answered_during_a_pause() {
    check(
        "
        start  order
        send-update order change stage=accepted
        take   order
        finish order accept=change
        pause-workflow order reason=holiday
        send-update order change stage=accepted
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 2): Accepted
            send-update order change: Accepted
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted change
            6 WorkflowExecutionPaused
            pending: wake in 30s
        "#]],
    );
}

#[test]
fn rejection_leaves_no_events() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        finish order reject=change,no
        poll-update order change
        ",
        expect![[r#"
            order: task delivers change
            order: history reset to 3
            update order change (send-update 4): Completed failed: no
            ! NotFound: update "change" not found
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn discarded_first_task_keeps_the_delay_and_makes_the_worker_evict_the_run() {
    check(
        "
        start  order delay=60s
        send-update order one
        take   order
        send-update order two
        finish order reject=one,no can-discard inline
        take   order
        finish order reject=two,no can-discard
        ",
        expect![[r#"
            order: task delivers one
            ! NotFound: The first workflow task only rejected updates, so it was discarded.
            update order one (send-update 2): Completed failed: no
            order: task delivers two
            ! NotFound: The first workflow task only rejected updates, so it was discarded.
            update order two (send-update 4): Completed failed: no
            1 WorkflowExecutionStarted
            pending: wake in 60s
        "#]],
    );
}

#[test]
fn speculative_task_after_other_events_is_written_unless_the_worker_can_roll_back() {
    check(
        "
        start  order
        take   order
        finish order timer=t,60s
        send-update order one
        take   order
        finish order reject=one,no can-discard
        send-update order two
        take   order
        finish order reject=two,no
        ",
        expect![[r#"
            order: task delivers one
            order: history reset to 3
            update order one (send-update 4): Completed failed: no
            order: task delivers two
            update order two (send-update 7): Completed failed: no
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted t
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
            pending: wake in 60s
        "#]],
    );
}

#[test]
fn signal_converts_a_scheduled_speculative_task_to_a_normal_one() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        signal order paid
        take   order
        finish order reject=change,no
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed failed: no
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowExecutionSignaled paid
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn signal_converts_a_started_speculative_task_to_a_normal_one() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        signal order paid
        finish order reject=change,no
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed failed: no
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionSignaled paid
            9 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn update_that_arrives_during_a_task_is_delivered_with_the_next() {
    check(
        "
        start  order
        take   order
        send-update order change
        finish order inline
        finish order reject=change,no inline
        send-update order other
        take   order
        send-update order third
        finish order accept=other respond=other
        take   order
        finish order accept=third respond=third
        ",
        expect![[r#"
            order: task delivers change
            order: history reset to 3
            update order change (send-update 3): Completed failed: no
            order: task delivers other
            update order other (send-update 6): Completed by event 9
            order: task delivers third
            update order third (send-update 8): Completed by event 14
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionUpdateAccepted other
            9 WorkflowExecutionUpdateCompleted other of 8
            10 WorkflowTaskScheduled on q
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
            13 WorkflowExecutionUpdateAccepted third
            14 WorkflowExecutionUpdateCompleted third of 13
        "#]],
    );
}

#[test]
fn update_is_not_resent_after_a_workflow_task_heartbeat() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        finish order force inline
        finish order accept=change respond=change
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed by event 12
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowTaskScheduled on q
            9 WorkflowTaskStarted
            10 WorkflowTaskCompleted
            11 WorkflowExecutionUpdateAccepted change
            12 WorkflowExecutionUpdateCompleted change of 11
        "#]],
    );
}

#[test]
fn an_unanswered_update_is_rejected() {
    check(
        "
        start  order
        send-update order change
        take   order
        finish order
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 2): Completed failed: Workflow Update is rejected because it wasn't processed by worker. Probably, Workflow Update is not supported by the worker.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn callers_wait_for_their_stage_or_for_twenty_seconds() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change stage=accepted
        send-update order change
        send-update order change stage=any
        take   order
        finish order accept=change
        wait   20s
        poll-update order change stage=accepted
        ",
        expect![[r#"
            send-update order change: Admitted
            order: task delivers change
            update order change (send-update 4): Accepted
            update order change (send-update 5): Accepted
            poll-update order change: Accepted
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionUpdateAccepted change
            pending: wake in 10s
        "#]],
    );
}

#[test]
fn speculative_task_is_written_when_it_times_out() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        wait   6s
        take   order
        finish order accept=change respond=change
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed by event 11
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskTimedOut ScheduleToStart
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 WorkflowExecutionUpdateAccepted change
            11 WorkflowExecutionUpdateCompleted change of 10
        "#]],
    );
}

#[test]
fn after_two_task_failures_an_admitted_update_is_redelivered_and_a_new_one_is_rejected() {
    check(
        "
        start     order
        take      order
        finish    order
        send-update order change
        take      order
        fail-task order
        take      order
        fail-task order
        send-update order other
        send-update order change stage=any
        take      order
        finish    order
        ",
        expect![[r#"
            order: task delivers change
            order: task delivers change
            ! WorkflowNotReady: Unable to perform workflow execution update due to Workflow Task in failed state.
            send-update order change: Admitted
            order: task delivers change
            update order change (send-update 4): Completed failed: Workflow Update is rejected because it wasn't processed by worker. Probably, Workflow Update is not supported by the worker.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            8 WorkflowTaskScheduled on q attempt 3
            9 WorkflowTaskStarted
            10 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn invalid_message_fails_the_task_and_the_update() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        finish order command-only=change
        poll-update order change
        ",
        expect![[r#"
            order: task delivers change
            ! InvalidArgument: BadUpdateWorkflowExecutionMessage: ProtocolMessageCommand referenced absent message ID change/command-only
            query order change (send-update 4): ! WorkflowNotReady: Unable to perform workflow execution update due to unexpected workflow task failure.
            ! NotFound: update "change" not found
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskFailed BadUpdateWorkflowExecutionMessage "BadUpdateWorkflowExecutionMessage: ProtocolMessageCommand referenced absent message ID change/command-only"
            pending: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn lost_update_is_restored_from_the_workers_acceptance() {
    check(
        "
        start  order
        take   order
        finish order accept=change,all respond=change
        poll-update order change
        ",
        expect![[r#"
            poll-update order change: Completed by event 6
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted change
            6 WorkflowExecutionUpdateCompleted change of 5
        "#]],
    );
}

#[test]
fn close_fails_accepted_updates_and_aborts_the_others() {
    check(
        "
        start  order
        send-update order one
        take   order
        send-update order two
        finish order accept=one complete=ok
        poll-update order one
        poll-update order two
        poll-update order three
        send-update order two
        send-update order three
        ",
        expect![[r#"
            order: task delivers one
            update order one (send-update 2): Completed failed: Workflow Update failed because the Workflow completed before the Update completed.
            query order two (send-update 4): ! UpdateAborted
            poll-update order one: Completed failed: Workflow Update failed because the Workflow completed before the Update completed.
            ! UpdateAborted
            ! NotFound: update "three" not found
            ! UpdateAborted
            ! NotFound: workflow execution already completed
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted one
            6 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn unaccepted_update_may_be_retried_after_continue_as_new() {
    check(
        "
        start  order
        send-update order change
        take   order
        finish order again
        ",
        expect![[r#"
            order: task delivers change
            query order change (send-update 2): ! BusyWorkflow: workflow operation can not be applied because workflow is closing
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            pending: wake in 1s
        "#]],
    );
}

#[test]
fn termination_drops_an_unstarted_speculative_task() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        terminate order
        ",
        expect![[r#"
            query order change (send-update 4): ! UpdateAborted
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionTerminated ""
        "#]],
    );
}

#[test]
fn an_update_starts_its_workflow() {
    check(
        "
        update-with-start order one
        take   order
        finish order accept=one respond=one
        update-with-start order one
        update-with-start order two
        take   order
        finish order reject=two,no complete=ok
        ",
        expect![[r#"
            order: task delivers one
            update order one (update-with-start 1): Completed by event 6, started
            update-with-start order one: Completed by event 6, not started
            order: task delivers two
            update order two (update-with-start 5): Completed failed: no, not started
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted one
            6 WorkflowExecutionUpdateCompleted one of 5
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn number_of_updates_is_limited() {
    let limits =
        Limits { updates_in_flight_max: 2, updates_total_max: Some(3), ..Limits::default() };
    check_with(
        "
        start  order
        send-update order one
        send-update order two
        send-update order three
        take   order
        finish order accept=one respond=one accept=two
        send-update order three
        take   order
        finish order accept=three respond=three respond=two
        send-update order four
        ",
        limits,
        expect![[r#"
            ! TooManyUpdates("limit on number of concurrent in-flight updates has been reached (2)")
            order: task delivers one, two
            update order one (send-update 2): Completed by event 6
            order: task delivers three
            update order three (send-update 7): Completed by event 12
            update order two (send-update 3): Completed by event 13
            ! FailedPrecondition("The limit on the total number of distinct updates in this workflow has been reached (3). Make sure any duplicate updates share an Update ID so the server can deduplicate them, and consider rejecting updates that you aren't going to process. You can also Continue-as-New to avoid this; we recommend you check Continue-as-New Suggested in your Workflow.")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionUpdateAccepted one
            6 WorkflowExecutionUpdateCompleted one of 5
            7 WorkflowExecutionUpdateAccepted two
            8 WorkflowTaskScheduled on q
            9 WorkflowTaskStarted
            10 WorkflowTaskCompleted
            11 WorkflowExecutionUpdateAccepted three
            12 WorkflowExecutionUpdateCompleted three of 11
            13 WorkflowExecutionUpdateCompleted two of 7
        "#]],
    );
}

#[test]
fn size_of_in_flight_updates_is_limited() {
    let limits = Limits { updates_in_flight_bytes_max: 1000, ..Limits::default() };
    check_with(
        "
        start  order
        send-update order one size=500
        send-update order two size=500
        send-update order three size=200
        ",
        limits,
        expect![[r#"
            ! TooManyUpdates("limit on total payload size of in-flight updates has been reached (1000 bytes)")
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn update_survives_a_leader_change_after_a_delay() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        wait   200ms
        new-leader
        take   order
        finish order accept=change respond=change
        ",
        expect![[r#"
            query order change (send-update 4): ! Unavailable("the leader of this workflow's shard is changing, please retry")
            order: task delivers change
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionUpdateAccepted change
            9 WorkflowExecutionUpdateCompleted change of 8
        "#]],
    );
}

#[test]
fn update_survives_a_leader_change_after_any_write() {
    check(
        "
        start  order
        send-update order change
        signal order paid
        new-leader
        take   order
        finish order accept=change respond=change
        ",
        expect![[r#"
            query order change (send-update 2): ! Unavailable("the leader of this workflow's shard is changing, please retry")
            order: task delivers change
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled paid
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 WorkflowExecutionUpdateAccepted change
            7 WorkflowExecutionUpdateCompleted change of 6
        "#]],
    );
}

#[test]
fn an_update_that_was_rejected_does_not_come_back() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        wait   200ms
        take   order
        finish order reject=change,no
        new-leader
        poll-update order change
        ",
        expect![[r#"
            order: task delivers change
            order: history reset to 3
            update order change (send-update 4): Completed failed: no
            ! NotFound: update "change" not found
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn an_update_costs_one_entry() {
    let mut scenario = Scenario::new(Limits::default());
    ["start order", "take order", "finish order"].iter().for_each(|line| scenario.step(line));
    let before = scenario.entries;
    ["send-update order one", "take order", "finish order accept=one respond=one"]
        .iter()
        .for_each(|line| scenario.step(line));
    assert_eq!(scenario.entries - before, 1);
    ["send-update order two", "take order", "finish order reject=two,no can-discard"]
        .iter()
        .for_each(|line| scenario.step(line));
    assert_eq!(scenario.entries - before, 1, "a rejection writes nothing");
}

#[test]
fn a_new_leader_does_not_send_an_update_to_the_back_of_the_queue() {
    let mut scenario = Scenario::new(Limits::default());
    for line in
        ["start order", "take order", "finish order", "send-update order change", "wait 200ms"]
    {
        scenario.step(line);
    }
    let since = scenario.waits_since("order");
    let offers = scenario.offers_of(Some("order"));
    scenario.step("new-leader");
    scenario.step("wait 1s");
    assert!(scenario.offers_of(Some("order")) > offers, "the new leader offers it");
    assert_eq!(scenario.waits_since("order"), since);
}

#[test]
fn task_for_later_updates_is_written_after_a_discarded_one() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order first
        take   order
        send-update order second
        finish order reject=first,no
        take   order
        ",
        expect![[r#"
            order: task delivers first
            order: history reset to 3
            update order first (send-update 4): Completed failed: no
            order: task delivers second
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            pending: workflow task on q, held
        "#]],
    );
}

#[test]
fn reapplied_update_survives_invalid_messages() {
    check(
        "
        start  order
        take   order
        finish order
        send-update order change
        take   order
        finish order accept=change respond=change,done
        reset  order 4
        take   order
        finish order command-only=change
        new-leader
        take   order
        finish order command-only=change
        take   order
        finish order accept=change respond=change,again
        poll-update order change
        ",
        expect![[r#"
            order: task delivers change
            update order change (send-update 4): Completed by event 9
            ! InvalidArgument: BadUpdateWorkflowExecutionMessage: ProtocolMessageCommand referenced absent message ID change/command-only
            ! InvalidArgument: BadUpdateWorkflowExecutionMessage: ProtocolMessageCommand referenced absent message ID change/command-only
            poll-update order change: Completed by event 13
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed ResetWorkflow "again"
            5 WorkflowExecutionUpdateAdmitted
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskFailed BadUpdateWorkflowExecutionMessage "BadUpdateWorkflowExecutionMessage: ProtocolMessageCommand referenced absent message ID change/command-only"
            9 WorkflowTaskScheduled on q attempt 2
            10 WorkflowTaskStarted
            11 WorkflowTaskCompleted
            12 WorkflowExecutionUpdateAccepted change as admitted
            13 WorkflowExecutionUpdateCompleted change of 12
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionUpdateAccepted change
            9 WorkflowExecutionUpdateCompleted change of 8
            10 WorkflowExecutionTerminated "again"
        "#]],
    );
}
