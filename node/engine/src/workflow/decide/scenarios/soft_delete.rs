//! A soft-deleted namespace makes no progress, and resumes where it was.

use crate::{
    base::limits::Limits, schedule::request::ScheduleRequest, testing::Scenario,
    workflow::request::Request,
};

/// Runs steps that are separated by semicolons.
fn run(scenario: &mut Scenario, steps: &str) {
    steps.split(';').for_each(|step| scenario.step(step));
}

/// Checks that nothing is written between `before` and the restore, and that `is_done` holds only
/// after it.
fn check_resumes(before: &str, is_done: impl Fn(&str) -> bool) {
    for meanwhile in ["wait 200000s", "new-leader; wait 200000s", "wait 200000s; new-leader"] {
        let suspended = || {
            let mut scenario = Scenario::new(Limits::default());
            run(&mut scenario, &format!("{before}; soft-delete; deliver-messages"));
            let entries = scenario.entries;
            run(&mut scenario, meanwhile);
            assert_eq!(scenario.entries, entries, "{meanwhile}");
            scenario
        };
        assert!(!is_done(&suspended().end()), "{meanwhile}");
        let mut restored = suspended();
        run(&mut restored, "restore; wait 5s");
        let output = restored.end();
        assert!(is_done(&output), "{meanwhile}: {output}");
    }
}

#[test]
fn a_timer_fires_after_the_restore() {
    // The run is in memory, or has been evicted.
    for idle in ["1s", "30s"] {
        let before = format!("start order; take order; finish order timer=t,60s; wait {idle}");
        check_resumes(&before, |output| output.contains("TimerFired"));
    }
}

#[test]
fn a_message_is_sent_after_the_restore() {
    check_resumes("start order; take order; drop-messages; finish order child=pay", |output| {
        output.contains("ChildWorkflowExecutionStarted")
    });
}

#[test]
fn a_schedule_acts_after_the_restore() {
    check_resumes("schedule job every=86400s", |output| {
        output.contains("WorkflowExecutionStarted")
    });
}

#[test]
fn retention_deletes_after_the_restore() {
    check_resumes("start order; terminate order", str::is_empty);
}

#[test]
fn a_started_task_can_be_completed_after_the_restore() {
    let mut scenario = Scenario::new(Limits::default());
    run(
        &mut scenario,
        "start order; take order; soft-delete; signal order late; restore; finish order complete",
    );
    let output = scenario.end();
    assert!(output.contains("soft-deleted") && !output.contains("Signaled"), "{output}");
    assert!(output.contains("WorkflowExecutionCompleted"), "{output}");
}

#[test]
fn a_purge_tells_nobody() {
    let purge = || Request::Purge { run_id: String::new() };
    let mut scenario = Scenario::new(Limits::default());
    run(&mut scenario, "start order; take order; finish order child=pay; schedule job every=60s");
    assert!(scenario.request("pay", purge()).is_err(), "the namespace is active");

    run(&mut scenario, "soft-delete; wait 200s");
    scenario.request("pay", purge()).unwrap();
    scenario.request_schedule("job", ScheduleRequest::Purge).unwrap();

    // The parent stands for a receiver in another namespace.
    run(&mut scenario, "restore; wait 200s");
    assert_eq!(scenario.tables.executions().len(), 1, "only the parent is left");
    let output = scenario.end();
    assert!(!output.contains("Terminated"), "{output}");
}
