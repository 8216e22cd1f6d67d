//! Derived rows that other rules have written.

use std::collections::BTreeSet;

use everlog_state::{
    base::rows::{self, Kind, Rows},
    workflow::execution::Execution,
};
use everlog_types::id::{BlockId, SlotId};

use super::{
    Progress, Source, Version,
    footprint::{self, Footprint},
    rebuild::RebuildStep,
    source, verify,
};
use crate::{
    base::limits::Limits,
    testing::{MemoryTables, Scenario},
    visibility::{Filter, Row, Search},
};

const NEXT: Version = Version(Version::LATEST.0 + 1);

/// Replaces a visibility row that has no state, for the tests of queries.
pub(crate) fn replace_row(
    tables: &mut MemoryTables,
    slot: SlotId,
    old: Option<&Row>,
    new: Option<&Row>,
) {
    let [old, new] = [old, new]
        .map(|row| row.map(|row| source::visibility(slot.block(), row)).unwrap_or_default());
    let mut section = footprint::Section::default();
    section.replace(&mut MemoryTables::default(), old).unwrap();
    section.replace(tables, new).unwrap();
}

/// A schedule, and enough runs in one block for several steps of a rebuild. The last is paused.
fn paused_runs() -> Scenario {
    let mut scenario = Scenario::new(Limits::default());
    scenario.step("schedule job every=60s");
    for number in 0..40 {
        scenario.step(&format!("start order request=r{number}"));
        scenario.step("terminate order");
    }
    scenario.step("start order");
    scenario.step("pause-workflow order reason=holiday");
    scenario
}

/// Replaces the derived rows of each run with ones that today's rules would not find.
fn derive_by_other_rules(tables: &mut MemoryTables) {
    for mut run in tables.executions() {
        run.start_time.0 += 1;
        run.history_bytes += 100_000;
        if let Some(pause) = &mut run.pauses.workflow {
            pause.reason = "another group".into();
        }

        let key = footprint::key(&run.state_key());
        let mut footprint = Footprint::decode(&tables.get(&key).unwrap()).unwrap();
        footprint.listing.replace(tables, run.listing(Version::FIRST)).unwrap();
        footprint.usage.replace(tables, run.usage(Version::FIRST)).unwrap();
        tables.put(key, footprint.encode());
    }
}

/// Applies each step twice, as after a retry, and checks the rows in between.
fn rebuild(tables: &mut MemoryTables) {
    for block in BlockId::all() {
        while let Some(step) = RebuildStep::next(tables, block, NEXT).unwrap() {
            step.apply(tables).unwrap();
            RebuildStep::decode(&step.encode()).unwrap().apply(tables).unwrap();
            verify(tables.rows()).unwrap();
        }
    }
}

fn first_run(scenario: &Scenario) -> Execution {
    scenario.tables.executions().remove(0)
}

#[test]
fn a_rebuild_replaces_the_rows_of_other_rules_while_runs_change() {
    let mut expected = paused_runs();
    let mut changed = paused_runs();
    derive_by_other_rules(&mut changed.tables);
    assert!(changed.tables.rows() != expected.tables.rows());

    for scenario in [&mut expected, &mut changed] {
        let block = first_run(scenario).slot().block();
        let first_step = RebuildStep::next(&scenario.tables, block, NEXT).unwrap().unwrap();
        first_step.apply(&mut scenario.tables).unwrap();
        scenario.step("unpause-workflow order");
        assert_eq!(verify(scenario.tables.rows()), Ok(BTreeSet::from([Version::FIRST, NEXT])));
        rebuild(&mut scenario.tables);
    }

    assert_eq!(verify(changed.tables.rows()), Ok(BTreeSet::from([NEXT])));
    assert!(changed.tables.rows() == expected.tables.rows());
}

#[test]
fn an_unreadable_state_stops_no_rebuild_and_leaves_no_rows_when_it_is_removed() {
    let mut scenario = paused_runs();
    let key = first_run(&scenario).state_key();
    let tables = &mut scenario.tables;
    tables.put(key.clone(), b"damaged".to_vec());
    rebuild(tables);
    assert_eq!(verify(tables.rows()), Ok(BTreeSet::from([Version::FIRST, NEXT])));

    footprint::remove_all(tables, &key);
    tables.delete(key);
    assert_eq!(verify(tables.rows()), Ok(BTreeSet::from([NEXT])));
}

#[test]
fn runs_from_before_the_index_are_found_before_during_and_after_their_rebuild() {
    let mut scenario = paused_runs();
    let expected = scenario.tables.rows().clone();
    let tables = &mut scenario.tables;
    for run in tables.executions() {
        let mut listing = run.listing(Version::FIRST);
        listing.rows.retain(|key, _| key[size_of::<u16>()] != Kind::Index as u8);
        listing.counts[0].0[size_of::<u16>()] = Kind::UnindexedTally as u8;

        let key = footprint::key(&run.state_key());
        let mut footprint = Footprint::decode(&tables.get(&key).unwrap()).unwrap();
        footprint.listing.replace(tables, listing).unwrap();
        tables.put(key, footprint.encode());
    }

    let run = tables.executions().remove(0);
    let block = run.slot().block();
    let namespace_id = &run.key().workflow.namespace_id;
    loop {
        for query in
            ["WorkflowId = 'order' AND HistoryLength > 0", "ExecutionStatus = 'Terminated'"]
        {
            let filter = &Filter::parse(query, &Default::default()).unwrap();
            let search = Search {
                namespace_id,
                filter,
                blocks: &[block],
                after: &[],
                reads_max: 100,
                bytes_max: usize::MAX,
            };
            assert_eq!(search.list(tables, 100).unwrap().rows.len(), 40);
            assert_eq!(search.count(tables).unwrap().0.total, 40);
        }
        let Some(step) = RebuildStep::next(tables, block, Version::FIRST).unwrap() else { break };
        step.apply(tables).unwrap();
    }

    tables.delete(Progress::key(block).to_vec());
    assert!(*tables.rows() == expected);
    assert_eq!(RebuildStep::next(tables, block, Version::FIRST).unwrap(), None);
}

#[test]
fn the_check_finds_orphans_missing_rows_and_wrong_counters() {
    let scenario = paused_runs();
    for (kind, problem) in
        [(Kind::Footprint, "orphan"), (Kind::Problem, "missing"), (Kind::Usage, "wrong")]
    {
        let mut all = scenario.tables.rows().clone();
        all.retain(|key, _| key[rows::slot_start(SlotId::FIRST).len()] != kind as u8);
        assert!(verify(&all).unwrap_err().contains(problem), "{kind:?}");
    }

    let mut all = scenario.tables.rows().clone();
    let (_, counter) = all.iter_mut().find(|(key, _)| key[2] == Kind::Usage as u8).unwrap();
    counter[0] ^= 1;
    assert!(verify(&all).unwrap_err().ends_with("is wrong"));
}
