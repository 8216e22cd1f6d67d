//! Closed runs that wait for the archive, and the longer retention of failed ones.

use std::{sync::Arc, time::Duration};

use everlog_types::id::BlockId;

use crate::{
    base::limits::Limits, cluster::Datasets, derived::unarchived::Unarchived, testing::Scenario,
    visibility::bounds::Counted, workflow::request::Request,
};

const BOTH: Datasets = Datasets { history: true, visibility: true };

fn scenario(archived_datasets: Datasets) -> Scenario {
    Scenario::new(Limits {
        retention: Duration::from_secs(60),
        archived_datasets,
        ..Limits::default()
    })
}

/// The waiting runs, read in pages of two.
fn waiting(scenario: &Scenario) -> Vec<(String, String)> {
    let stored = Counted { tables: &scenario.tables, reads: 0.into() };
    let blocks: Vec<_> = BlockId::all().collect();
    let mut runs = Vec::new();
    let mut next = Some(Vec::new());
    while let Some(after) = next {
        let page = Unarchived::read(&stored, &blocks, &scenario.key("").namespace_id, &after, 2);
        runs.extend(page.rows.into_iter().map(|row| (row.workflow_id, row.run_id)));
        next = page.next;
    }
    runs
}

fn end_archival(scenario: &mut Scenario, datasets: Datasets) {
    for (id, run_id) in waiting(scenario) {
        scenario.request(&id, Request::EndArchival { run_id, datasets }).unwrap();
    }
}

fn stored(scenario: &Scenario) -> Vec<String> {
    let mut ids: Vec<_> =
        scenario.tables.executions().iter().map(|it| it.workflow_id().to_owned()).collect();
    ids.sort();
    ids
}

#[test]
fn every_kind_of_close_waits_for_the_archive() {
    let mut scenario = scenario(BOTH);
    scenario.steps("start done; take done; finish done complete; wait 1s");
    scenario.steps("start ended; terminate ended; wait 1s");
    scenario.steps("start again; take again; finish again again; wait 1s");
    scenario.steps("start reset; take reset; finish reset timer=t,1h; reset reset 4; wait 1s");
    scenario.steps("start paused; pause-workflow paused; terminate paused");

    // An outage of the store costs no entry.
    scenario.steps("new-leader; wait 30s");
    let entries = scenario.entries;
    scenario.steps("wait 600s");
    assert_eq!(scenario.entries, entries);
    let ids: Vec<_> = waiting(&scenario).into_iter().map(|(id, _)| id).collect();
    assert_eq!(ids, ["done", "ended", "again", "reset", "paused"]);

    end_archival(&mut scenario, BOTH);
    scenario.steps("wait 1s");
    assert_eq!(waiting(&scenario), []);
    assert_eq!(stored(&scenario), ["again", "reset"]);
}

#[test]
fn an_archived_run_is_kept_for_its_retention_period() {
    let mut scenario = scenario(BOTH);
    scenario.steps("start w; terminate w");
    end_archival(&mut scenario, BOTH);

    scenario.steps("new-leader; wait 59s");
    assert_eq!((stored(&scenario).len(), waiting(&scenario).len()), (1, 0));
    scenario.steps("wait 2s");
    assert_eq!(stored(&scenario).len(), 0);
}

#[test]
fn a_run_that_closed_before_archival_was_enabled_datasets_when_it_expires() {
    let mut scenario = scenario(Datasets::NONE);
    scenario.steps("start w; terminate w");
    Arc::make_mut(&mut scenario.tables.limits).archived_datasets = BOTH;
    scenario.steps("wait 61s");
    assert_eq!(waiting(&scenario).len(), 1);

    Arc::make_mut(&mut scenario.tables.limits).archived_datasets = Datasets::NONE;
    end_archival(&mut scenario, Datasets::NONE);
    scenario.steps("wait 1s");
    assert_eq!(stored(&scenario).len(), 0);
}

#[test]
fn a_run_is_archived_again_for_a_dataset_that_was_enabled_later() {
    let visibility = Datasets { visibility: true, ..Datasets::NONE };
    let mut scenario = scenario(visibility);
    scenario.steps("start w; terminate w");
    end_archival(&mut scenario, visibility);

    Arc::make_mut(&mut scenario.tables.limits).archived_datasets = BOTH;
    scenario.steps("wait 61s");
    assert_eq!(waiting(&scenario).len(), 1);
    end_archival(&mut scenario, BOTH);
    scenario.steps("wait 1s");
    assert_eq!(stored(&scenario).len(), 0);
}

#[test]
fn a_deletion_does_not_wait_for_a_uri_but_a_shorter_period_does() {
    let mut scenario = scenario(BOTH);
    scenario.steps("start kept; terminate kept; start gone; terminate gone; delete gone");
    scenario.steps("start open; delete open");
    scenario.request("kept", Request::Expire { run_id: String::new() }).unwrap();
    scenario.steps("wait 10s");
    assert_eq!((stored(&scenario), waiting(&scenario).len()), (vec!["kept".to_owned()], 1));

    end_archival(&mut scenario, BOTH);
    scenario.steps("wait 1s");
    assert_eq!(stored(&scenario).len(), 0);
}

#[test]
fn a_deleted_run_stays_until_the_archive_no_longer_has_it() {
    let mut scenario = scenario(BOTH);
    Arc::make_mut(&mut scenario.tables.limits).has_archive = true;
    scenario.steps("start early; terminate early; wait 1s; start purged; delete purged");
    scenario.steps("start gone; terminate gone; delete gone; delete gone; new-leader; wait 10s");

    // The archiver may have been writing the run when it was deleted.
    let run_id = String::new();
    scenario.request("gone", Request::EndArchival { run_id, datasets: BOTH }).unwrap();
    scenario.steps("wait 600s");
    let tables = Counted { tables: &scenario.tables, reads: 0.into() };
    let blocks: Vec<_> = BlockId::all().collect();
    let first = Unarchived::read(&tables, &blocks, &scenario.key("").namespace_id, &[], 2);
    assert_eq!((first.deleted.len(), first.rows.len()), (2, 0));

    scenario.request("gone", Request::EndArchivedDeletion { run_id: String::new() }).unwrap();
    assert_eq!(stored(&scenario), ["early", "purged"]);

    Arc::make_mut(&mut scenario.tables.limits).has_archive = false;
    scenario.steps("delete purged");
    assert_eq!(stored(&scenario), ["early"]);
}

#[test]
fn a_deleted_run_cannot_be_reset() {
    let mut scenario = scenario(BOTH);
    Arc::make_mut(&mut scenario.tables.limits).has_archive = true;
    scenario.steps("start w; take w; finish w timer=t,1h; delete w; reset w 4");
    assert_eq!(stored(&scenario), ["w"], "there is no second run");
}

#[test]
fn a_reset_does_not_copy_the_signals_of_a_deleted_run() {
    for (deletion, signals) in [("wait 1s", 1), ("delete w", 0)] {
        let mut scenario = scenario(BOTH);
        Arc::make_mut(&mut scenario.tables.limits).has_archive = true;
        scenario.steps("start w; take w; wait 2s; finish w again; signal w secret");
        scenario.steps(&format!("{deletion}; reset w 4 run=1"));

        let runs = scenario.tables.executions();
        let new_run = runs.iter().find(|run| run.is_running()).unwrap();
        assert_eq!(new_run.requests.signal_count, signals, "after {deletion}");
    }
}

#[test]
fn an_archived_run_does_not_expire_while_the_store_is_missing() {
    let mut scenario = scenario(BOTH);
    scenario.steps("start w; terminate w");
    end_archival(&mut scenario, BOTH);

    Arc::make_mut(&mut scenario.tables.limits).is_archive_missing = true;
    scenario.steps("wait 600s");
    assert_eq!(waiting(&scenario).len(), 1);

    Arc::make_mut(&mut scenario.tables.limits).is_archive_missing = false;
    end_archival(&mut scenario, BOTH);
    scenario.steps("wait 1s");
    assert_eq!(stored(&scenario).len(), 0);
}

#[test]
fn runs_that_failed_can_be_kept_for_longer() {
    let mut scenario = scenario(Datasets::NONE);
    Arc::make_mut(&mut scenario.tables.limits).failed_retention = Duration::from_secs(600);
    scenario.steps("start done; take done; finish done complete");
    scenario.steps("start failed; take failed; finish failed fail=declined");

    scenario.steps("wait 599s");
    assert_eq!(stored(&scenario), ["failed"]);
    scenario.steps("wait 2s");
    assert_eq!(stored(&scenario).len(), 0);
}
