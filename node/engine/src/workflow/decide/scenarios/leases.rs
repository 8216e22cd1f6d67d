//! The effects of leases on the tasks of a workflow.

use everlog_proto::{
    api::common::v1::{Payload, Payloads},
    conventions::LEFT_OPEN,
};
use everlog_state::{base::codec::Proto, workflow::execution::StartedTask};

use crate::{
    base::limits::Limits,
    entity::EntityRequest,
    lease::LeaseEnd,
    testing::Scenario,
    workflow::request::{ActivityRef, Request},
};

fn after(steps: &str) -> Scenario {
    let mut scenario = Scenario::new(Limits::default());
    scenario.steps(steps);
    scenario
}

/// A run whose activity `a`, event 5, is started with a lease. The start is committed.
fn with_attempt(options: &str, lease: &str) -> Scenario {
    after(&format!(
        "start w; take w; finish w activity=a,stc:1h{options}; take-activity w lease={lease}; wait 1s"
    ))
}

fn leases(scenario: &Scenario) -> usize {
    scenario.holders.tasks().count()
}

#[track_caller]
fn assert_ends_with(mut scenario: Scenario, steps: &str, expected: &str) {
    scenario.steps(steps);
    let output = scenario.end();
    assert!(output.contains(expected) && !output.contains("! "), "{output}");
}

#[test]
fn lapsed_attempt_is_retried_under_its_policy() {
    for lease in ["reporting", "official"] {
        assert_ends_with(
            with_attempt("", lease),
            "end-leases lapsed; wait 2s; take-activity w; complete-activity w a",
            "ActivityTaskStarted 5 attempt 2 after \"activity StartToClose timeout: its worker is",
        );
    }
    assert_ends_with(
        with_attempt(",hb:1m,max:1", "reporting"),
        "end-leases lapsed",
        "ActivityTaskTimedOut 5 started 6 MaximumAttemptsReached \"activity Heartbeat timeout: its",
    );
}

#[test]
fn unreceived_attempt_does_not_count() {
    assert_ends_with(
        with_attempt(",max:1", "reporting"),
        "end-leases unreceived; take-activity w request=next; complete-activity w a",
        "ActivityTaskStarted 5 attempt 1\n",
    );
}

#[test]
fn token_of_a_dead_worker_still_completes_the_activity() {
    let completed = "ActivityTaskCompleted 5";
    for (options, end) in [("", "lapsed"), (",max:1", "lapsed"), ("", "waived")] {
        let mut scenario = with_attempt(options, "official");
        scenario.steps(&format!("end-leases {end}; wait 1m; new-leader"));
        assert_eq!(leases(&scenario), 0);
        assert_ends_with(scenario, "complete-activity w a", completed);
    }

    let mut scenario = with_attempt("", "official");
    scenario.steps("wait 61m; complete-activity w a");
    assert!(scenario.end().contains("! NotFound"), "an ordinary timeout ends the token");
}

#[test]
fn token_of_a_dead_worker_fails_the_activity_only_for_good() {
    assert_ends_with(
        with_attempt(",max:2", "official"),
        "end-leases lapsed; fail-activity w a; wait 2s; take-activity w; complete-activity w a",
        "ActivityTaskStarted 5 attempt 2",
    );
    assert_ends_with(
        with_attempt("", "official"),
        "end-leases lapsed; fail-activity w a declined!",
        "NonRetryableFailure",
    );
}

#[test]
fn responses_by_id_are_accepted_while_the_retry_of_a_lapsed_attempt_waits() {
    assert_ends_with(
        with_attempt("", "official"),
        "end-leases lapsed; heartbeat w a x by=id; fail-activity w a declined! by=id",
        "NonRetryableFailure",
    );
}

#[test]
fn heartbeat_of_a_lapsed_attempt_stops_only_a_worker_that_reports() {
    for (lease, is_stopped) in [("reporting", true), ("official", false)] {
        let mut scenario = with_attempt("", lease);
        scenario.steps("end-leases lapsed; heartbeat w a");
        assert_eq!(leases(&scenario), 0, "the next attempt has not started");
        assert_eq!(scenario.end().contains("! NotFound"), is_stopped, "{lease}");
    }
}

#[test]
fn heartbeat_shows_that_an_attempt_of_an_official_sdk_is_in_flight() {
    for (steps, leases_left, attempt) in [
        ("end-leases doubted", 0, 2),
        ("heartbeat w a; wait 1m; end-leases doubted", 1, 1),
        ("heartbeat w a; wait 1m; end-leases lapsed", 0, 2),
        ("heartbeat w a; wait 1s; end-leases lapsed", 0, 1),
    ] {
        let mut scenario = with_attempt("", "official");
        scenario.steps(steps);
        assert_eq!(leases(&scenario), leases_left, "{steps}");
        let expected = format!("ActivityTaskStarted 5 attempt {attempt}");
        assert_ends_with(scenario, "complete-activity w a", &expected);
    }
}

#[test]
fn attempt_that_is_left_open_releases_its_lease() {
    let mut scenario = with_attempt("", "reporting");
    scenario.steps("heartbeat w a");
    assert_eq!(leases(&scenario), 1);

    let mark = Payload { metadata: [(LEFT_OPEN.into(), Vec::new())].into(), ..Payload::default() };
    let request = Request::HeartbeatActivity {
        reference: ActivityRef::Token(scenario.token("w/a").unwrap()),
        details: Some(Box::new(Proto(Payloads { payloads: vec![mark], ..Payloads::default() }))),
        identity: String::new(),
    };
    scenario.request("w", request).unwrap();
    assert_eq!(leases(&scenario), 0);
}

#[test]
fn late_end_of_a_lease_spares_the_next_attempt_of_the_same_worker() {
    let mut scenario = with_attempt("", "official");
    let late = scenario.holders.tasks().next().unwrap().end(LeaseEnd::Lapsed);
    scenario.steps("fail-activity w a; wait 2s; take-activity w lease=official; wait 1s");

    let EntityRequest::Workflow(_, late) = late else { panic!("{late:?}") };
    scenario.request("w", late).unwrap();
    assert_eq!(leases(&scenario), 1);
}

#[test]
fn new_leader_finds_the_leases_and_loads_no_other_run() {
    let mut scenario = with_attempt("", "reporting");
    scenario.steps("start other; take other; finish other activity=a,stc:1h; take-activity other");
    scenario.steps("wait 1s; new-leader");
    assert_eq!((leases(&scenario), scenario.actors()), (1, 1));

    scenario.steps("complete-activity w a");
    assert_eq!(leases(&scenario), 0);
}

#[test]
fn new_leader_watches_a_recorded_workflow_task() {
    let started = "start w task-timeout=2m; take w lease=official; wait 1s";
    assert_ends_with(
        after(&format!("{started}; new-leader")),
        "end-leases lapsed",
        "WorkflowTaskTimedOut StartToClose",
    );

    let scenario = after(&format!("{started}; end-leases waived; new-leader"));
    assert_eq!(leases(&scenario), 0);
}

#[test]
fn token_of_a_workflow_task_has_its_lease() {
    let mut scenario = after("start w; take w lease=reporting");
    for _ in 0..2 {
        let task = StartedTask::of_token(&scenario.token("w").unwrap()).unwrap();
        assert!(task.lease.is_some());
        scenario.steps("finish w force inline lease=reporting");
    }
}

#[test]
fn attempt_that_its_token_restores_has_its_lease() {
    let mut scenario = after("start w; take w; finish w activity=a,stc:1h");
    scenario.steps("take-activity w lease=reporting; new-leader");
    assert_eq!(leases(&scenario), 0);

    scenario.steps("heartbeat w a; wait 1s");
    assert_eq!(leases(&scenario), 1);
}

#[test]
fn leases_end_with_their_run() {
    for step in ["terminate w", "delete w", "reset w 4"] {
        let mut scenario = with_attempt("", "reporting");
        scenario.steps(step);
        assert_eq!(leases(&scenario), 0, "{step}");
    }
}

#[test]
fn tasks_in_the_response_to_a_completion_have_leases() {
    let mut scenario = after("start w; take w");
    scenario.steps("finish w activity=a,stc:1h,eager force inline lease=reporting");
    assert_eq!(leases(&scenario), 2);

    scenario.steps("finish w; complete-activity w a");
    assert_eq!(leases(&scenario), 0);
}

#[test]
fn lapsed_workflow_task_times_out() {
    for end in ["lapsed", "unreceived"] {
        assert_ends_with(
            after("start w task-timeout=2m; take w lease=reporting"),
            &format!("end-leases {end}"),
            "WorkflowTaskTimedOut StartToClose\npending: workflow task on q attempt 2\n",
        );
    }
    assert_ends_with(
        after("start w; take w lease=official"),
        "end-leases waived; end-leases lapsed; finish w complete",
        "WorkflowExecutionCompleted",
    );
}

#[test]
fn workflow_task_that_keeps_failing_keeps_its_backoff() {
    let mut scenario = after("start w");
    for _ in 0..Limits::default().workflow_task_attempts_before_backoff {
        scenario.steps("take w lease=reporting");
        assert_eq!(leases(&scenario), 1);
        scenario.steps("end-leases lapsed");
    }
    scenario.steps("take w lease=reporting");
    assert_eq!(leases(&scenario), 0);
}
