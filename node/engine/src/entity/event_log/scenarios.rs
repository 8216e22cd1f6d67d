//! Tests of reading the event log, including expiry and rollback.

use std::collections::BTreeMap;

use everlog_state::base::reject::Reject;
use everlog_types::id::{BlockId, SlotId};
use expect_test::expect;

use super::{
    read::{Cursor, Found, Page, Query, Start, heads},
    *,
};
use crate::{
    base::limits::Limits,
    entity::quarantine::{self, LogPosition},
    testing::{MemoryTables, Scenario},
    visibility::Filter,
};

const SCENARIO: &str = "
    start     order type=Order
    take      order
    signal    order first
    signal    order second
    finish    order activity=a
    start     other
    take      order
    fail-task order
    schedule  job every=60s
    wait      30s
    terminate order
    delete    other";
const HOUR: Duration = Duration::from_secs(3600);
const SHARDS: usize = 4;

/// A replica that applies the scenario's entries one by one.
#[derive(Clone)]
struct Replica {
    tables: MemoryTables,
    entries: std::vec::IntoIter<Vec<u8>>,
    now: Time,
}

fn blocks() -> Vec<BlockId> {
    BlockId::all().collect()
}

impl Replica {
    fn new() -> Replica {
        let mut scenario = Scenario::new(Limits::default());
        SCENARIO.trim().lines().for_each(|line| scenario.step(line));
        let mut replica = Replica {
            tables: MemoryTables::default(),
            entries: scenario.log.into_iter(),
            now: Time(0),
        };
        replica.retain("ns", HOUR);
        replica
    }

    fn retain(&mut self, namespace_id: &str, retention: Duration) {
        let command = EventLogCommand::Retain { namespace_id: namespace_id.into(), retention };
        command.apply(&mut self.tables, &blocks()).unwrap();
    }

    /// Entries are a second apart.
    fn apply(&mut self, entries: usize) {
        for bytes in self.entries.by_ref().take(entries) {
            self.now = self.now + Duration::from_secs(1);
            let entry = everlog_state::entity::entry::Entry::decode(&bytes).unwrap();
            let bytes = everlog_state::entity::entry::Entry { at: self.now, ..entry }.encode();
            let position =
                LogPosition { slot: SlotId::FIRST, index: 0, term: 0, has_event_log: true };
            assert_eq!(
                quarantine::apply(&mut self.tables, position, &bytes, None, |_| false).quarantined,
                []
            );
        }
    }

    fn expire(&mut self, now: Time) {
        for block in blocks() {
            for head in heads(&self.tables, block).unwrap() {
                if let Some(command) = head.expired(&self.tables, block, now).unwrap() {
                    command.apply(&mut self.tables, &blocks()).unwrap();
                }
            }
        }
    }

    fn page(&self, start: Start, filter: &str, events_max: usize) -> Result<Page, Reject> {
        let query = Query {
            namespace_id: "ns".into(),
            start,
            filter: filter.into(),
            event_types: vec![],
            events_max,
        };
        let (filter, blocks) = (Filter::parse(filter, &BTreeMap::new()).unwrap(), blocks());
        let parts = blocks
            .chunks(blocks.len() / SHARDS)
            .map(|of| query.read(&self.tables, of, SHARDS, &filter));
        let mut page = query.merge(parts.collect::<Result<_, _>>()?)?;
        let body =
            |(_, key): (BlockId, Vec<u8>)| self.tables.rows().get(&key).cloned().map(Into::into);
        let bodies = query.body_rows(&page).into_iter().map(body).collect();
        query.add_bodies(&mut page, bodies)?;
        Ok(page)
    }

    fn rows(&self) -> usize {
        self.tables
            .rows()
            .keys()
            .filter(|key| [Kind::EventLog as u8, Kind::EventLogBody as u8].contains(&key[2]))
            .count()
    }
}

fn after(page: &Page) -> Start {
    Start::At(Cursor::of(&page.to))
}

fn shown(events: &[Found]) -> String {
    let line = |found: &Found| match &found.event {
        Logged::Large { .. } => unreachable!("the page has its bodies"),
        Logged::History { event_type, .. } => {
            format!("{} {:?}\n", found.run.workflow_id, EventType::try_from(*event_type).unwrap())
        }
        Logged::ScheduleAction { schedule_id, action } => {
            format!("{schedule_id} starts {}\n", action.workflow_id)
        }
    };
    events.iter().map(line).collect()
}

#[test]
fn the_log_has_starts_closes_failures_signals_and_actions() {
    let mut replica = Replica::new();
    replica.apply(usize::MAX);
    let read = |filter| shown(&replica.page(Start::Earliest, filter, 100).unwrap().events);
    expect![[r#"
        order WorkflowExecutionStarted
        order WorkflowExecutionSignaled
        order WorkflowExecutionSignaled
        other WorkflowExecutionStarted
        order WorkflowTaskFailed
        job-2001-09-09T01:47:00Z WorkflowExecutionStarted
        job starts job-2001-09-09T01:47:00Z
        order WorkflowExecutionTerminated
        other WorkflowExecutionTerminated
    "#]]
    .assert_eq(&read(""));
    expect![[r#"
        job-2001-09-09T01:47:00Z WorkflowExecutionStarted
        job starts job-2001-09-09T01:47:00Z
    "#]]
    .assert_eq(&read("TemporalScheduledById = 'job'"));
    expect![[r#"
        order WorkflowExecutionTerminated
    "#]]
    .assert_eq(&read("WorkflowType = 'Order' AND ExecutionStatus != 'Running'"));
}

#[test]
fn pages_of_any_size_have_each_event_once() {
    for (events_max, filter) in [(1, ""), (2, ""), (5, ""), (1, "WorkflowType = 'Order'")] {
        let (mut replica, mut read) = (Replica::new(), Vec::new());
        let mut start = after(&replica.page(Start::Latest, filter, 1).unwrap());
        loop {
            replica.apply(4);
            let page = replica.page(start, filter, events_max).unwrap();
            assert!(page.events.len() <= events_max);
            start = after(&page);
            read.extend(page.events);
            if page.is_caught_up && replica.entries.len() == 0 {
                break;
            }
        }
        read.sort_by_key(|found| found.at);
        assert_eq!(
            read,
            replica.page(Start::Earliest, filter, 100).unwrap().events,
            "{events_max} {filter}"
        );
    }
}

#[test]
fn only_a_cursor_that_has_missed_an_event_is_too_old() {
    let mut replica = Replica::new();
    let stale = after(&replica.page(Start::Latest, "", 1).unwrap());
    replica.apply(1);
    let (caught_up, then) = (after(&replica.page(Start::Latest, "", 1).unwrap()), replica.now);
    replica.apply(usize::MAX);
    let all = replica.page(stale.clone(), "", 100).unwrap().events;
    replica.expire(then + HOUR);
    assert!(matches!(replica.page(stale, "", 100), Err(Reject::OutOfRange(_))));
    assert_eq!(replica.page(caught_up, "", 100).unwrap().events, all[1..]);
    assert_eq!(replica.page(Start::Earliest, "", 100).unwrap().events, all[1..]);
    replica.expire(replica.now + HOUR);
    assert_eq!(replica.rows(), 0);
}

#[test]
fn large_events_and_runs_with_a_division_are_read_too() {
    let mut replica = Replica::new();
    let division = encode_ordered(&payload::attribute("Keyword", payload::quoted("other")));
    let search_attributes =
        [("TemporalNamespaceDivision".to_owned(), division.into())].into_iter().collect();
    let run = Row { search_attributes, ..Row::default() };
    let events = vec![Logged::History { event_type: 1, bytes: vec![7; 100_000].into() }; 2];
    let mut head = Head::load(&replica.tables, BlockId::FIRST, &"ns".into()).unwrap();
    head.append(&mut replica.tables, BlockId::FIRST, Time(1), run, events.clone());
    let found = replica.page(Start::Earliest, "", 100).unwrap().events;
    assert_eq!(found.into_iter().map(|found| found.event).collect::<Vec<_>>(), events);
}

#[test]
fn disabling_the_log_invalidates_cursors() {
    let mut replica = Replica::new();
    replica.apply(1);
    let caught_up = after(&replica.page(Start::Latest, "", 1).unwrap());
    replica.retain("ns", 2 * HOUR);
    assert!(replica.page(caught_up.clone(), "", 1).is_ok(), "another retention is no gap");
    replica.retain("ns", Duration::ZERO);
    replica.retain("another", HOUR);
    assert!(matches!(replica.page(caught_up.clone(), "", 1), Err(Reject::FailedPrecondition(_))));
    replica.apply(usize::MAX);
    assert_eq!(replica.rows(), 1, "nothing is written meanwhile");
    replica.retain("ns", HOUR);
    assert!(matches!(replica.page(caught_up, "", 1), Err(Reject::OutOfRange(_))));
    assert_eq!(replica.page(Start::Earliest, "", 1).unwrap().events, []);
    replica.expire(replica.now);
    assert_eq!(replica.rows(), 0);
}

#[test]
fn after_a_rollback_only_cursors_that_have_passed_lost_events_are_rejected() {
    let mut lost = Replica::new();
    lost.apply(1);
    let mut copy = lost.clone();
    lost.apply(usize::MAX);
    let kept = after(&lost.page(Start::Earliest, "", 1).unwrap());
    let old = lost.page(Start::Earliest, "", 100).unwrap().events;
    let passed: Vec<Start> = (2..=old.len())
        .map(|events| after(&lost.page(Start::Earliest, "", SHARDS * events).unwrap()))
        .collect();
    let are_rejected = |copy: &Replica| {
        let pages = passed.iter().map(|cursor| copy.page(cursor.clone(), "", 100));
        pages.map(Result::err).all(|reject| matches!(reject, Some(Reject::FailedPrecondition(_))))
    };
    assert!(are_rejected(&copy), "the log is shorter");
    // The same requests are replayed, a nanosecond later.
    copy.now = copy.now + Duration::from_nanos(1);
    copy.apply(usize::MAX);
    assert!(are_rejected(&copy), "the log has grown past them");
    let new = copy.page(Start::Earliest, "", 100).unwrap().events;
    assert_eq!(copy.page(kept, "", 100).unwrap().events, new[1..]);
    assert_eq!(new[0], old[0]);
    for (old, new) in old.iter().zip(&new).skip(1) {
        assert!(old.number == new.number && old.epoch != new.epoch, "{old:?} and {new:?}");
    }
    let (at_end, lost_end) =
        [&copy, &lost].map(|it| after(&it.page(Start::Latest, "", 1).unwrap())).into();
    copy.expire(copy.now + HOUR);
    assert!(copy.page(at_end, "", 1).is_ok(), "an epoch outlives its events");
    assert!(matches!(copy.page(lost_end, "", 1), Err(Reject::FailedPrecondition(_))));
}

#[test]
fn a_log_is_purged_only_once_it_is_disabled() {
    let mut replica = Replica::new();
    replica.apply(usize::MAX);
    let all_heads = |replica: &Replica| {
        let of_block =
            |block| heads(&replica.tables, block).unwrap().into_iter().map(move |it| (block, it));
        Vec::from_iter(blocks().into_iter().flat_map(of_block))
    };
    let has_discarded_rows = |replica: &Replica| {
        let all = all_heads(replica);
        all.iter().any(|(block, head)| head.has_discarded_rows(&replica.tables, *block))
    };
    let purge = |replica: &mut Replica| {
        for block in blocks() {
            let command = EventLogCommand::Purge { namespace_id: "ns".into(), block };
            command.apply(&mut replica.tables, &blocks()).unwrap();
        }
    };

    purge(&mut replica);
    assert_eq!(replica.page(Start::Latest, "", 1).unwrap().retention, HOUR);
    assert!(!has_discarded_rows(&replica));

    replica.retain("ns", Duration::ZERO);
    assert!(has_discarded_rows(&replica));
    replica.expire(replica.now);
    assert!(!has_discarded_rows(&replica));

    purge(&mut replica);
    assert_eq!(all_heads(&replica), []);
}
