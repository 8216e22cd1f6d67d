//! Chains of runs: cron schedules, continue-as-new, resets.

use super::{check, expect};
use crate::{base::limits::Limits, testing::Scenario};

/// Type and input of the run that is open at the end of a scenario.
fn open_run(lines: &str) -> Option<String> {
    let mut scenario = Scenario::new(Limits::default());
    lines.split(';').for_each(|line| scenario.step(line.trim()));
    let run = scenario.tables.executions().into_iter().find(|run| run.is_running())?;
    let input = run.start.input.as_ref().map_or(&[][..], |input| &input.payloads[0].data);
    Some(format!("{} {}", run.workflow_type(), String::from_utf8_lossy(input)))
}

#[test]
fn continue_as_new_leaves_or_replaces_the_cron_schedule() {
    let after = |command: &str| {
        let first = "start job cron=@every_60s input=first; wait 61s; take job";
        open_run(&format!("{first}; finish job {command}; wait 1s; take job; finish job complete"))
    };
    assert_eq!(after("again=input:2"), None);
    assert_eq!(after("again=type:Page,input:2,cron:@hourly").as_deref(), Some("Page 2"));
    assert_eq!(after("again=cron:0_0_31_2_*"), None);
    assert_eq!(after("again=cron:nonsense"), None);
}

#[test]
fn on_a_nearly_full_disk_a_run_with_a_large_input_begins_later() {
    let delay = |is_low_on_disk, bytes| {
        let mut scenario = Scenario::new(Limits { is_low_on_disk, ..Limits::default() });
        let input = "x".repeat(bytes);
        scenario.steps(&format!("start job cron=@every_60s input={input}; wait 60s; take job"));
        scenario.step("finish job complete");
        let next = scenario.tables.executions().into_iter().find(|run| run.is_running()).unwrap();
        next.execution_time.since(scenario.now()).as_secs()
    };
    assert_eq!([delay(false, 1_000_000), delay(true, 10), delay(true, 1_000_000)], [60, 60, 3_600]);
}

#[test]
fn a_cancel_request_ends_a_cron_schedule_only_if_the_run_closes_as_canceled() {
    let requested = "start job cron=@every_60s; wait 60s; cancel job; take job";
    assert!(open_run(&format!("{requested}; finish job complete")).is_some());
    assert_eq!(open_run(&format!("{requested}; finish job canceled")), None);
}

#[test]
fn signal_with_start_ends_the_backoff_between_runs() {
    check(
        "
        start  order
        take   order
        wait   1s
        finish order again=backoff:20s
        signal-with-start order request=one
        start  job cron=@every_60s
        signal-with-start job request=two
        ",
        expect![[r#"
            ! signal-with-start order request=one: not started
            ! signal-with-start job request=two: not started
            -- job
            1 WorkflowExecutionStarted
            2 WorkflowExecutionSignaled signal
            3 WorkflowTaskScheduled on q
            pending: workflow task on q
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowExecutionSignaled signal
            3 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn a_run_can_be_reset_after_its_successor_was_deleted() {
    let first = "start job input=first; take job; finish job";
    for second in ["complete; wait 1s; start job request=two", "again"] {
        let lines = format!("{first} {second}; wait 1s; delete job; reset job 4 run=1");
        let mut scenario = Scenario::new(Limits::default());
        lines.split("; ").for_each(|line| scenario.step(line));
        assert_eq!(
            scenario.tables.executions().iter().filter(|run| run.is_running()).count(),
            1,
            "{second}"
        );
    }
}

#[test]
fn post_reset_signal_is_added_once_after_the_reapplied_ones() {
    check(
        "
        start  order
        take   order
        finish order
        signal order before
        wait   1s
        reset  order 4 signal=with
        reset  order 4 signal=with
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionSignaled before
            6 WorkflowTaskScheduled on q
            7 WorkflowExecutionTerminated "again"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed ResetWorkflow "again"
            5 WorkflowExecutionSignaled before
            6 WorkflowExecutionSignaled with
            7 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn continue_as_new_fails_if_the_run_has_not_seen_a_signal() {
    check(
        "
        start  order
        take   order
        signal order late
        finish order again
        ",
        expect![[r#"
            ! InvalidArgument: UnhandledCommand
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed UnhandledCommand "UnhandledCommand"
            5 WorkflowExecutionSignaled late
            6 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn reset_points_expire_with_the_run_that_created_them() {
    let mut scenario = Scenario::new(Limits {
        retention: std::time::Duration::from_secs(60),
        ..Limits::default()
    });
    let run_lines = |scenario: &mut Scenario, lines: &str| {
        lines.split(';').for_each(|line| scenario.step(line.trim()))
    };
    run_lines(&mut scenario, "start job; take job; finish job again");
    let runs = scenario.tables.executions();
    let until = runs.iter().find_map(|run| run.retain_until).unwrap().proto();
    assert_eq!(runs.len(), 2);
    for run in &runs {
        assert_eq!(run.shown_reset_points()[0].expire_time, Some(until));
    }
    run_lines(&mut scenario, "wait 61s; take job; finish job again");
    let last = scenario.tables.executions().into_iter().find(|run| run.is_running()).unwrap();
    assert!(last.shown_reset_points().is_empty());
}

#[test]
fn continue_as_new_limits_the_length_of_its_cron_schedule() {
    use crate::schedule::cron::CRON_BYTES_MAX;
    for (bytes, runs) in [(CRON_BYTES_MAX, 2), (CRON_BYTES_MAX + 1, 1)] {
        let mut scenario = crate::testing::Scenario::new(Default::default());
        let lines = format!("start w; take w; finish w again=cron:{}", "x".repeat(bytes));
        super::imports::run_lines(&mut scenario, &lines);
        assert_eq!(scenario.tables.executions().len(), runs);
    }
}
