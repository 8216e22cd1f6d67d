//! Entries that do not apply as they should, and what an operator makes of it.

use super::*;
use crate::{
    base::{
        key::{RunKey, WorkflowKey},
        limits::Limits,
    },
    runs::{
        fact::{Change, Event, Fact},
        request::Request,
    },
    shard::World,
    testing::{MemoryTables, Story},
};

const NAMESPACE: &str = "ns";
const PLACE: Place = Place { slot: 0, index: 7, term: 3, has_event_log: false };

fn workflow(id: &str) -> Subject {
    Subject::Workflow(WorkflowKey::new(NAMESPACE, id))
}

/// The starts of two workflows in one entry.
fn two_starts() -> Entry {
    let mut story = Story::new(Limits::default());
    for line in ["hold", "start sound", "start broken"] {
        story.tell(line);
    }
    Entry {
        at: Time(5),
        acts: Vec::new(),
        parts: story.held().flat_map(|entry| entry.parts.clone()).collect(),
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
    let [apart] = &outcome.set_apart[..] else { panic!("{:?}", outcome.set_apart) };
    assert_eq!((&apart.subject, apart.index, apart.term, apart.at), (&workflow("broken"), 7, 3, Time(5)));
    assert!(apart.reason.contains(reason), "{}", apart.reason);
    assert!(World::execution(&replica, &run_of(entry, "sound")).is_some(), "the other one lives");
    assert!(
        World::current(&replica, &WorkflowKey::new(NAMESPACE, "broken")).is_none(),
        "nothing of it is written"
    );
    assert_eq!(replica.rows()[&row_key(&apart.subject)], apart.encode());

    let again = apply(&mut replica, PLACE, bytes, None, |subject| *subject == workflow("broken"));
    assert_eq!(again.set_apart.len(), 1, "only the sound one no longer follows its version");
    assert_eq!(again.set_apart[0].subject, workflow("sound"));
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
        let body = frames.iter().find(|frame| frame.subject == workflow("broken")).expect("two").body;
        body.as_ptr() as usize - bytes.as_ptr() as usize
    };
    bytes[at..at + 4].fill(0xff);
    apply_broken(&entry, &bytes, "cannot be decoded");
}

#[test]
fn a_fold_that_panics_costs_its_workflow() {
    let mut entry = two_starts();
    let facts = &mut last_change(&mut entry).facts;
    let last = facts.iter_mut().rev().find_map(|fact| match fact {
        Fact::Event(event) => Some(event),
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
    let subject = Subject::Entry { slot: 0, index: 7 };
    assert_eq!(outcome.set_apart[0].subject, subject);
    assert_eq!(tables.rows().keys().collect::<Vec<_>>(), [&row_key(&subject)]);
}

fn order(story: &mut Story, order: Order) -> Outcome {
    let outcome = obey(&mut story.tables, PLACE, &order);
    // As shells do.
    story.tell("new-leader");
    outcome
}

fn set_apart_by_hand(id: &str) -> Order {
    Order::SetApart { subject: workflow(id), reason: "it hangs".into(), at: Time(1) }
}

#[test]
fn a_workflow_rests_while_it_is_set_apart_and_goes_on_afterwards() {
    let mut story = Story::new(Limits::default());
    for line in ["start order", "take order", "finish order timer=nap,1h"] {
        story.tell(line);
    }
    let outcome = order(&mut story, set_apart_by_hand("order"));
    assert_eq!(outcome.set_apart.len(), 1);
    assert!(order(&mut story, set_apart_by_hand("order")).set_apart.is_empty(), "the first reason stays");
    story.tell("wait 2h");
    assert_eq!(story.actors(), 0, "no timer wakes it");
    assert_eq!(order(&mut story, Order::Release(workflow("order"))).back, [workflow("order")]);
    story.tell("wait 1s");
    let told = story.end();
    assert!(told.contains("TimerFired"), "{told}");
}

#[test]
fn nothing_is_left_of_what_is_removed() {
    let mut story = Story::new(Limits::default());
    for line in ["start order", "take order", "finish order activity=pay", "signal order hello"] {
        story.tell(line);
    }
    assert!(order(&mut story, Order::Remove(workflow("order"))).back.is_empty(), "it is in service");
    order(&mut story, set_apart_by_hand("order"));
    order(&mut story, Order::Remove(workflow("order")));
    let left: Vec<_> = story.tables.rows().keys().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn an_operator_finds_a_subject_by_its_name() {
    for what in ["workflow", "schedule", "deployment", "activity", "operation"] {
        let subject = Subject::of_name(what, NAMESPACE, "id").expect("a kind");
        assert_eq!(subject.named(), (what, NAMESPACE, "id".to_owned()));
    }
    assert_eq!(["limit", "entry"].map(|what| Subject::of_name(what, NAMESPACE, "id")), [None, None]);
}

#[test]
fn a_replica_can_return_an_activity_whose_start_it_has_applied() {
    let mut story = Story::new(Limits::default());
    for line in ["start order", "take order", "finish order activity=a", "take-activity order a", "wait 1s"] {
        story.tell(line);
    }
    let mut replica = MemoryTables::default();
    let applied = story.log.iter().map(|bytes| apply(&mut replica, PLACE, bytes, None, |_| false));
    let mut started: Vec<TaskToken> = applied.flat_map(|outcome| outcome.started).collect();
    assert_eq!(started.len(), 1);
    let is_started =
        |story: &Story| story.tables.executions()[0].activities.values().any(|it| it.started.is_some());
    assert!(is_started(&story));
    story.request("order", Request::ReturnTask(started.remove(0))).expect("it is heard");
    story.tell("wait 1s");
    assert!(!is_started(&story));
}
