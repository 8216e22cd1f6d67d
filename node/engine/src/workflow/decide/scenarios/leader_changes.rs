//! Tasks that workers hold while the shard's leader changes.

use everlog_proto::api::history::v1::HistoryEvent;
use everlog_state::{
    base::{reject::Reject, token::TaskToken},
    entity::entry::Entry,
};

use super::{check, expect};
use crate::{
    base::limits::Limits,
    testing::Scenario,
    workflow::{reply::Reply, request::Request},
};

/// Steps after which a worker holds a workflow task, and the step with which it responds. Their
/// token suffices to complete them.
const PLAIN_TASKS: [(&str, &str); 7] = [
    ("start w; take w", "finish w marker=local"),
    ("start w; take w", "fail-task w"),
    ("start w eager", "finish w marker=local"),
    ("start w; take w; finish w sticky=mine; signal w; take w", "finish w marker=local"),
    ("start w; take w; finish w sticky=mine; signal w; take w", "fail-task w"),
    ("start w; take w; fail-task w; take w", "finish w marker=local"),
    ("start w; send-update w u; wait 1s; take w", "finish w accept=u respond=u"),
];

/// The same for tasks that are recorded with an entry that is written anyway.
const RECORDED_TASKS: [(&str, &str); 6] = [
    ("start w eager", "finish w marker=local"),
    ("start w; take w; signal w", "finish w marker=local"),
    ("start w; take w; pause-workflow w", "finish w marker=local"),
    ("start w; take w; finish w force inline", "finish w marker=local"),
    // The worker has got the update with the task before, and never answers it.
    ("start w; send-update w u; take w; finish w force inline", "finish w"),
    ("start w; take w; finish w; send-update w u; take w; signal w", "finish w accept=u"),
];

/// The same for tasks whose updates are at first only in the leader's memory.
const UPDATE_TASKS: [(&str, &str); 3] = [
    ("start w; send-update w u; take w", "finish w accept=u respond=u"),
    ("start w; take w; finish w; send-update w u; take w", "finish w accept=u respond=u"),
    ("start w; take w; finish w; send-update w u; take w", "finish w reject=u,no"),
];

fn after(steps: &str) -> Scenario {
    let limits = Limits { suggest_continue_as_new_events: 5, ..Limits::default() };
    let mut scenario = Scenario::new(limits);
    scenario.steps(steps);
    scenario
}

fn history(steps: &str) -> Vec<HistoryEvent> {
    let tables = after(steps).tables;
    let run = tables.executions().remove(0);
    assert_eq!(run.tasks.started, None, "after {steps}");
    assert!(run.updates.admitted.is_empty(), "after {steps}");
    tables.history(run.key())
}

/// Checks that each event is as if the leader had stayed. `change` must take a second.
fn check_unnoticed(tasks: &[(&str, &str)], change: &str) {
    for (held, response) in tasks {
        let expected = history(&format!("{held}; wait 1s; {response}"));
        let steps = format!("{held}; {change}; {response}");
        assert_eq!(history(&steps), expected, "{steps}");
    }
}

/// Completes a task without commands.
fn complete(scenario: &mut Scenario, token: TaskToken) -> Result<Reply, Reject> {
    let (request, namespaces) = Default::default();
    scenario.request("w", Request::CompleteWorkflowTask { token, request, namespaces })
}

#[test]
fn a_long_task_stays_with_its_worker() {
    for tasks in [&PLAIN_TASKS[..], &RECORDED_TASKS[..], &UPDATE_TASKS[..]] {
        check_unnoticed(tasks, "wait 100ms; new-leader; wait 900ms; take w request=other");
    }
}

#[test]
fn a_hand_over_keeps_even_the_youngest_task_with_its_worker() {
    for tasks in [&PLAIN_TASKS[..], &RECORDED_TASKS[..], &UPDATE_TASKS[..]] {
        check_unnoticed(tasks, "hand-over; new-leader; wait 1s; take w request=other");
    }
}

#[test]
fn a_hand_over_commits_the_starts_that_waited_and_serves_nothing_else() {
    let mut scenario = after("start w; take w; finish w activity=a timer=t,1s");
    assert!(scenario.has_soft_state());

    // The poll waits for the signal's entry.
    scenario.steps("hold; signal w first; take-activity w; hand-over; signal w late");
    assert!(scenario.has_soft_state());
    scenario.steps("commit; wait 2s");
    assert!(!scenario.has_soft_state());
    assert_eq!(scenario.tables.executions()[0].timers.len(), 1, "no timer fires");

    scenario.steps("new-leader; take-activity w request=other");
    expect![[r#"
        ! Unavailable("the leader of this workflow's shard is changing, please retry")
        ! take-activity w request=other: task gone
        1 WorkflowExecutionStarted
        2 WorkflowTaskScheduled on q
        3 WorkflowTaskStarted
        4 WorkflowTaskCompleted
        5 ActivityTaskScheduled a
        6 TimerStarted t
        7 WorkflowExecutionSignaled first
        8 WorkflowTaskScheduled on q
        9 TimerFired t of 6
        pending: workflow task on q
        pending: wake in 8s
    "#]]
    .assert_eq(&scenario.end());
}

#[test]
fn a_start_is_recorded_with_the_next_entry() {
    check_unnoticed(&RECORDED_TASKS, "new-leader; wait 1s; take w request=other");
}

#[test]
fn a_token_replaces_a_lost_start() {
    check_unnoticed(&PLAIN_TASKS, "new-leader; wait 1s");
}

#[test]
fn a_lost_start_is_rejected_once_it_is_outdated() {
    for (held, meanwhile) in [
        ("start w; take w", "new-leader; take w request=other"),
        ("start w; take w", "new-leader; signal w"),
        ("start w; take w", "clock-back 1h"),
        ("start w; take w; fail-task w; take w", "new-leader; take w request=other; fail-task w"),
        (UPDATE_TASKS[0].0, "new-leader"),
        (UPDATE_TASKS[1].0, "new-leader"),
    ] {
        let mut scenario = after(held);
        let token = scenario.token("w").unwrap();
        scenario.steps(meanwhile);
        let outcome = complete(&mut scenario, token);
        assert!(matches!(outcome, Err(Reject::NotFound(_))), "{held}; {meanwhile}: {outcome:?}");
    }
}

#[test]
fn only_a_long_polled_task_costs_an_entry_of_its_own() {
    for (steps, entries) in [
        ("start w; take w; wait 99ms; finish w", 2),
        ("start w; take w; wait 9s; finish w", 3),
        ("start w eager; wait 9s; finish w", 2),
        ("start w; take w; finish w force inline; wait 9s; finish w", 3),
    ] {
        assert_eq!(after(steps).entries, entries, "{steps}");
    }
}

#[test]
fn an_inherited_task_keeps_its_deadline() {
    let times_out = |rest: &str| {
        let steps = format!("start w; take w; wait 1s; new-leader; wait {rest}");
        after(&steps).end().contains("WorkflowTaskTimedOut StartToClose")
    };
    assert_eq!(["8s", "9s"].map(times_out), [false, true]);
}

#[test]
fn a_task_from_the_future_times_out_and_its_run_does_not() {
    let held = "start w run-timeout=1h; take w; signal w";
    let output = after(&format!("{held}; clock-back 25h; wait 1s; signal w; wait 1s")).end();
    assert!(output.contains("WorkflowTaskTimedOut"), "{output}");
    assert!(!output.contains("WorkflowExecutionTimedOut"), "{output}");
}

#[test]
fn a_new_leader_repeats_the_response_that_had_the_next_task() {
    let mut scenario = after("start w; take w");
    let first = scenario.token("w").unwrap();
    scenario.steps("finish w force inline; wait 5s");
    assert!(complete(&mut scenario, first.clone()).is_err(), "as in Temporal");

    scenario.steps("new-leader");
    let Ok(Reply::Completed(reply)) = complete(&mut scenario, first) else { panic!("rejected") };
    assert_eq!(reply.workflow_task.map(|task| task.response.started_event_id), Some(6));

    // The first response is reported as lost, and the worker has a whole timeout.
    scenario.steps("return w; take w request=other; wait 9s; finish w complete");
    expect![[r#"
        ! take w request=other: task gone
        1 WorkflowExecutionStarted
        2 WorkflowTaskScheduled on q
        3 WorkflowTaskStarted
        4 WorkflowTaskCompleted
        5 WorkflowTaskScheduled on q
        6 WorkflowTaskStarted
        7 WorkflowTaskCompleted
        8 WorkflowExecutionCompleted
    "#]]
    .assert_eq(&scenario.end());
}

#[test]
fn no_later_leader_returns_a_task_that_was_sent_again() {
    let eager = after("start w request=first eager; start w request=first eager");

    let mut inline = after("start w; take w");
    let first = inline.token("w").unwrap();
    inline.steps("finish w force inline; new-leader");
    complete(&mut inline, first).unwrap();

    for mut scenario in [eager, inline] {
        scenario.steps("new-leader; return w");
        assert!(scenario.tables.executions()[0].tasks.started.is_some());
    }
}

#[test]
fn a_replica_can_return_a_recorded_task() {
    let mut scenario = after("start w; take w; wait 1s; new-leader");
    let entry = Entry::decode(scenario.log.last().unwrap()).unwrap();
    let token = entry.parts[0].started_tasks().remove(0);
    assert_eq!(token.request_id(), Some("poll"));

    scenario.request("w", Request::ReturnTask(token)).unwrap();
    scenario.steps("new-leader; wait 1s; take w request=other");
    let output = scenario.end();
    assert!(output.ends_with("held\n") && !output.contains("task gone"), "{output}");
}

#[test]
fn leader_changes_do_not_exceed_the_maximum_of_attempts() {
    check(
        "
        start order
        take order
        finish order activity=a,max:2
        take-activity order request=first
        new-leader
        take-activity order request=second
        wait 12s
        take-activity order request=third
        new-leader
        take-activity order request=fourth
        wait 10s
        ",
        expect![[r#"
            ! take-activity order request=second: task gone
            ! take-activity order request=fourth: task gone
            1 WorkflowExecutionStarted
            2 WorkflowTaskScheduled on q
            3 WorkflowTaskStarted
            4 WorkflowTaskCompleted
            5 ActivityTaskScheduled a
            6 ActivityTaskStarted 5 attempt 2 after "activity StartToClose timeout"
            7 ActivityTaskTimedOut 5 started 6 MaximumAttemptsReached "activity StartToClose timeout"
            8 WorkflowTaskScheduled on q
            pending: workflow task on q
        "#]],
    );
}
