//! Invariant (I8, I17): the index rows are exactly those derived from the state. A pending timer
//! has a wake-up row, a waiting task has its row, visibility rows are current, and no other row
//! exists.

use std::collections::BTreeMap;

use everlog_engine::{
    derived::{self, Source},
    shard::StateReader,
    standalone,
    testing::MemoryTables,
    workflow::pending,
};
use everlog_state::{
    base::{
        overflow,
        rows::{self, Kind, StoredState},
    },
    deployment, schedule,
    task::rows::Position,
    workflow::execution::Execution,
};

use super::{Checked, Evidence};
use crate::sim::{Violation, standalone::SimActivity};

const INVARIANT: &str = "the index rows are exactly those derived from the state (I8, I17)";

pub(super) fn check(evidence: &Evidence<'_>) -> Checked {
    for (shard, log) in evidence.sim.logs.iter().enumerate() {
        let mut expected: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
        let mut tasks = Vec::new();
        // Derives each row from the final state alone, while the shard has updated it with every
        // change.
        let mut fresh = MemoryTables::default();
        for run in evidence.runs.iter().filter(|run| run.shard == shard) {
            let (key, execution) = (run.execution.key(), &run.execution);
            expected.extend(state_rows::<Execution>(rows::execution_key(key), execution));
            if let Some(wake) = pending::wake_at(execution) {
                // The value holds the time of the write, which the state does not have.
                expected.insert(rows::wake_key(wake, key), None);
            }
            if pending::has_work(execution) {
                expected.insert(pending_key(key), Some(Vec::new()));
            }
            tasks.extend(pending::stored_tasks(execution));
            derive::<Execution>(&mut fresh, execution);
        }
        for wanted in &evidence.sim.schedules {
            if let Some(state) = StateReader::schedule(&log.reference, &wanted.key) {
                derive(&mut fresh, &*state);
                expected.extend(state_rows(schedule::rows::state_key(&wanted.key), &*state));
                expected
                    .extend(schedule::rows::wake_row(&state).map(|key| (key, Some(Vec::new()))));
            }
        }
        let deployment = &evidence.sim.deployment.key;
        if let Some(state) = StateReader::deployment(&log.reference, deployment) {
            expected.extend(deployment::rows::all(&state).map(|(key, row)| (key, Some(row))));
        }
        for wanted in &evidence.sim.activities {
            if let Some(state) =
                evidence.sim.activity_state(wanted).filter(|_| is_here(evidence, wanted, shard))
            {
                tasks.extend(standalone::activity::stored_task(&state));
                let pending = everlog_state::standalone::rows::pending_row(&state);
                expected.extend(pending.map(|(key, row)| (key, Some(row))));
                derive(&mut fresh, &*state);
                let run_id = state.run_id().as_bytes().to_vec();
                expected.insert(
                    everlog_state::standalone::rows::current_key(&wanted.key),
                    Some(run_id),
                );
                expected.extend(state_rows(
                    everlog_state::standalone::rows::state_key(&state.run),
                    &*state,
                ));
                expected.extend(
                    everlog_state::standalone::rows::wake_row(&state)
                        .map(|(key, row)| (key, Some(row))),
                );
            }
        }
        for wanted in &evidence.sim.operations {
            if evidence.sim.shard_of_slot(wanted.key.slot()) != shard {
                continue;
            }
            if let Some(state) = evidence.sim.operation_state(wanted) {
                derive(&mut fresh, &*state);
                let run_id = state.run_id().as_bytes().to_vec();
                expected.insert(
                    everlog_state::standalone::rows::current_key(&wanted.key),
                    Some(run_id),
                );
                expected.extend(state_rows(
                    everlog_state::standalone::rows::state_key(&state.run),
                    &*state,
                ));
                expected.extend(
                    everlog_state::standalone::rows::wake_row(&state)
                        .map(|(key, row)| (key, Some(row))),
                );
            }
        }
        expected.extend(fresh.rows().iter().map(|(key, row)| (key.clone(), Some(row.clone()))));
        let mut counts = BTreeMap::<_, u64>::new();
        for task in tasks {
            expected.insert(Position::of(&task).key(), Some(task.encode()));
            *counts.entry(Position::of(&task).backlog.count_key()).or_default() += 1;
        }
        expected.extend(
            counts.into_iter().map(|(key, count)| (key, Some(count.to_be_bytes().to_vec()))),
        );
        for (key, value) in log.reference.rows() {
            // A slot whose release was lost stays held until there is contention for it.
            if is_history_or_current(key) || key[2] == Kind::Semaphore as u8 {
                continue;
            }
            if key[2] == Kind::WakeWatermark as u8 {
                continue;
            }
            if key[2] == Kind::Wake as u8 && !is_below_watermark(&log.reference, key, value) {
                return wrong(key, "was written after the watermark of its block");
            }
            match expected.remove(key) {
                Some(Some(expected)) if expected != *value => {
                    return wrong(key, "has another value");
                }
                Some(_) => {}
                None => return wrong(key, "belongs to nothing"),
            }
        }
        if let Some((key, _)) = expected.first_key_value() {
            return wrong(key, "is missing");
        }
    }
    Ok(())
}

fn is_below_watermark(tables: &MemoryTables, key: &[u8], value: &[u8]) -> bool {
    let Some((_, run)) = rows::parse_wake(key) else { return false };
    let watermark = rows::kind_start(run.workflow.slot().block(), Kind::WakeWatermark);
    let watermark = tables.rows().get(&watermark).map(|it| rows::wake_written(it));
    watermark >= Some(rows::wake_written(value))
}

fn derive<S: Source>(tables: &mut MemoryTables, state: &S) {
    derived::update(tables, None, state).expect("its own rows decode");
}

/// The rows of a state that is written for the first time.
fn state_rows<S: StoredState>(key: Vec<u8>, state: &S) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let mut tables = MemoryTables::default();
    overflow::replace::<S>(&mut tables, key, None, Some(&state.clone().into()));
    tables.rows().iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect()
}

fn is_here(evidence: &Evidence<'_>, wanted: &SimActivity, shard: usize) -> bool {
    evidence.sim.shard_of_slot(wanted.key.slot()) == shard
}

fn pending_key(run: &everlog_types::key::RunKey) -> Vec<u8> {
    let mut key = rows::execution_key(run);
    key[2] = Kind::PendingWork as u8;
    key
}

fn is_history_or_current(key: &[u8]) -> bool {
    matches!(key.get(2), Some(kind) if *kind == Kind::History as u8 || *kind == Kind::Current as u8)
}

fn wrong(key: &[u8], what: &str) -> Checked {
    let kind = key.get(2).map(|kind| *kind as char);
    let text = format!("row of kind {kind:?} {what}: {}", String::from_utf8_lossy(key));
    let run = rows::parse_run_row(key).or_else(|| rows::parse_wake(key).map(|(_, run)| run));
    let workflow = run.map(|run| run.workflow.workflow_id.to_string());
    Err(Violation { invariant: INVARIANT, workflow, text })
}
