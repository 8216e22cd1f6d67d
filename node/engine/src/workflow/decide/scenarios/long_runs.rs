//! Runs whose history takes a worker long to fetch.

use std::time::Duration;

use crate::{
    base::limits::Limits,
    testing::Scenario,
    workflow::{leader_state::StartedTask, reply::Reply, request::Request},
};

/// A run whose second workflow task has just started, with a timeout of ten seconds.
fn started() -> Scenario {
    let mut scenario = Scenario::new(Limits::default());
    scenario.steps("start w; take w; finish w; signal w; take w");
    scenario
}

/// Fetches a page after eight seconds. Returns whether the task is still started.
fn fetch(scenario: &mut Scenario, event_id: i64, is_of_task: bool) -> bool {
    scenario.steps("wait 8s");
    let read = Request::ReadForReplay { run_id: String::new(), event_id, is_of_task };
    let Ok(Reply::State(state)) = scenario.request("w", read) else { panic!("no run") };
    state.started.is_some()
}

#[test]
fn a_task_does_not_time_out_while_its_worker_fetches_pages() {
    let mut scenario = started();
    assert_eq!([2, 3, 4, 5].map(|page| fetch(&mut scenario, page, true)), [true; 4]);

    scenario.steps("wait 9s; finish w complete");
    assert!(!scenario.end().contains("TimedOut"));
}

#[test]
fn a_worker_has_time_to_replay_a_long_history_after_its_last_page() {
    let allowed_seconds = |started_event_id, history_bytes| {
        let timeout = Duration::from_secs(10);
        let mut task =
            StartedTask { started_event_id, history_bytes, timeout, ..StartedTask::default() };
        task.note_fetch(started_event_id, true, task.time);
        task.deadline.since(task.time).as_secs()
    };

    assert_eq!(allowed_seconds(4_999, 1 << 20), 10);
    assert_eq!(allowed_seconds(200_000, 24 << 20), 410);
    assert_eq!(allowed_seconds(1_000, 200 << 20), 70);
}

#[test]
fn neither_a_repeated_page_nor_another_reader_keeps_a_task_alive() {
    let mut scenario = started();
    assert_eq!([2, 2, 2].map(|page| fetch(&mut scenario, page, true)), [true, true, false]);

    let mut scenario = started();
    assert_eq!([2, 3].map(|page| fetch(&mut scenario, page, false)), [true, false]);
}

#[test]
fn tiny_pages_keep_a_sticky_task_alive_only_briefly() {
    let mut scenario = Scenario::new(Limits::default());
    scenario.steps("start w; take w; finish w sticky=mine; signal w; take w");
    assert_eq!([2, 3, 4].map(|page| fetch(&mut scenario, page, false)), [true, true, false]);
}
