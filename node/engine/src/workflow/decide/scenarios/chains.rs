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
fn cron_schedule_survives_continue_as_new_and_uses_the_original_input() {
    let continued = "start job cron=@every_60s input=first; wait 61s; take job; finish job again=type:Page,input:2; \
                     wait 1s; take job; finish job again=input:3; wait 1s; take job";
    assert_eq!(open_run(continued).as_deref(), Some("Page 3"));
    for end in
        ["finish job complete", "finish job fail=x", "finish job; reset job 4; take job; finish job complete"]
    {
        assert_eq!(open_run(&format!("{continued}; {end}")).as_deref(), Some("Type first"), "{end}");
    }
    let replaced = "finish job again=input:4,cron:@hourly; wait 1s; take job; finish job complete";
    assert_eq!(open_run(&format!("{continued}; {replaced}")).as_deref(), Some("Page 4"));
}

#[test]
fn a_cancel_request_ends_a_cron_schedule_however_the_run_ends() {
    let paused = "start job cron=@every_60s retry=1s,2; wait 60s; take job; finish job complete";
    assert!(open_run(paused).is_some());
    for end in [
        "complete",
        "fail=x!",
        "again; wait 61s; take job; finish job complete",
        "fail=x; wait 61s; take job; finish job complete",
    ] {
        assert_eq!(open_run(&format!("{paused}; cancel job; take job; finish job {end}")), None, "{end}");
    }
}

#[test]
fn commands_with_an_unsatisfiable_cron_schedule_are_rejected() {
    check(
        "
        start  job
        take   job
        finish job again=cron:0_0_31_2_*
        signal job
        take   job
        finish job child=c,cron:0_0_30_2_*
        ",
        expect![[r#"
            ! InvalidArgument: BadContinueAsNewAttributes: invalid CronSchedule on ContinueAsNewWorkflowExecutionCommand: invalid CronSchedule, no time can be found to satisfy the schedule. WorkflowType=Type TaskQueue=name:"q" kind:TASK_QUEUE_KIND_NORMAL
            ! InvalidArgument: BadStartChildExecutionAttributes: invalid CronSchedule on StartChildWorkflowExecutionCommand: invalid CronSchedule, no time can be found to satisfy the schedule. WorkflowId=c WorkflowType=Child Namespace=ns
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskFailed BadContinueAsNewAttributes "BadContinueAsNewAttributes: invalid CronSchedule on ContinueAsNewWorkflowExecutionCommand: invalid CronSchedule, no time can be found to satisfy the schedule. WorkflowType=Type TaskQueue=name:\"q\" kind:TASK_QUEUE_KIND_NORMAL"
            5 WorkflowExecutionSignaled signal
            6 WorkflowTaskScheduled on q
            7 WorkflowTaskStarted
            8 WorkflowTaskFailed BadStartChildExecutionAttributes "BadStartChildExecutionAttributes: invalid CronSchedule on StartChildWorkflowExecutionCommand: invalid CronSchedule, no time can be found to satisfy the schedule. WorkflowId=c WorkflowType=Child Namespace=ns"
            pending: workflow task on q attempt 2
        "#]],
    );
}

#[test]
fn signal_with_start_waits_for_the_backoff_between_runs() {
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
            pending: wake in 60s
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowExecutionSignaled signal
            pending: wake in 20s
        "#]],
    );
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
fn unseen_signals_go_to_the_next_run_in_order_and_once() {
    check(
        "
        start  order
        take   order
        wait   1s
        signal order one request=1
        signal order two request=2
        finish order again
        new-leader
        signal order one request=1
        signal order three request=3
        ",
        expect![[r#"
            -- order
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 WorkflowExecutionContinuedAsNew
            -- order
            1 WorkflowExecutionStarted continued
            2 WorkflowExecutionSignaled one
            3 WorkflowExecutionSignaled two
            4 WorkflowTaskScheduled on q
            5 WorkflowExecutionSignaled three
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn continue_as_new_fails_if_buffered_work_cannot_be_carried_over() {
    for (between, command) in
        [("cancel order", "again"), ("query order", "again"), ("wait 1s", "again=type:Other")]
    {
        let mut scenario = Scenario::new(Limits::default());
        let finish = format!("finish order {command}");
        ["start order", "take order", "signal order", between, &finish]
            .iter()
            .for_each(|line| scenario.step(line));
        assert!(scenario.end().contains("! InvalidArgument: UnhandledCommand"), "{between}, {command}");
    }
}

#[test]
fn reset_points_expire_with_the_run_that_created_them() {
    let mut scenario =
        Scenario::new(Limits { retention: std::time::Duration::from_secs(60), ..Limits::default() });
    let run_lines =
        |scenario: &mut Scenario, lines: &str| lines.split(';').for_each(|line| scenario.step(line.trim()));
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
