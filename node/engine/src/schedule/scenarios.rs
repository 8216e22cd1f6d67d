//! Scenario tests of schedules. The clock starts at 01:46:40.

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::workflowservice::v1::DescribeScheduleResponse;
use expect_test::{Expect, expect};

use super::request::{ScheduleImport, ScheduleReply, ScheduleRequest};
use crate::{
    base::limits::{Limits, ScheduleLimits},
    testing::{Scenario, check},
    visibility::{Filter, Purpose, Row},
    workflow::reply::Reply,
};

/// Checks only the output of the scenario's commands, without the final histories.
fn check_output(scenario: &str, expect: Expect) {
    let mut runner = Scenario::new(Limits::default());
    scenario
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .for_each(|line| runner.step(line));
    expect.assert_eq(&runner.output());
}

#[test]
fn a_due_time_starts_a_workflow() {
    check(
        "schedule job every=60s
         wait     30s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 1 running, token 1, next +80s
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

fn described(scenario: &mut Scenario) -> DescribeScheduleResponse {
    match scenario.request_schedule("job", ScheduleRequest::Read) {
        Ok(Reply::Schedule(ScheduleReply::Described(described))) => *described,
        other => panic!("{other:?}"),
    }
}

/// Copies a schedule, after `before` seconds, into a scenario that is in standby for `downtime`
/// more.
fn copied(definition: &str, before: u64, downtime: u64) -> (Scenario, Scenario) {
    let [mut source, mut copy] = [(); 2].map(|()| Scenario::new(Limits::default()));
    source.step(&format!("schedule job {definition}"));
    copy.step("soft-delete");

    // The second import replaces the first.
    for seconds in [before / 2, before - before / 2] {
        source.step(&format!("wait {seconds}s"));
        copy.step(&format!("wait {seconds}s"));
        let described = described(&mut source);
        let import = ScheduleImport {
            namespace: "default".into(),
            described,
            last_result: None,
            last_failure: None,
        };
        copy.request_schedule("job", ScheduleRequest::Import(Box::new(import))).unwrap();
    }

    source.step(&format!("wait {downtime}s"));
    copy.step(&format!("wait {downtime}s"));
    assert!(copy.tables.executions().is_empty());
    (source, copy)
}

#[test]
fn a_copy_neither_skips_nor_doubles_an_action() {
    let ids = |scenario: &Scenario| -> Vec<String> {
        let mut ids: Vec<_> =
            scenario.tables.executions().iter().map(|it| it.workflow_id().to_owned()).collect();
        ids.sort();
        ids
    };

    for definition in ["every=60s overlap=allow-all", "every=60s overlap=allow-all jitter=200s"] {
        for before in [10, 20, 21, 50, 79, 130, 900] {
            let (mut source, mut copy) = copied(definition, before, 100);
            let taken = described(&mut copy).info.unwrap().action_count as usize;
            copy.step("restore");
            source.step("wait 100s");
            copy.step("wait 100s");
            assert_eq!(ids(&copy), ids(&source)[taken..], "{definition} after {before} s");
        }
    }
}

#[test]
fn a_buffer_that_the_policy_does_not_explain_is_rejected() {
    for (overlap, buffer_size, is_explained) in [
        ("skip", 1, false),
        ("skip", 3, false),
        ("buffer-all", 2, false),
        ("buffer-all", 4, false),
        ("buffer-one", 1, true),
        ("buffer-one", 2, false),
    ] {
        let (mut source, mut copy) = copied(&format!("every=60s overlap={overlap}"), 200, 0);
        let mut described = described(&mut source);
        described.info.as_mut().unwrap().buffer_size = buffer_size;

        let import = ScheduleImport {
            namespace: "default".into(),
            described,
            last_result: None,
            last_failure: None,
        };
        let imported = copy.request_schedule("job", ScheduleRequest::Import(Box::new(import)));
        assert_eq!(imported.is_ok(), is_explained, "{overlap} with {buffer_size}");
    }
}

#[test]
fn a_copy_keeps_its_buffer_and_can_be_discarded() {
    let (mut source, mut copy) = copied("every=60s overlap=buffer-all", 200, 0);
    assert_eq!(described(&mut copy).info.unwrap().buffer_size, 3);
    assert_eq!(described(&mut copy).info, described(&mut source).info);

    copy.request_schedule("job", ScheduleRequest::Discard).unwrap();
    assert!(copy.request_schedule("job", ScheduleRequest::Read).is_err());
    copy.steps("restore; wait 200s");
    assert!(copy.tables.executions().is_empty());
}

#[test]
fn a_workflow_is_skipped_while_another_runs() {
    check_output(
        "schedule job every=60s
         wait     200s
         describe-schedule job
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z complete=done
         wait     60s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 3 skipped, 1 running, token 1, next +260s
            job: 2 actions, 3 skipped, 1 running, token 1, next +320s
        "#]],
    );
}

#[test]
fn buffered_starts_follow_each_other() {
    check_output(
        "schedule job every=60s overlap=buffer-all
         wait     200s
         describe-schedule job
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z complete=done
         describe-schedule job
         take     job-2001-09-09T01:48:00Z
         finish   job-2001-09-09T01:48:00Z fail=bad
         describe-schedule job
         take     job-2001-09-09T01:49:00Z",
        expect![[r#"
            job: 1 actions, 3 buffered, 1 running, token 1, next +260s
            job: 2 actions, 2 buffered, 1 running, token 1, next +260s
            job: 3 actions, 1 buffered, 1 running, token 1, next +260s
        "#]],
    );
}

/// The buffer holds a thousand starts. Further ones are dropped until one is launched.
#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_buffer_is_full() {
    check_output(
        "schedule job every=60s overlap=buffer-all
         wait     59970s
         describe-schedule job
         wait     60s
         describe-schedule job
         wait     60s
         describe-schedule job
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z complete=done
         describe-schedule job
         wait     60s
         describe-schedule job
         wait     60s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 999 buffered, 1 running, token 1, next +60020s
            job: 1 actions, 1000 buffered, 1 running, token 1, next +60080s
            job: 1 actions, 1 dropped, 1000 buffered, 1 running, token 1, next +60140s
            job: 2 actions, 1 dropped, 999 buffered, 1 running, token 1, next +60140s
            job: 2 actions, 1 dropped, 1000 buffered, 1 running, token 1, next +60200s
            job: 2 actions, 2 dropped, 1000 buffered, 1 running, token 1, next +60260s
        "#]],
    );
}

#[test]
fn overlapping_workflows_are_cancelled_or_terminated() {
    check(
        "schedule job every=60s overlap=cancel-other
         wait     100s
         describe-schedule job
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z canceled
         describe-schedule job
         update   job every=600s overlap=terminate-other
         trigger  job at=200s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 1 buffered, 1 running, token 1, next +140s
            job: 2 actions, 1 running, token 1, next +140s
            job: 3 actions, 1 running, token 2, next +200s
            -- job-2001-09-09T01:47:00Z
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionCancelRequested
            4 WorkflowTaskStarted
            5 WorkflowTaskCompleted
            6 WorkflowExecutionCanceled
            -- job-2001-09-09T01:48:00Z
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowExecutionTerminated "terminated by schedule overlap policy"
            -- job-2001-09-09T01:50:00Z
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}

#[test]
fn an_update_replaces_the_memo_if_it_has_one() {
    check_output(
        "schedule job memo=a,b
         update   job
         describe-schedule job
         update   job memo=b,c
         new-leader
         describe-schedule job
         update   job memo=none
         describe-schedule job",
        expect![[r#"
            job: 0 actions, memo a b, token 2
            job: 0 actions, memo b c, token 3
            job: 0 actions, token 4
        "#]],
    );
}

#[test]
fn allow_all_starts_workflows_concurrently() {
    check_output(
        "schedule job every=60s overlap=allow-all
         wait     200s
         describe-schedule job",
        expect![[r#"
            job: 4 actions, token 1, next +260s
        "#]],
    );
}

/// Triggers collide with a scheduled start, with each other, and again after a backfill and a
/// leader change.
#[test]
fn triggers_of_one_second_run_each() {
    check_output(
        "schedule job every=60s overlap=allow-all
         wait     20s
         trigger  job
         describe-schedule job
         wait     1s
         trigger  job
         drop-replies
         trigger  job
         trigger  job
         deliver-replies
         new-leader
         describe-schedule job
         backfill job from=1h to=80m
         trigger  job
         trigger  job overlap=skip
         describe-schedule job
         take     job-2001-09-09T01:47:00Z-2
         take     job-2001-09-09T01:47:01Z
         take     job-2001-09-09T01:47:01Z-4",
        expect![[r#"
            job: 2 actions, token 1, next +80s
            job: 5 actions, token 1, next +80s
            job: 27 actions, 1 running, token 1, next +80s
        "#]],
    );
}

/// Each nominal time is acted on once, despite leader changes and lost messages. The first
/// description prints nothing, because it waits for the start that was dropped.
#[test]
fn leaders_change() {
    check_output(
        "schedule job every=60s overlap=allow-all
         drop-messages
         wait     30s
         new-leader
         describe-schedule job
         deliver-messages
         wait     5s
         new-leader
         wait     60s
         new-leader
         describe-schedule job",
        expect![[r#"
            job: 2 actions, token 1, next +140s
        "#]],
    );
}

/// The next leader repeats a launch that its predecessor proposed but never committed.
#[test]
fn a_launch_is_lost() {
    check_output(
        "schedule job every=60s
         hold
         wait     30s
         new-leader
         commit
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 1 running, token 1, next +80s
        "#]],
    );
}

/// The reply to a start is lost, and the workflow has continued as new by the time of the retry.
#[test]
fn a_retried_start_finds_its_continued_workflow() {
    check_output(
        "schedule job every=60s limit=1
         drop-replies
         wait     30s
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z again
         deliver-replies
         new-leader
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 1 running, 0 left, token 2
        "#]],
    );
}

#[test]
fn late_times_are_missed() {
    check_output(
        "schedule job every=60s catchup=30s overlap=allow-all
         hold
         wait     200s
         new-leader
         commit
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 3 missed, token 1, next +260s
        "#]],
    );
}

#[test]
fn times_during_a_pause_are_skipped() {
    check_output(
        "schedule job every=60s paused
         wait     200s
         unpause  job notes=go
         describe-schedule job
         wait     60s
         describe-schedule job
         pause    job notes=stop
         wait     600s
         describe-schedule job
         trigger  job overlap=allow-all
         describe-schedule job",
        expect![[r#"
            job: 0 actions, not paused: "go", token 2, next +260s
            job: 1 actions, 1 running, not paused: "go", token 2, next +320s
            job: 1 actions, 1 running, paused: "stop", token 3, next +920s
            job: 2 actions, 1 running, paused: "stop", token 3, next +920s
        "#]],
    );
}

#[test]
fn actions_are_limited() {
    check_output(
        "schedule job every=60s limit=2 overlap=allow-all
         describe-schedule job
         wait     600s
         describe-schedule job
         trigger  job overlap=allow-all
         describe-schedule job",
        expect![[r#"
            job: 0 actions, 2 left, token 1, next +20s
            job: 2 actions, 0 left, token 3
            job: 3 actions, 0 left, token 3
        "#]],
    );
}

#[test]
fn a_workflow_that_was_reset_still_counts_as_running() {
    check_output(
        "schedule job every=60s pause-on-failure
         wait     30s
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z
         wait     45s
         reset    job-2001-09-09T01:47:00Z 4
         wait     200s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, 4 skipped, 1 running, token 1, next +320s
        "#]],
    );
}

#[test]
fn a_failure_pauses() {
    check_output(
        "schedule job every=60s pause-on-failure
         wait     30s
         take     job-2001-09-09T01:47:00Z
         finish   job-2001-09-09T01:47:00Z fail=bad
         describe-schedule job
         wait     600s
         describe-schedule job",
        expect![[r#"
            job: 1 actions, paused: "paused due to workflow failure: job-2001-09-09T01:47:00Z: bad", token 2, next +80s
            job: 1 actions, paused: "paused due to workflow failure: job-2001-09-09T01:47:00Z: bad", token 2, next +680s
        "#]],
    );
}

#[test]
fn a_backfill_starts_past_times() {
    check_output(
        "schedule job every=60s
         backfill job from=0s to=20m overlap=allow-all
         describe-schedule job
         wait     1s
         describe-schedule job
         wait     1s
         describe-schedule job",
        expect![[r#"
            job: 20 actions, token 1, next +20s
            job: 20 actions, token 1, next +20s
            job: 20 actions, token 1, next +20s
        "#]],
    );
}

#[test]
fn requests_are_repeated_and_rejected() {
    check_output(
        "schedule job every=60s request=a
         schedule job every=60s request=a
         schedule job every=60s request=b
         trigger  job overlap=allow-all request=t
         trigger  job overlap=allow-all request=t
         describe-schedule job
         update   job every=120s token=7
         update   job every=120s token=1 request=u
         update   job every=120s token=1 request=u
         describe-schedule job
         matching-times job within=5m
         unschedule job
         unschedule job
         describe-schedule job
         trigger  job
         describe-schedule nobody
         trigger  nobody
         schedule job every=60s request=c
         describe-schedule job",
        expect![[r#"
            ! AlreadyStarted
            job: 1 actions, token 1, next +20s
            ! FailedPrecondition("mismatched conflict token")
            job: 1 actions, token 2, next +80s
            job matches +80s +200s
            ! NotFound: workflow execution already completed
            ! NotFound: schedule not found
            ! NotFound: workflow execution already completed
            ! NotFound: workflow not found for ID: temporal-sys-scheduler:nobody
            ! NotFound: workflow not found for ID: temporal-sys-scheduler:nobody
            job: 0 actions, token 1, next +20s
        "#]],
    );
}

#[test]
fn a_deleted_schedule_keeps_its_times_but_no_payload() {
    let mut scenario = Scenario::new(Limits::default());
    let has = |scenario: &Scenario, text: &str| {
        let mut values = scenario.tables.rows().values();
        values.any(|value| value.windows(text.len()).any(|it| it == text.as_bytes()))
    };
    scenario.step("schedule job every=60s memo=secret request=c");
    assert!(has(&scenario, "secret"));

    for line in ["unschedule job", "schedule job every=1s request=c", "matching-times job"] {
        scenario.step(line);
    }
    assert!(!has(&scenario, "secret"));
    assert_eq!(scenario.output().trim_end(), "job matches +20s");
}

#[test]
fn an_idle_schedule_expires() {
    check_output(
        "schedule job paused
         schedule once every=60s limit=1
         wait     167h
         describe-schedule once
         wait     2h
         describe-schedule once
         describe-schedule job
         wait     73h
         trigger  once",
        expect![[r#"
            once: 1 actions, 1 running, 0 left, token 2
            ! NotFound: schedule not found
            job: 0 actions, paused: "", token 1
            ! NotFound: workflow not found for ID: temporal-sys-scheduler:once
        "#]],
    );
}

/// The next run receives the last completion result and the last failure.
#[test]
fn results_are_passed_to_the_next_run() {
    let mut scenario = Scenario::new(Limits::default());
    for line in [
        "schedule job every=60s",
        "wait 30s",
        "take job-2001-09-09T01:47:00Z",
        "finish job-2001-09-09T01:47:00Z complete=first",
        "wait 60s",
        "take job-2001-09-09T01:48:00Z",
        "finish job-2001-09-09T01:48:00Z fail=second",
        "wait 60s",
    ] {
        scenario.step(line);
    }
    let mut carried = String::new();
    let mut executions = scenario.tables.executions();
    executions.sort_by_key(|execution| execution.start_time);
    for execution in executions {
        let start = &execution.start;
        let payload =
            start.last_completion_result.as_ref().map(|last| last.payloads[0].data.clone());
        let result = payload.map(|data| String::from_utf8_lossy(&data).into_owned());
        let failure = start.continued_failure.as_ref().map(|failure| failure.message.clone());
        carried += &format!("{}: {result:?} {failure:?}\n", execution.workflow_id());
    }
    expect![[r#"
        job-2001-09-09T01:47:00Z: None None
        job-2001-09-09T01:48:00Z: Some("first") None
        job-2001-09-09T01:49:00Z: Some("first") Some("second")
    "#]]
    .assert_eq(&carried);
}

/// A sleeping schedule uses no memory.
#[test]
fn schedules_sleep() {
    let mut scenario = Scenario::new(Limits::default());
    for number in 0..50 {
        scenario.step(&format!("schedule job{number} every=1h"));
    }
    assert_eq!(scenario.schedules_in_memory(), 0);
    scenario.step("wait 3h");
    assert_eq!(scenario.tables.executions().len(), 50, "one run each, the others are skipped");
    assert_eq!(scenario.schedules_in_memory(), 0);
}

/// A fruitless search that advances days ahead is harmless. One through years of backfill is
/// abandoned.
#[test]
fn a_schedule_with_a_fruitless_search_is_paused() {
    check_output(
        "schedule job every=1s never
         wait     100h
         describe-schedule job
         schedule other every=10s overlap=allow-all
         backfill job from=0s to=20000h
         wait     1s
         describe-schedule job
         wait     59s
         describe-schedule job
         describe-schedule other
         unpause  job
         pause    other
         wait     100h
         describe-schedule job",
        expect![[r#"
            job: 0 actions, token 1
            job: 0 actions, token 1
            job: 0 actions, 1 dropped, paused: "paused because the search for its next time takes too long: it has too many calendars or exclusions", token 2
            other: 6 actions, token 1, next +360070s
            job: 0 actions, 1 dropped, not paused: "unpaused", token 3
        "#]],
    );
}

#[test]
fn the_list_entry_follows_the_running_workflow() {
    let mut scenario = Scenario::new(Limits::default());
    let mut is_listed_after = |steps: &[&str], query: &str| {
        steps.iter().for_each(|step| scenario.step(step));
        let filter =
            Filter::parse_for_schedules(Purpose::List, query, &BTreeMap::new(), None).unwrap();
        let mut rows = scenario.tables.rows().values().filter_map(|value| Row::decode(value).ok());
        assert!(rows.any(|row| filter.matches(&row)), "{steps:?}: {query}");
    };
    is_listed_after(
        &["schedule job every=86400s"],
        "ScheduleNextActionTime = '2001-09-10T00:00:00Z'",
    );
    is_listed_after(
        &["trigger job"],
        "ScheduleRunningWorkflowCount = 1 AND ScheduleBufferedStartsCount = 0",
    );
    is_listed_after(&["terminate job-2001-09-09T01:46:40Z"], "ScheduleRunningWorkflowCount = 0");
    // A longer one is no longer watched, but checked.
    is_listed_after(&["wait 20s", "trigger job", "wait 600s"], "ScheduleRunningWorkflowCount = 1");
    is_listed_after(
        &["terminate job-2001-09-09T01:47:00Z", "wait 600s"],
        "ScheduleRunningWorkflowCount = 0",
    );
}

#[test]
fn the_buffer_and_the_idle_time_are_settings() {
    let schedules = ScheduleLimits {
        buffered_max: 2,
        idle_ttl: Duration::from_secs(100),
        ..Default::default()
    };
    let mut scenario = Scenario::new(Limits { schedules, ..Limits::default() });
    for step in [
        "schedule job every=60s overlap=buffer-all",
        "schedule once every=60s limit=1",
        "wait 100s",
        "describe-schedule once",
        "wait 200s",
        "describe-schedule job",
        "describe-schedule once",
    ] {
        scenario.step(step);
    }
    expect![[r#"
        once: 1 actions, 1 running, 0 left, token 2
        job: 1 actions, 2 dropped, 2 buffered, 1 running, token 1, next +320s
        ! NotFound: schedule not found
    "#]]
    .assert_eq(&scenario.output());
}
