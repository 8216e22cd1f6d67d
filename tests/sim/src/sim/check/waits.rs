//! Invariant: after every commit, `everlog why` has a reason for each open run that agrees with its
//! pending work.

use everlog_engine::{
    derived::{Version, problem},
    wait::{self, Lookup},
    workflow::{pending, reply::StateReply},
};
use everlog_proto::inspect::v1::Cause;
use everlog_state::workflow::record::Change;

use crate::sim::Sim;

const INVARIANT: &str = "every open workflow has a reason to wait";

pub(super) fn online(sim: &mut Sim, changes: &[Change]) {
    for execution in changes.iter().filter_map(|change| change.prepared.clone()) {
        // The view of a leader that knows of no started task.
        let state = StateReply { execution, started: None, speculative: None, is_current: true };
        if let Some(fault) = fault(&state) {
            sim.fail(
                INVARIANT,
                Some(state.execution.workflow_id()),
                format!("{fault}: {:?}", wait::of_run(&state)),
            );
        }
    }
}

fn fault(state: &StateReply) -> Option<&'static str> {
    let (run, waits) = (&state.execution, wait::of_run(state));
    let has = |cause: i32| waits.iter().any(|it| it.wait.cause == cause);
    let is_named = |task| {
        waits.iter().any(|it| matches!(&it.lookup, Some(Lookup::Queue(offer)) if *offer == task))
    };
    let is_idle = run.tasks.pending.is_none()
        && run.tasks.buffered.is_empty()
        && run.updates.admitted.is_empty()
        && run.activities.len()
            + run.timers.len()
            + run.children.len()
            + run.nexus.operations.len()
            == 0;
    if waits.is_empty() == run.is_running() {
        Some("exactly the open runs must have a reason")
    } else if has(Cause::Signal.into()) && !is_idle {
        Some("the run has pending work, but is said to need a signal")
    } else if !pending::stored_tasks(run).all(is_named) {
        Some("a queued task is not among the reasons")
    } else if run.is_running()
        && !problem::of(run, Version::FIRST).keys().all(|group| has(group.cause))
    {
        Some("a problem is not among the reasons")
    } else {
        None
    }
}
