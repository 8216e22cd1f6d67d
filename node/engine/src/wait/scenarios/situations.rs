//! The answers to situations in which the pending tasks alone would mislead.

use std::{collections::BTreeSet, time::Duration};

use everlog_proto::{
    api::{
        command::v1::{
            Command, RecordMarkerCommandAttributes, StartTimerCommandAttributes,
            command::Attributes,
        },
        common::v1::{MeteringMetadata, Payload, Payloads},
        enums::v1::CommandType,
        failure::v1::Failure,
        workflowservice::v1::RespondWorkflowTaskCompletedRequest,
    },
    inspect::v1::{Cause, Explanation, Wait, WorkerState, worker_state::Liveness},
};
use everlog_state::schedule::state::ScheduleKey;
use everlog_types::{id::BlockId, time::Time};
use expect_test::{Expect, expect};

use crate::{
    base::limits::Limits,
    queue::LastPoll,
    testing::Scenario,
    visibility::bounds::Counted,
    wait::{
        self,
        problems::Found,
        rejections::{Rejection, Subject},
        sentence::Narrator,
        worker::{Evidence, assess},
    },
    workflow::{
        reply::{Reply, StateReply},
        request::{Namespaces, Request},
    },
};

fn after(lines: &str) -> Scenario {
    let mut scenario = Scenario::new(Limits::default());
    scenario.steps(lines);
    scenario
}

fn state(scenario: &mut Scenario) -> StateReply {
    let Ok(Reply::State(state)) = scenario.request("w", Request::Read { run_id: String::new() })
    else {
        panic!("no run")
    };
    state
}

fn problems(scenario: &Scenario, rejections: &[Rejection]) -> Found {
    let stored = Counted { tables: &scenario.tables, reads: 0.into() };
    let blocks: Vec<_> = BlockId::all().collect();
    let namespaces = BTreeSet::from([scenario.key("w").namespace_id]);
    Found::merge([Found::in_index(&stored, &blocks, &namespaces, rejections)]).conclude()
}

/// The summary and the advice for the workflow `w`, and a line for each group of problems.
fn answer(scenario: &mut Scenario, rejections: &[Rejection]) -> String {
    let state = state(scenario);
    let mut waits = wait::of_run(&state);
    for rejection in rejections {
        wait::add_rejection(&mut waits, &state.execution, rejection);
    }

    let mut run = Explanation {
        waits: waits.into_iter().map(|it| it.wait.0).collect(),
        ..Default::default()
    };
    wait::identify(&mut run, &state.execution);
    Narrator { namespace: "n", workflow_id: "w", ancestors: &[], now: scenario.now() }
        .summarize(&mut run);

    let groups = problems(scenario, rejections).problems.into_iter();
    let groups = groups.map(|it| format!("- {:?} {} {:?}\n", it.cause(), it.count, it.detail));
    format!(
        "{}\n> {}\n{}",
        run.summary.replace(". ", ".\n"),
        run.advice.replace(". ", ".\n> "),
        groups.collect::<String>()
    )
}

fn check(lines: &str, expected: Expect) {
    expected.assert_eq(&answer(&mut after(lines), &[]));
}

#[test]
fn a_deletion_that_waits_for_the_archive() {
    let mut scenario = Scenario::new(Limits { has_archive: true, ..Limits::default() });
    scenario.steps("start w; delete w; wait 1m");
    expect![[r#"
        The run was deleted, and stays until it is removed from the archive.
        > If this lasts, repair the archive: `everlog cluster status` or the nodes' logs name the fault.
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));
}

#[test]
fn an_ignored_cancellation() {
    check(
        "start w; cancel w; take w; finish w; wait 1m",
        expect![[r#"
            Cancellation was requested 1m ago by "client", and the workflow is still open.
            The workflow has waited 1m for a signal or an update; nothing else is pending.
            > The code decides when the workflow closes.
            > `temporal workflow stack -n n -w w` may show where it waits.
            - CancellationPending 1 ""
        "#]],
    );
}

#[test]
fn a_cancellation_that_waits_for_an_activity_without_heartbeats() {
    check(
        "start w; take w; finish w activity=a,stc:1h; take-activity w; cancel w; take w; finish w cancel-activity=5; wait 1m",
        expect![[r#"
            Cancellation was requested 1m ago by "client", and the workflow is still open.
            Activity "act" has been running on worker "worker" for 1m, and times out in 59m.
            Its cancellation was requested.
            > An activity learns of its cancellation through its heartbeats.
            > Check that it sends them.
            - CancellationPending 1 ""
        "#]],
    );
}

#[test]
fn a_reset_to_before_a_cancellation_ends_it() {
    check(
        "start w; take w; finish w; cancel w; take w; finish w; reset w 4; take w; finish w",
        expect![[r#"
            The workflow has waited 0ms for a signal or an update; nothing else is pending.
            > Only the code knows which one.
            > `temporal workflow stack -n n -w w` may show where it waits.
        "#]],
    );
}

#[test]
fn an_update_that_never_completes() {
    let mut scenario =
        after("start w; take w; finish w; send-update w change; take w; finish w accept=change");
    assert!(problems(&scenario, &[]).problems.is_empty(), "a short update writes no index row");
    scenario.steps("new-leader; wait 1m");
    expect![[r#"
        Update "change" (change) was accepted 1m ago, and has not completed.
        The workflow has waited 1m for a signal or an update; nothing else is pending.
        > `temporal workflow stack -n n -w w` may show where its handler waits.
        - UpdateUnfinished 1 "change"
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));

    scenario.steps("signal w; take w; finish w respond=change,ok");
    assert!(problems(&scenario, &[]).problems.is_empty());
}

#[test]
fn signals_with_the_wrong_name() {
    let signals =
        ["a", "b", "aprove", "c", "aprove"].map(|name| format!("signal w {name}; wait 1s"));
    check(
        &format!("start w; {}; take w; finish w", signals.join("; ")),
        expect![[r#"
            The workflow has waited 0ms for a signal or an update; nothing else is pending.
            Last signals: "aprove" 1s ago, "c" 2s ago, "b" 4s ago.
            > Only the code knows which one.
            > `temporal workflow stack -n n -w w` may show where it waits.
        "#]],
    );
}

#[test]
fn a_workflow_that_fails_and_is_retried() {
    let attempts = ["take w; finish w fail=unconfigured"; 4].join("; wait 20s; ");
    let mut scenario = after(&format!("start w retry=1s; {attempts}"));
    expect![[r#"
        The workflow keeps failing, and is in attempt 5, which starts in 8s.
        Last error: Error: unconfigured
        > Fix the cause of the error.
        > The retry policy starts the workflow again.
        - WorkflowFailing 1 "Error: unconfigured"
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));

    scenario.steps("wait 20s; take w; finish w");
    expect![[r#"
        The workflow keeps failing, and is in attempt 5.
        Last error: Error: unconfigured
        > Fix the cause of the error.
        > The retry policy starts the workflow again.
        - WorkflowFailing 1 "Error: unconfigured"
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));

    scenario.steps("new-leader; wait 10m");
    expect![[r#"
        The workflow has waited 10m for a signal or an update; nothing else is pending.
        This is attempt 5 of the workflow; the previous one failed: Error: unconfigured
        > Only the code knows which one.
        > `temporal workflow stack -n n -w w` may show where it waits.
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));
}

#[test]
fn an_activity_that_makes_progress_after_its_failures() {
    let failures = ["wait 5s; take-activity w; fail-activity w a declined"; 3].join("; ");
    let mut scenario = after(&format!(
        "start w; take w; finish w activity=a,stc:1h,hb:1m; {failures}; wait 5s; take-activity w"
    ));
    expect![[r#"
        Activity "act" has been failing for 20s and is in attempt 4.
        Last error: Error: declined
        > Fix the cause of the error.
        - ActivityFailing 1 "Error: declined"
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));

    scenario.steps("wait 40s; heartbeat w a");
    expect![[r#"
        Activity "act" has been running on worker "worker" for 40s, and times out in 59m20s.
        Its last heartbeat was 0ms ago.
        Details: (1 bytes)
        > None is needed while its details change.
        > If they do not, it makes no progress: `temporal activity reset -n n -w w --activity-id a` starts it again.
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));
}

#[test]
fn a_cron_workflow_whose_last_run_failed() {
    check(
        "start w cron=@every_1h; wait 1h; take w; finish w fail=unconfigured",
        expect![[r#"
            The workflow has waited 0ms for its start delay or cron schedule, and starts in 1h.
            The previous run failed: Error: unconfigured
            > 
            - WorkflowFailed 1 "Error: unconfigured"
        "#]],
    );
}

#[test]
fn a_workflow_task_that_only_times_out() {
    check(
        "start w; take w; wait 11s; take w; wait 11s",
        expect![[r#"
        The workflow task has been failing for 12s and is in attempt 3.
        Last error: the worker did not respond within the workflow task timeout
        > The cause is unknown.
        > Check the worker's log: it may crash, be overloaded, or block in workflow code.
        - WorkflowTaskFailing 1 "the worker did not respond within the workflow task timeout"
    "#]],
    );
}

#[test]
fn a_run_that_timed_out() {
    check(
        "start w run-timeout=1m; wait 2m",
        expect![[r#"
            It waits for nothing: it reached its run timeout or execution timeout 1m ago.
            > 
            - WorkflowFailed 1 "workflow timeout"
        "#]],
    );
}

#[test]
fn a_run_that_was_canceled() {
    check(
        "start w; cancel w; take w; finish w canceled",
        expect![[r#"
        It waits for nothing: it was canceled 0ms ago by "client".
        > 
    "#]],
    );
}

#[test]
fn one_outage_is_one_group_with_a_real_message() {
    let mut scenario = Scenario::new(Limits::default());
    for (id, kind) in [("w", "Order"), ("bob", "Order"), ("eve", "Refund")] {
        scenario.steps(&format!("start {id} type={kind}; take {id}; finish {id} activity=a"));
        for _ in 0..3 {
            scenario.steps(&format!(
                "wait 5s; take-activity {id}; fail-activity {id} a {id}@db.internal:5432"
            ));
        }
    }

    let [group] = &problems(&scenario, &[]).problems[..] else { panic!("not one group") };
    assert_eq!(
        (group.count, &*group.workflow_type, &*group.detail),
        (3, "Order, Refund", "Error: w@db.internal:5432")
    );
    assert_eq!(
        group.filter.matches('\'').count(),
        4,
        "the filter selects both types: {}",
        group.filter
    );
}

fn rejection(
    scenario: &mut Scenario,
    method: &str,
    subject: impl FnOnce(String) -> Subject,
) -> [Rejection; 1] {
    let run = state(scenario).execution;
    [Rejection {
        workflow: run.key().workflow.clone(),
        subject: subject(run.run_id().to_owned()),
        method: method.to_owned(),
        reason: "quota exceeded".to_owned(),
        first: scenario.now(),
        last: scenario.now(),
    }]
}

/// The rejection is the whole answer after the steps of `meanwhile`, and no part of it after those
/// of `recovery`.
fn check_rejection(
    mut scenario: Scenario,
    rejections: &[Rejection],
    meanwhile: &str,
    recovery: &str,
) -> String {
    scenario.steps(meanwhile);
    let text = answer(&mut scenario, rejections);
    scenario.steps(recovery);
    assert_eq!(answer(&mut scenario, rejections), answer(&mut scenario, &[]));
    text
}

#[test]
fn a_rejected_workflow_task() {
    let mut scenario = after("start w; take w");
    let subject = |run_id| Subject::WorkflowTask { run_id, started_event_id: 3 };
    let rejections = rejection(&mut scenario, "RespondWorkflowTaskCompleted", subject);
    expect![[r#"
        The server rejected RespondWorkflowTaskCompleted, first 22s ago.
        Reason: quota exceeded
        > Remove the cause of the rejection.
        > The task is retried if it times out.
        - CallRejected 1 "quota exceeded"
    "#]]
    .assert_eq(&check_rejection(
        scenario,
        &rejections,
        "wait 11s; take w; wait 11s",
        "take w; finish w; signal w",
    ));
}

#[test]
fn a_rejected_activity_result() {
    let mut scenario = after("start w; take w; finish w activity=a; take-activity w");
    let subject = |run_id| Subject::Activity { run_id, scheduled_event_id: 5 };
    let rejections = rejection(&mut scenario, "RespondActivityTaskCompleted", subject);
    let timeouts = ["wait 20s; take-activity w"; 4].join("; ");
    expect![[r#"
        The server rejected RespondActivityTaskCompleted for activity "a", first 1m20s ago.
        Reason: quota exceeded
        > Remove the cause of the rejection.
        > The task is retried if it times out.
        - CallRejected 1 "quota exceeded"
    "#]]
    .assert_eq(&check_rejection(scenario, &rejections, &timeouts, "fail-activity w a declined"));
}

#[test]
fn a_rejected_signal() {
    let mut scenario = after("start w; take w; finish w");
    let rejections =
        rejection(&mut scenario, "SignalWorkflowExecution", |_| Subject::of_signal("approve"));
    expect![[r#"
        The server rejected SignalWorkflowExecution for signal "approve", first 1m ago.
        Reason: quota exceeded
        > Remove the cause of the rejection.
        > Its client must then repeat the call.
        - CallRejected 1 "quota exceeded"
    "#]]
    .assert_eq(&check_rejection(
        scenario,
        &rejections,
        "wait 1m; signal w other; take w; finish w",
        "signal w approve",
    ));
}

fn complete_task(scenario: &mut Scenario, request: RespondWorkflowTaskCompletedRequest) {
    scenario.step("take w");
    let token = scenario.token("w").expect("the task is started");
    let request = Request::CompleteWorkflowTask {
        token,
        request: Box::new(request),
        namespaces: Namespaces::default(),
    };
    scenario.request("w", request).expect("the commands are valid");
}

/// The commands with which an SDK backs off a local activity.
fn backoff(marker_name: &str, details: &[(&str, &str)]) -> RespondWorkflowTaskCompletedRequest {
    let detail = |(key, json): &(&str, &str)| {
        let payloads = vec![Payload { data: json.as_bytes().to_vec(), ..Default::default() }];
        (key.to_string(), Payloads { payloads, ..Default::default() })
    };
    let marker = RecordMarkerCommandAttributes {
        marker_name: marker_name.to_owned(),
        details: details.iter().map(detail).collect(),
        failure: Some(Failure { message: "no route".into(), ..Default::default() }),
        ..Default::default()
    };
    let timer = StartTimerCommandAttributes {
        timer_id: "1".into(),
        start_to_fire_timeout: Duration::from_secs(100).try_into().ok(),
    };

    let commands = [
        (CommandType::RecordMarker, Attributes::RecordMarkerCommandAttributes(marker)),
        (CommandType::StartTimer, Attributes::StartTimerCommandAttributes(timer)),
    ];
    let command = |(kind, attributes)| Command {
        command_type: kind as i32,
        attributes: Some(attributes),
        ..Default::default()
    };
    RespondWorkflowTaskCompletedRequest {
        commands: commands.map(command).into(),
        ..Default::default()
    }
}

#[test]
fn a_local_activity_that_backs_off() {
    let core = r#"{"seq":1,"attempt":7,"activity_type":"lookup","backoff":{"secs":100,"nanos":0}}"#;
    let go = r#"{"ActivityType":"lookup","Attempt":7,"Backoff":100000000000}"#;
    let java = [("type", r#""lookup""#), ("meta", r#"{"atpt":7,"backoff":100000}"#)];
    let expected = expect![[r#"
        Local activity "lookup" has been failing for 0ms and is in attempt 8, which starts in 1m40s.
        Last error: no route
        > Check the worker's log, and fix the cause of the error.
        > The worker retries it.
        - LocalActivityFailing 1 "no route"
    "#]];
    for request in [
        backoff("core_local_activity", &[("data", core)]),
        backoff("LocalActivity", &[("data", go)]),
        backoff("LocalActivity", &java),
    ] {
        let mut scenario = after("start w");
        complete_task(&mut scenario, request);
        expected.assert_eq(&answer(&mut scenario, &[]));

        scenario.steps("wait 101s; take w; finish w");
        assert!(problems(&scenario, &[]).problems.is_empty());
    }
}

#[test]
fn a_local_activity_that_has_given_up_is_no_problem() {
    for last in [r#"{"attempt":7,"backoff":null}"#, r#"{"Attempt":7,"Backoff":-1}"#, "not JSON"] {
        let mut scenario = after("start w");
        complete_task(&mut scenario, backoff("LocalActivity", &[("data", last)]));
        assert!(answer(&mut scenario, &[]).contains("for timer"), "{last}");
    }
}

#[test]
fn a_local_activity_that_is_retried_within_workflow_tasks() {
    let mut scenario = after("start w");
    for retries in [2, 0, 2] {
        let metering = MeteringMetadata {
            nonfirst_local_activity_execution_attempts: retries,
            ..Default::default()
        };
        let heartbeat = RespondWorkflowTaskCompletedRequest {
            force_create_new_workflow_task: true,
            metering_metadata: Some(metering),
            ..Default::default()
        };
        complete_task(&mut scenario, heartbeat);
        scenario.step("wait 8s");
    }
    expect![[r#"
        A local activity has been failing for 24s and is in attempt 5.
        Its worker has not reported the error.
        > Check the worker's log, and fix the cause of the error.
        > The worker retries it.
        - LocalActivityFailing 1 ""
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));
}

/// The answer for the schedule `job`, and the causes of all problems.
fn schedule_answer(scenario: &Scenario) -> String {
    let stored = Counted { tables: &scenario.tables, reads: 0.into() };
    let key = ScheduleKey::new(&scenario.key("w").namespace_id, "job");
    let mut wait =
        wait::schedule::wait(&wait::schedule::read(&stored, &key).expect("it exists")).wait.0;
    Narrator { namespace: "n", workflow_id: "", ancestors: &[], now: scenario.now() }
        .describe(&mut wait);

    let causes: Vec<_> = problems(scenario, &[]).problems.iter().map(|it| it.cause()).collect();
    format!("{}\n> {}\n{causes:?}\n", wait.summary, wait.advice)
}

#[test]
fn a_schedule_behind_a_stuck_workflow() {
    let mut scenario = after(&format!("schedule job every=60s; {}", ["wait 60s"; 13].join("; ")));
    expect![[r#"
        The schedule has skipped 12 and buffered 0 actions, because its workflow "job-2001-09-09T01:47:00Z" is still open after 12m40s.
        > If this lasts, run `everlog why -n n job-2001-09-09T01:47:00Z`.
        [ScheduleBlocked]
    "#]].assert_eq(&schedule_answer(&scenario));

    scenario.steps("new-leader; terminate job-2001-09-09T01:47:00Z; wait 1s");
    expect![[r#"
        The schedule takes its next action in 19s.
        > 
        []
    "#]]
    .assert_eq(&schedule_answer(&scenario));
}

#[test]
fn a_schedule_that_a_failure_has_paused() {
    let run = "job-2001-09-09T01:47:00Z";
    let mut scenario = after(&format!(
        "schedule job every=60s pause-on-failure; wait 30s; take {run}; finish {run} fail=bad"
    ));
    expect![[r#"
        The schedule "job" is paused. Notes: paused due to workflow failure: job-2001-09-09T01:47:00Z: bad
        > Once the reason is resolved, run `temporal schedule toggle -n n --schedule-id job --unpause`.
        [Paused, WorkflowFailed]
    "#]]
    .assert_eq(&schedule_answer(&scenario));

    scenario.step("unschedule job");
    let causes = Vec::from_iter(problems(&scenario, &[]).problems.iter().map(|it| it.cause()));
    assert_eq!(causes, [Cause::WorkflowFailed]);
}

#[test]
fn a_schedule_whose_workflows_all_fail() {
    let mut scenario = after("schedule job every=60s");
    let close = |scenario: &mut Scenario, minute, command| {
        let run = format!("job-2001-09-09T01:{minute}:00Z");
        scenario.steps(&format!("wait 30s; take {run}; finish {run} {command}; wait 30s"));
    };
    for minute in 47..50 {
        close(&mut scenario, minute, "fail=bad");
    }
    expect![[r#"
        The schedule's last workflows have all failed; the latest is "job-2001-09-09T01:49:00Z". Error: Error: bad
        > Fix the cause of the error. `everlog why -n n job-2001-09-09T01:49:00Z` shows the run.
        [WorkflowFailed, ScheduleFailing]
    "#]].assert_eq(&schedule_answer(&scenario));

    close(&mut scenario, 50, "complete");
    assert!(!schedule_answer(&scenario).contains("ScheduleFailing"));
}

#[test]
fn failed_workflows_are_listed_for_an_hour() {
    let mut scenario = after("start done; take done; finish done complete");
    for id in ["w", "x", "y"] {
        scenario.steps(&format!("start {id}; take {id}; finish {id} fail=declined; wait 1m"));
    }
    scenario.steps("reset y 4; new-leader");
    expect![[r#"
        It waits for nothing: it failed 3m ago.
        > 
        - WorkflowFailed 2 "Error: declined"
    "#]]
    .assert_eq(&answer(&mut scenario, &[]));

    let counts = |scenario: &Scenario| {
        Vec::from_iter(problems(scenario, &[]).problems.iter().map(|it| it.count))
    };
    scenario.steps("wait 57m; wait 30s");
    assert_eq!(counts(&scenario), [1]);
    scenario.steps("wait 1m");
    assert_eq!(counts(&scenario), [0; 0]);
}

#[test]
fn a_loop_that_catches_a_failing_activity() {
    let mut scenario = after("start w");
    let mut attempt = |outcome: &str| {
        scenario.steps("wait 1m; take w; finish w activity=a,max:1; take-activity w");
        scenario.steps(&format!("{outcome}; take w; finish w timer=t,60s"));

        let state = state(&mut scenario);
        let mut wait = wait::of_run(&state).remove(0).wait.0;
        let events = scenario.tables.history(state.execution.key());
        wait::history::add_caught_failure(&mut wait, &events);
        Narrator { namespace: "n", workflow_id: "w", ancestors: &[], now: scenario.now() }
            .describe(&mut wait);
        format!("{}\n> {}\n", wait.summary, wait.advice)
    };

    attempt("fail-activity w a expired");
    expect![[r#"
        The workflow has waited 0ms for timer "t", which fires in 1m. Its last activity, "act", failed 0ms ago, as did at least 1 before it. Error: Error: expired
        > The code has caught the error, and may be retrying the activity. If so, fix the cause of the error.
    "#]].assert_eq(&attempt("fail-activity w a expired"));
    assert!(!attempt("complete-activity w a").contains("failed"));
}

#[test]
fn an_activity_that_heartbeats_or_is_never_completed() {
    let started = "start w; take w; finish w activity=a,stc:1h; take-activity w; wait 20s";
    check(
        started,
        expect![[r#"
        Activity "act" has been running on worker "worker" for 20s, and times out in 59m40s.
        > None is needed while its code runs.
        > If it has returned, and its asynchronous completion does not come, run `temporal activity complete -n n -w w --activity-id a --result JSON` or `temporal activity fail`.
    "#]],
    );
    check(
        &format!("{started}; heartbeat w a row-7; wait 5s"),
        expect![[r#"
        Activity "act" has been running on worker "worker" for 25s, and times out in 59m35s.
        Its last heartbeat was 5s ago.
        Details: (5 bytes)
        > None is needed while its details change.
        > If they do not, it makes no progress: `temporal activity reset -n n -w w --activity-id a` starts it again.
    "#]],
    );
}

#[test]
fn a_worker_is_called_gone_only_with_evidence() {
    let now = Time(0) + Duration::from_secs(3_600);
    let ago = |seconds: u64| now - Duration::from_secs(seconds);
    let poll = |seconds, got_task| Some(LastPoll { at: ago(seconds), got_task });
    let (gone, silent, running) = (Cause::WorkerGone, Cause::WorkerSilent, Cause::ActivityRunning);

    // The last poll, the ages of the worker's and of the activity's heartbeat, and whether all
    // nodes have replied.
    for (poll, of_worker, of_activity, has_all_heartbeats, expected) in [
        (poll(0, false), None, None, true, (running, Liveness::Polling)),
        (poll(20, false), Some(50), None, true, (gone, Liveness::Gone)),
        (poll(90, false), Some(50), None, true, (running, Liveness::Alive)),
        (poll(90, false), None, Some(5), true, (running, Liveness::Alive)),
        (poll(90, true), None, None, true, (running, Liveness::Unspecified)),
        (None, None, None, true, (silent, Liveness::Unspecified)),
        (None, Some(50), None, true, (running, Liveness::Alive)),
        (None, Some(200), None, true, (gone, Liveness::Gone)),
        (None, Some(200), None, false, (running, Liveness::Unspecified)),
    ] {
        let worker = WorkerState {
            last_seen_time: of_activity.map(|age| ago(age).proto()),
            ..Default::default()
        };
        let mut wait = Wait {
            cause: running.into(),
            since: Some(ago(600).proto()),
            worker: Some(worker),
            ..Default::default()
        };
        let evidence = Evidence { poll, heartbeat: of_worker.map(ago), has_all_heartbeats };
        assess(&mut wait, evidence, now);
        assert_eq!(
            (wait.cause(), wait.worker.unwrap().liveness()),
            expected,
            "{evidence:?}, {of_activity:?}"
        );
    }
}
