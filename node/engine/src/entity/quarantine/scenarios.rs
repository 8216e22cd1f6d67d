//! Tests of entries that fail to apply, and of the operator's commands.

use everlog_state::{
    entity::entry::derive_history,
    workflow::record::{Change, Event, Record},
};
use everlog_types::{
    id::SlotId,
    key::{RunKey, WorkflowKey},
};

use super::*;
use crate::{
    base::limits::Limits,
    shard::StateReader,
    testing::{MemoryTables, Scenario},
    workflow::request::Request,
};

const NAMESPACE: &str = "ns";
const POSITION: LogPosition =
    LogPosition { slot: SlotId::FIRST, index: 7, term: 3, has_event_log: false };

fn workflow(id: &str) -> Entity {
    Entity::Workflow(WorkflowKey::new(&NAMESPACE.into(), id))
}

/// The starts of two workflows in one entry.
fn two_starts() -> Entry {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["hold", "start intact", "start broken"] {
        scenario.step(line);
    }
    Entry {
        at: Time(5),
        audit_events: Vec::new(),
        parts: scenario.held().flat_map(|entry| entry.parts.clone()).collect(),
    }
}

fn last_change(entry: &mut Entry) -> &mut Change {
    let Some(Part::Workflow(changes)) = entry.parts.last_mut() else { panic!("two starts") };
    changes.last_mut().expect("a part has changes")
}

fn run_of(entry: &Entry, id: &str) -> RunKey {
    let change = entry.of_runs().find(|change| &*change.run.workflow.workflow_id == id);
    change.expect("it is started").run.clone()
}

/// Applies an entry with one corrupt part as a follower does, and checks that only that part's
/// entity is quarantined.
fn apply_broken(entry: &Entry, bytes: &[u8], reason: &str) {
    let mut replica = MemoryTables::default();
    let outcome = apply(&mut replica, POSITION, bytes, None, |_| false);
    let [quarantine] = &outcome.quarantined[..] else { panic!("{:?}", outcome.quarantined) };
    assert_eq!(
        (&quarantine.entity, quarantine.index, quarantine.term, quarantine.at),
        (&workflow("broken"), 7, 3, Time(5))
    );
    assert!(quarantine.reason.contains(reason), "{}", quarantine.reason);
    assert!(
        StateReader::execution(&replica, &run_of(entry, "intact")).is_some(),
        "the other one lives"
    );
    assert!(
        StateReader::current(&replica, &WorkflowKey::new(&NAMESPACE.into(), "broken")).is_none(),
        "nothing of it is written"
    );
    assert_eq!(replica.rows()[&row_key(&quarantine.entity)], quarantine.encode());

    let again = apply(&mut replica, POSITION, bytes, None, |entity| *entity == workflow("broken"));
    assert_eq!(again.quarantined.len(), 1, "only the intact one now has a version mismatch");
    assert_eq!(again.quarantined[0].entity, workflow("intact"));
}

#[test]
fn a_version_mismatch_quarantines_its_workflow() {
    let mut entry = two_starts();
    let broken = last_change(&mut entry);
    broken.version = 4;
    apply_broken(&entry, &entry.encode(), "expects version 4");

    let bytes = entry.encode();
    let (mut leader, mut replica) = (MemoryTables::default(), MemoryTables::default());
    apply(&mut leader, POSITION, &bytes, Some(&entry), |_| false);
    apply(&mut replica, POSITION, &bytes, None, |_| false);
    assert_eq!(leader.rows(), replica.rows(), "leader and follower write the same rows");
}

#[test]
fn an_undecodable_change_quarantines_its_workflow() {
    let entry = two_starts();
    let mut bytes = entry.encode();
    let at = {
        let (_, frames) = Entry::frames(&bytes).expect("readable");
        let body =
            frames.iter().find(|frame| frame.entity == workflow("broken")).expect("two").body;
        body.as_ptr() as usize - bytes.as_ptr() as usize
    };
    bytes[at..at + 4].fill(0xff);
    apply_broken(&entry, &bytes, "cannot be decoded");
}

#[test]
fn a_panic_while_applying_quarantines_its_workflow() {
    let mut entry = two_starts();
    let records = &mut last_change(&mut entry).records;
    let last = records.iter_mut().rev().find_map(|record| match record {
        Record::Event(event) => Some(event),
        _ => None,
    });
    let last = last.expect("a start is an event");
    // No event can follow it.
    last.event.event_id = i64::MAX;
    *last = Event::new(*last.event.clone());
    apply_broken(&entry, &entry.encode(), "panicked");
}

#[test]
fn an_unreadable_entry_is_quarantined() {
    let mut bytes = two_starts().encode();
    bytes.truncate(bytes.len() - 1);
    let mut tables = MemoryTables::default();
    let outcome = apply(&mut tables, POSITION, &bytes, None, |_| false);
    let entity = Entity::Entry { slot: SlotId::FIRST, index: 7 };
    assert_eq!(outcome.quarantined[0].entity, entity);
    assert_eq!(tables.rows().keys().collect::<Vec<_>>(), [&row_key(&entity)]);
}

fn command(scenario: &mut Scenario, command: QuarantineCommand) -> Outcome {
    let outcome = apply_command(&mut scenario.tables, POSITION, &command);
    // The driver restarts leadership after a command.
    scenario.step("new-leader");
    outcome
}

fn quarantine_manually(id: &str) -> QuarantineCommand {
    QuarantineCommand::Quarantine { entity: workflow(id), reason: "it hangs".into(), at: Time(1) }
}

#[test]
fn a_quarantined_workflow_is_not_woken_and_resumes_when_released() {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["start order", "take order", "finish order timer=nap,1h"] {
        scenario.step(line);
    }
    let outcome = command(&mut scenario, quarantine_manually("order"));
    assert_eq!(outcome.quarantined.len(), 1);
    assert!(
        command(&mut scenario, quarantine_manually("order")).quarantined.is_empty(),
        "the first reason stays"
    );
    scenario.step("wait 2h");
    assert_eq!(scenario.actors(), 0, "no timer wakes it");
    assert_eq!(
        command(&mut scenario, QuarantineCommand::Release(workflow("order"))).cleared,
        [workflow("order")]
    );
    scenario.step("wait 1s");
    let output = scenario.end();
    assert!(output.contains("TimerFired"), "{output}");
}

#[test]
fn removal_deletes_all_rows() {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["start order", "take order", "finish order activity=pay", "signal order hello"] {
        scenario.step(line);
    }
    assert!(
        command(&mut scenario, QuarantineCommand::Remove(workflow("order"))).cleared.is_empty(),
        "it is in service"
    );
    command(&mut scenario, quarantine_manually("order"));
    command(&mut scenario, QuarantineCommand::Remove(workflow("order")));
    let left: Vec<_> = scenario.tables.rows().keys().collect();
    assert!(left.is_empty(), "{left:?}");
}

/// The command that deletes the workflow `pay`, decided on states that `edit` has changed.
fn delete_pay(scenario: &Scenario, edit: fn(&mut Execution)) -> Result<QuarantineCommand, String> {
    let mut runs = scenario.tables.executions();
    runs.retain(|run| run.workflow_id() == "pay");
    runs.iter_mut().for_each(edit);

    let runs = Vec::from_iter(runs.into_iter().map(Arc::new));
    let entry = deletion(&runs, scenario.now(), &Limits::default())?;
    Ok(QuarantineCommand::Delete { entity: workflow("pay"), entry })
}

#[test]
fn a_deleted_workflow_is_terminated_for_its_parent_and_its_caller() {
    for (steps, expected) in [
        ("child=pay", "ChildWorkflowExecutionTerminated"),
        ("operation=ship,s2c:100s; handle order pay; answer order started=t", "OperationFailed"),
    ] {
        let mut scenario = Scenario::new(Limits::default());
        scenario.steps(&format!("start order; take order; finish order {steps}; wait 1s"));
        command(&mut scenario, quarantine_manually("pay"));

        let delete = delete_pay(&scenario, |_| {}).unwrap();
        assert!(!derive_history(&delete.encode()).is_empty(), "a repair finds the close event");
        assert!(command(&mut scenario, delete).quarantined.is_empty());
        scenario.step("wait 5s");

        assert_eq!(scenario.tables.executions().len(), 1, "only the receiver is left");
        let output = scenario.end();
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn a_workflow_whose_deletion_fails_can_still_be_removed() {
    let mut scenario = Scenario::new(Limits::default());
    scenario.steps("start pay; take pay; finish pay activity=charge timer=nap,1h");
    command(&mut scenario, quarantine_manually("pay"));
    assert!(delete_pay(&scenario, |run| run.is_deletion_requested = true).is_err());

    let delete = delete_pay(&scenario, |run| run.version += 1).unwrap();
    assert_eq!(command(&mut scenario, delete).quarantined.len(), 1);
    command(&mut scenario, QuarantineCommand::Remove(workflow("pay")));
    let left: Vec<_> = scenario.tables.rows().keys().collect();
    assert!(left.iter().all(|key| key[2] == rows::Kind::WakeWatermark as u8), "{left:?}");
}

#[test]
fn an_entity_is_found_by_kind_and_id() {
    for kind in ["workflow", "schedule", "deployment", "activity", "operation"] {
        let entity = Entity::of_name(kind, &NAMESPACE.into(), "id").expect("a kind");
        assert_eq!(entity.named(), (kind, &NAMESPACE.into(), "id".to_owned()));
    }
    assert_eq!(
        ["limit", "entry"].map(|kind| Entity::of_name(kind, &NAMESPACE.into(), "id")),
        [None, None]
    );
}

#[test]
fn a_replica_can_return_an_activity_whose_start_it_has_applied() {
    let mut scenario = Scenario::new(Limits::default());
    for line in
        ["start order", "take order", "finish order activity=a", "take-activity order a", "wait 1s"]
    {
        scenario.step(line);
    }
    let mut replica = MemoryTables::default();
    let applied =
        scenario.log.iter().map(|bytes| apply(&mut replica, POSITION, bytes, None, |_| false));
    let mut started: Vec<TaskToken> = applied.flat_map(|outcome| outcome.started).collect();
    assert_eq!(started.len(), 1);
    let is_started = |scenario: &Scenario| {
        scenario.tables.executions()[0].activities.values().any(|it| it.started.is_some())
    };
    assert!(is_started(&scenario));
    scenario.request("order", Request::ReturnTask(started.remove(0))).expect("it is accepted");
    scenario.step("wait 1s");
    assert!(!is_started(&scenario));
}
