//! Entries that do not apply as they should, and what an operator makes of it.

use super::*;
use crate::{
    base::{
        key::{RunKey, WorkflowKey},
        limits::Limits,
    },
    shard::World,
    testing::{MemoryTables, Scenario},
    workflow::{
        record::{Change, Event, Record},
        request::Request,
    },
};

const NAMESPACE: &str = "ns";
const PLACE: Place = Place { slot: 0, index: 7, term: 3, has_event_log: false };

fn workflow(id: &str) -> Entity {
    Entity::Workflow(WorkflowKey::new(NAMESPACE, id))
}

/// The starts of two workflows in one entry.
fn two_starts() -> Entry {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["hold", "start sound", "start broken"] {
        scenario.tell(line);
    }
    Entry {
        at: Time(5),
        acts: Vec::new(),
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

/// Applies an entry in which one part is broken, as replicas do, and as a leader that has prepared it.
fn apply_broken(entry: &Entry, bytes: &[u8], reason: &str) {
    let mut replica = MemoryTables::default();
    let outcome = apply(&mut replica, PLACE, bytes, None, |_| false);
    let [apart] = &outcome.quarantined[..] else { panic!("{:?}", outcome.quarantined) };
    assert_eq!((&apart.entity, apart.index, apart.term, apart.at), (&workflow("broken"), 7, 3, Time(5)));
    assert!(apart.reason.contains(reason), "{}", apart.reason);
    assert!(World::execution(&replica, &run_of(entry, "sound")).is_some(), "the other one lives");
    assert!(
        World::current(&replica, &WorkflowKey::new(NAMESPACE, "broken")).is_none(),
        "nothing of it is written"
    );
    assert_eq!(replica.rows()[&row_key(&apart.entity)], apart.encode());

    let again = apply(&mut replica, PLACE, bytes, None, |entity| *entity == workflow("broken"));
    assert_eq!(again.quarantined.len(), 1, "only the sound one no longer follows its version");
    assert_eq!(again.quarantined[0].entity, workflow("sound"));
}

#[test]
fn a_change_that_follows_another_version_costs_its_workflow() {
    let mut entry = two_starts();
    let broken = last_change(&mut entry);
    broken.version = 4;
    apply_broken(&entry, &entry.encode(), "follows version 4");

    let bytes = entry.encode();
    let (mut leader, mut replica) = (MemoryTables::default(), MemoryTables::default());
    apply(&mut leader, PLACE, &bytes, Some(&entry), |_| false);
    apply(&mut replica, PLACE, &bytes, None, |_| false);
    assert_eq!(leader.rows(), replica.rows(), "whoever has prepared an entry writes the same");
}

#[test]
fn a_change_that_cannot_be_decoded_costs_its_workflow() {
    let entry = two_starts();
    let mut bytes = entry.encode();
    let at = {
        let (_, frames) = Entry::frames(&bytes).expect("readable");
        let body = frames.iter().find(|frame| frame.entity == workflow("broken")).expect("two").body;
        body.as_ptr() as usize - bytes.as_ptr() as usize
    };
    bytes[at..at + 4].fill(0xff);
    apply_broken(&entry, &bytes, "cannot be decoded");
}

#[test]
fn a_fold_that_panics_costs_its_workflow() {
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
fn an_entry_that_nobody_can_read_is_noted() {
    let mut bytes = two_starts().encode();
    bytes.truncate(bytes.len() - 1);
    let mut tables = MemoryTables::default();
    let outcome = apply(&mut tables, PLACE, &bytes, None, |_| false);
    let entity = Entity::Entry { slot: 0, index: 7 };
    assert_eq!(outcome.quarantined[0].entity, entity);
    assert_eq!(tables.rows().keys().collect::<Vec<_>>(), [&row_key(&entity)]);
}

fn order(scenario: &mut Scenario, order: Order) -> Outcome {
    let outcome = obey(&mut scenario.tables, PLACE, &order);
    // As shells do.
    scenario.tell("new-leader");
    outcome
}

fn set_apart_by_hand(id: &str) -> Order {
    Order::Quarantined { entity: workflow(id), reason: "it hangs".into(), at: Time(1) }
}

#[test]
fn a_workflow_rests_while_it_is_set_apart_and_goes_on_afterwards() {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["start order", "take order", "finish order timer=nap,1h"] {
        scenario.tell(line);
    }
    let outcome = order(&mut scenario, set_apart_by_hand("order"));
    assert_eq!(outcome.quarantined.len(), 1);
    assert!(
        order(&mut scenario, set_apart_by_hand("order")).quarantined.is_empty(),
        "the first reason stays"
    );
    scenario.tell("wait 2h");
    assert_eq!(scenario.actors(), 0, "no timer wakes it");
    assert_eq!(order(&mut scenario, Order::Release(workflow("order"))).back, [workflow("order")]);
    scenario.tell("wait 1s");
    let told = scenario.end();
    assert!(told.contains("TimerFired"), "{told}");
}

#[test]
fn nothing_is_left_of_what_is_removed() {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["start order", "take order", "finish order activity=pay", "signal order hello"] {
        scenario.tell(line);
    }
    assert!(order(&mut scenario, Order::Remove(workflow("order"))).back.is_empty(), "it is in service");
    order(&mut scenario, set_apart_by_hand("order"));
    order(&mut scenario, Order::Remove(workflow("order")));
    let left: Vec<_> = scenario.tables.rows().keys().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn an_operator_finds_a_entity_by_its_name() {
    for what in ["workflow", "schedule", "deployment", "activity", "operation"] {
        let entity = Entity::of_name(what, NAMESPACE, "id").expect("a kind");
        assert_eq!(entity.named(), (what, NAMESPACE, "id".to_owned()));
    }
    assert_eq!(["limit", "entry"].map(|what| Entity::of_name(what, NAMESPACE, "id")), [None, None]);
}

#[test]
fn a_replica_can_return_an_activity_whose_start_it_has_applied() {
    let mut scenario = Scenario::new(Limits::default());
    for line in ["start order", "take order", "finish order activity=a", "take-activity order a", "wait 1s"] {
        scenario.tell(line);
    }
    let mut replica = MemoryTables::default();
    let applied = scenario.log.iter().map(|bytes| apply(&mut replica, PLACE, bytes, None, |_| false));
    let mut started: Vec<TaskToken> = applied.flat_map(|outcome| outcome.started).collect();
    assert_eq!(started.len(), 1);
    let is_started = |scenario: &Scenario| {
        scenario.tables.executions()[0].activities.values().any(|it| it.started.is_some())
    };
    assert!(is_started(&scenario));
    scenario.request("order", Request::ReturnTask(started.remove(0))).expect("it is heard");
    scenario.tell("wait 1s");
    assert!(!is_started(&scenario));
}
