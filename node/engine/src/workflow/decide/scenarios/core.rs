//! The life cycle of workflow tasks, from the start of a run to its close.

use super::{check, expect};
use crate::{base::limits::Limits, testing::Scenario};

#[test]
fn a_workflow_starts_and_completes() {
    check(
        "
        start  order
        take   order
        finish order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn signal_is_buffered_during_a_workflow_task() {
    check(
        "
        start  order
        take   order
        signal order paid
        finish order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled paid
            6 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn signal_before_the_task_starts_precedes_its_started_event() {
    check(
        "
        start  order
        signal order paid
        take   order
        finish order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled paid
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn failed_attempts_after_the_first_leave_no_events() {
    check(
        "
        start     order
        take      order
        fail-task order
        take      order
        fail-task order
        take      order
        finish    order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            5 WorkflowTaskScheduled on q attempt 3
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn signal_converts_a_transient_task_to_a_normal_one() {
    check(
        "
        start     order
        take      order
        fail-task order
        signal    order paid
        take      order
        finish    order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed WorkflowWorkerUnhandledFailure "broken"
            5 WorkflowExecutionSignaled paid
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
            9 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn a_task_that_times_out_is_tried_again() {
    check(
        "
        start  order task-timeout=10s
        take   order
        wait   10s
        finish order complete=late
        take   order
        finish order complete=ok
        ",
        expect![[r#"
            ! NotFound: Workflow task not found.
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskTimedOut StartToClose
            5 WorkflowTaskScheduled on q attempt 2
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn close_command_with_a_buffered_signal_is_rejected() {
    check(
        "
        start  order
        take   order
        signal order paid
        finish order complete=ok
        take   order
        signal order again
        finish order complete=ok
        ",
        expect![[r#"
            ! InvalidArgument: UnhandledCommand
            ! BusyWorkflow: workflow operation can not be applied because workflow is closing
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed UnhandledCommand "UnhandledCommand"
            5 WorkflowExecutionSignaled paid
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskCompleted
            9 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn timers_fire_in_order_and_wake_the_worker() {
    check(
        "
        start  order
        take   order
        finish order timer=b,2s timer=a,1s timer=c,1h
        wait   2s
        take   order
        finish order cancel-timer=c complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted b
            6 TimerStarted a
            7 TimerStarted c
            8 TimerFired a of 6
            9 WorkflowTaskScheduled on q
            10 TimerFired b of 5
            11 WorkflowTaskStarted
            12 WorkflowTaskCompleted
            13 TimerCanceled c of 7
            14 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn timer_whose_firing_is_buffered_can_be_canceled() {
    check(
        "
        start  order
        take   order
        finish order timer=a,1s
        signal order go
        take   order
        wait   1s
        finish order cancel-timer=a complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 TimerStarted a
            6 WorkflowExecutionSignaled go
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 TimerCanceled a of 5
            11 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn sticky_task_times_out_and_moves_to_the_normal_queue() {
    check(
        "
        start  order
        take   order
        finish order sticky=s
        signal order go
        wait   5s
        take   order
        finish order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled go
            6 WorkflowTaskScheduled on s
            7 WorkflowTaskTimedOut ScheduleToStart
            8 WorkflowTaskScheduled on q
            9 WorkflowTaskStarted
            10 WorkflowTaskCompleted
            11 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn continue_as_new_begins_another_run() {
    check(
        "
        start  order
        take   order
        finish order again
        wait   1s
        take   order
        finish order complete=ok
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
        "#]],
    );
}

#[test]
fn a_failed_workflow_is_retried_by_its_policy() {
    check(
        "
        start  order retry=1s,2
        take   order
        finish order fail=oops
        wait   1s
        take   order
        finish order fail=oops
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted attempt 2 continued
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed MaximumAttemptsReached
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionFailed InProgress
        "#]],
    );
}

/// No worker is involved, so without a minimum interval each run would follow at once.
#[test]
fn runs_of_a_chain_keep_the_minimum_interval() {
    check(
        "
        start order retry=1ms run-timeout=1ms
        wait  2500ms
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTimedOut InProgress
            -- order
            1 WorkflowExecutionStarted attempt 2 continued
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTimedOut InProgress
            -- order
            1 WorkflowExecutionStarted attempt 3 continued
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTimedOut InProgress
            -- order
            1 WorkflowExecutionStarted attempt 4 continued
            pending: wake in 500ms
        "#]],
    );
}

#[test]
fn queries_are_attached_to_the_pending_task_or_dispatched_directly() {
    check(
        "
        start        order
        query        order state
        take         order
        finish       order answer=early
        query        order state
        take-query   order
        answer-query order late
        ",
        expect![[r#"
            order: task carries 1 queries
            query order state: early
            order: query with events 1..=4
            query order state: late
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn a_query_waits_for_a_first_task_that_is_due_before_its_deadline() {
    check(
        "
        start        soon  delay=9s
        query        soon  state
        start        later delay=11s
        query        later state
        wait         9s
        take         soon
        finish       soon answer=here
        ",
        expect![[r#"
            ! WorkflowNotReady: Workflow task is not scheduled yet.
            soon: task carries 1 queries
            query soon state: here
            -- later
            1 WorkflowExecutionStarted
            pending: wake in 2s
            -- soon
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
        "#]],
    );
}

#[test]
fn terminate_flushes_buffered_signals() {
    check(
        "
        start     order
        take      order
        signal    order paid
        terminate order reason=enough
        signal    order late
        ",
        expect![[r#"
            ! NotFound: workflow execution already completed
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed ForceCloseCommand
            5 WorkflowExecutionSignaled paid
            6 WorkflowExecutionTerminated "enough"
        "#]],
    );
}

#[test]
fn start_that_replaces_the_open_run_terminates_it() {
    check(
        "
        start order
        wait  2s
        start order conflict=terminate request=2
        start order request=3
        start order conflict=use request=4
        start order request=2
        ",
        expect![[r#"
            ! AlreadyStarted
            ! start order conflict=use request=4: not started
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated "TerminateIfRunning WorkflowIdReusePolicy"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn requests_are_deduplicated_against_earlier_runs() {
    check(
        "
        start  order request=1
        signal order paid request=2
        take   order
        finish order again
        wait   1s
        signal order paid request=2
        start  order request=1
        signal order again request=3
        take   order
        finish order complete
        signal order paid request=2
        start  order request=1
        signal-with-start order signal=again request=3
        ",
        expect![[r#"
            ! signal-with-start order signal=again request=3: not started
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled paid
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionSignaled again
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn deduplication_expires() {
    check(
        "
        start  order request=1
        take   order
        finish order complete
        wait   10m
        start  order request=2
        wait   10m
        terminate order
        start  order request=1
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionCompleted
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated ""
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn deduplication_covers_sixteen_earlier_runs() {
    for (runs_since, is_known) in [(15, true), (16, true), (17, false)] {
        let mut scenario = Scenario::new(Limits::default());
        for number in 0..=runs_since {
            scenario.step(&format!("start order request=r{number}"));
            scenario.step("terminate order");
        }
        scenario.step("start order request=r0");
        let runs = scenario
            .end()
            .lines()
            .filter(|line| line.contains("1 WorkflowExecutionStarted"))
            .count();
        assert_eq!(runs, runs_since + if is_known { 1 } else { 2 }, "{runs_since} runs since");
    }
}

#[test]
fn a_delayed_start_waits_unless_cancelled() {
    check(
        "
        start  order delay=1h
        signal order early
        cancel order
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowExecutionSignaled early
            3 WorkflowExecutionCancelRequested
            4 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn a_heartbeat_keeps_the_task() {
    check(
        "
        start  order
        take   order
        finish order force inline
        finish order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowTaskScheduled on q
            6 WorkflowTaskStarted
            7 WorkflowTaskCompleted
            8 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn a_start_is_one_entry() {
    let mut scenario = Scenario::new(Limits::default());
    scenario.step("start order");
    assert_eq!(scenario.entries, 1);
    scenario.step("take order");
    assert_eq!(scenario.entries, 1, "starting a workflow task writes nothing");
    scenario.step("finish order activity=a");
    scenario.step("take-activity order");
    assert_eq!(scenario.entries, 2, "starting an activity waits for no write");
    scenario.step("complete-activity order a ok");
    assert_eq!(scenario.entries, 3);
    scenario.step("signal order go");
    assert_eq!(scenario.entries, 4);
}

#[test]
fn activity_takes_two_workflow_tasks() {
    check(
        "
        start             order
        take              order
        finish            order activity=a
        take-activity     order
        complete-activity order a ok
        take              order
        finish            order complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 ActivityTaskStarted 5 attempt 1
            7 ActivityTaskCompleted 5 started 6
            8 WorkflowTaskScheduled on q
            9 WorkflowTaskStarted
            10 WorkflowTaskCompleted
            11 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn cancelling_an_unstarted_activity_does_not_stop_the_workflow_from_closing() {
    check(
        "
        start  order
        take   order
        finish order activity=a
        signal order go
        take   order
        finish order cancel-activity=5 complete=ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 WorkflowExecutionSignaled go
            7 WorkflowTaskScheduled on q
            8 WorkflowTaskStarted
            9 WorkflowTaskCompleted
            10 ActivityTaskCancelRequested 5
            11 WorkflowExecutionCompleted
        "#]],
    );
}

#[test]
fn an_activity_is_retried_by_the_clock_and_its_attempts_leave_no_events() {
    check(
        "
        start             order
        take              order
        finish            order activity=a
        take-activity     order
        fail-activity     order a oops
        wait              1s
        take-activity     order request=2
        complete-activity order a ok
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 ActivityTaskStarted 5 attempt 2 after "oops"
            7 ActivityTaskCompleted 5 started 6
            8 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn earlier_of_two_timeouts_wins() {
    check(
        "
        start             order
        take              order
        finish            order activity=a,s2c:1s,max:1
        wait              10ms
        take-activity     order
        wait              2s
        ",
        expect![[r#"
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 ActivityTaskStarted 5 attempt 1
            7 ActivityTaskTimedOut 5 started 6 Timeout "Not enough time to schedule next retry before activity ScheduleToClose timeout, giving up retrying"
            8 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn a_query_waits_for_the_task_that_an_update_has_brought_forward() {
    check(
        "
        start       order delay=1h
        query       order early
        send-update order change
        query       order state
        take        order
        finish      order accept=change respond=change answer=here
        ",
        expect![[r#"
            ! WorkflowNotReady: Workflow task is not scheduled yet.
            order: task carries 1 queries
            order: task delivers change
            update order change (send-update 3): Completed by event 6
            query order state: here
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
fn run_ids_are_of_version_7_and_sort_by_time() {
    let mut scenario = Scenario::new(Limits::default());
    let lines = [
        "start a",
        "take a",
        "finish a child=b",
        "take a",
        "finish a again",
        "reset a 4 run=1",
        "start c",
    ];
    for line in lines {
        scenario.step(line);
        scenario.step("wait 0.01ms");
    }
    let mut runs = scenario.tables.executions();
    runs.sort_by_key(|run| run.start_time);
    let ids: Vec<&str> = runs.iter().map(|run| run.run_id()).collect();
    assert_eq!(ids.len(), 5);
    // The scenario begins 10^12 ms after 1970.
    assert!(ids.iter().all(|id| id.starts_with("00e8d4a5-1000-7")) && ids.is_sorted(), "{ids:?}");
}

#[test]
fn tasks_that_keep_failing_are_reported_until_one_is_completed() {
    let mut scenario =
        Scenario::new(Limits { task_problems_before_report: 2, ..Limits::default() });
    let mut after = |lines: &str| {
        lines.split(';').for_each(|line| scenario.step(line.trim()));
        let shown = scenario.tables.executions()[0].shown_search_attributes();
        shown
            .get("TemporalReportedProblems")
            .map(|value| String::from_utf8_lossy(&value.data).into_owned())
    };
    let timed_out =
        r#"["category=WorkflowTaskTimedOut","cause=WorkflowTaskTimedOutCauseStartToClose"]"#;
    let failed = r#"["category=WorkflowTaskFailed","cause=WorkflowTaskFailedCauseWorkflowWorkerUnhandledFailure"]"#;
    assert_eq!(after("start order; take order; wait 11s"), None);
    assert_eq!(after("new-leader; take order; wait 11s").as_deref(), Some(timed_out));
    assert_eq!(
        after("take order; fail-task order").as_deref(),
        Some(timed_out),
        "a retry keeps the cause"
    );
    assert_eq!(after("take order; finish order sticky=s"), None);
    assert_eq!(
        after("signal order; take order; fail-task order; take order; fail-task order"),
        None,
        "a sticky failure does not count"
    );
    assert_eq!(
        after("take order; fail-task order; take order; terminate order").as_deref(),
        Some(failed)
    );
}
