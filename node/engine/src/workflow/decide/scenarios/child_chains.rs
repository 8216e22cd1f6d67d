//! Parent and child find each other after either has gone on in another run.

use std::time::Duration;

use everlog_proto::api::enums::v1::EventType::{self, *};

use crate::{
    base::{event::event_type, limits::Limits},
    testing::Scenario,
};

/// The parent `order` has completed a task (event 9) after the start of its child `pay`.
const BEGINNING: &str =
    "start order; take order; finish order child=pay,policy:abandon; take order; finish order";

/// How often the open run of a workflow has an event at the end of a scenario. Closed runs are kept for a minute.
fn count(scenario: &str, id: &str, kind: EventType) -> usize {
    let mut teller = Scenario::new(Limits { retention: Duration::from_secs(60), ..Limits::default() });
    BEGINNING.split(';').chain(scenario.split(';')).for_each(|line| teller.tell(line.trim()));
    let runs = teller.tables.executions();
    let run = runs.iter().find(|run| run.workflow_id() == id && run.is_running()).expect("an open run");
    teller.tables.history(run.key()).iter().filter(|event| event_type(event) == kind).count()
}

#[test]
fn a_cancel_request_reaches_the_run_that_continues_the_child() {
    let scenario =
        "wait 1s; take pay; finish pay again; signal order; take order; finish order cancel-child=pay";
    assert_eq!(count(scenario, "pay", WorkflowExecutionCancelRequested), 1);
}

#[test]
fn a_parent_that_was_reset_can_cancel_its_child() {
    let scenario = "reset order 9; take order; finish order cancel-child=pay";
    assert_eq!(count(scenario, "pay", WorkflowExecutionCancelRequested), 1);
}

#[test]
fn a_parent_that_was_reset_hears_once_of_an_end_that_came_before() {
    let closed = "terminate order; wait 1s; take pay";
    for between in [
        "finish pay complete",
        "finish pay again; wait 2s; take pay; finish pay complete",
        // The id has another workflow by now.
        "finish pay complete; wait 1s; start pay",
        "finish pay again; wait 2s; take pay; finish pay complete; wait 1s; start pay; delete pay",
    ] {
        let scenario =
            format!("{closed}; {between}; wait 1s; deaf; reset order 9; new-leader; hearing; wait 9s");
        assert_eq!(count(&scenario, "order", ChildWorkflowExecutionCompleted), 1, "{between}");
    }
}

#[test]
fn a_child_that_was_deleted_meanwhile_counts_as_terminated() {
    let scenario = "terminate order; take pay; finish pay complete; wait 1s; delete pay; reset order 9";
    assert_eq!(count(scenario, "order", ChildWorkflowExecutionTerminated), 1);
}

#[test]
fn a_child_that_still_runs_tells_its_end_when_the_run_that_started_it_is_gone() {
    let reset = "terminate order; reset order 9; wait 2m";
    assert_eq!(count(reset, "order", ChildWorkflowExecutionTerminated), 0);
    let scenario = format!("{reset}; take pay; finish pay complete");
    assert_eq!(count(&scenario, "order", ChildWorkflowExecutionCompleted), 1);
}
