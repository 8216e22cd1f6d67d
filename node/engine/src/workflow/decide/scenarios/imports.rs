//! Import of runs from one scenario into another, and of corrupt histories.

use std::collections::BTreeSet;

use everlog_proto::api::history::v1::{HistoryEvent, history_event::Attributes};
use everlog_state::{
    base::{entity::EntityKey as _, reject::Reject},
    workflow::{execution::SourceRevision, record::Event},
};
use everlog_types::{id::BlockId, time::Time};
use prost::Message as _;

use crate::{
    base::limits::Limits,
    entity::remains::{self, Remains},
    shard::StateReader,
    testing::Scenario,
    visibility::Row,
    workflow::{
        decide::{activity::pending_info, import::Import},
        message::derived_id,
        pending,
        reply::Reply,
        request::Request,
    },
};

fn scenario(lines: &str) -> Scenario {
    let mut scenario = Scenario::new(Limits::default());
    run_lines(&mut scenario, lines);
    scenario
}

pub(super) fn run_lines(scenario: &mut Scenario, lines: &str) {
    lines.split(';').filter(|line| !line.trim().is_empty()).for_each(|line| scenario.step(line));
}

/// Exports all runs with their workflow ids: parents first, and closed runs before open ones.
pub(super) fn export(scenario: &Scenario) -> Vec<(String, Import)> {
    let mut runs = scenario.tables.executions();
    runs.sort_by_key(|run| (run.start.parent_workflow_execution.is_some(), run.is_running()));
    let imports = runs.iter().map(|run| {
        let import = Import {
            run_id: run.run_id().to_owned(),
            events: scenario.tables.history(run.key()).into_iter().map(Event::new).collect(),
            activities: run.activities.values().map(|it| pending_info(it, Time(0))).collect(),
            attributes: run.visible.search_attributes.keys().cloned().collect(),
            revision: None,
        };
        (run.workflow_id().to_owned(), import)
    });
    imports.collect()
}

pub(super) fn import(
    scenario: &mut Scenario,
    (id, import): (String, Import),
) -> Result<bool, Reject> {
    let reply = scenario.request(&id, Request::Import(Box::new(import)))?;
    Ok(matches!(reply, Reply::Imported { is_new: true }))
}

#[test]
fn copies_of_one_history_share_no_row_and_no_request_id() {
    // More copies than blocks, so that some share one.
    const COPIES: usize = 65;
    let (_, run) = export(&scenario("start w")).remove(0);
    let mut here = scenario("");
    for copy in 0..COPIES {
        let (id, mut run) = (format!("copy-{copy}"), run.clone());
        let mut first = HistoryEvent::decode(&run.events[0].bytes[..]).unwrap();
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
            &mut first.attributes
        {
            started.workflow_id.clone_from(&id);
        }
        run.events[0] = Event::new(first);
        assert_eq!(import(&mut here, (id, run)), Ok(true));
    }
    let runs = here.tables.executions();
    let sort_keys: BTreeSet<_> =
        runs.iter().map(|run| Row::of(run, crate::derived::Version::FIRST).sort_key()).collect();
    let request_ids: BTreeSet<_> =
        runs.iter().map(|run| derived_id(run.key(), 5, "signal")).collect();
    assert_eq!((sort_keys.len(), request_ids.len()), (COPIES, COPIES));
}

#[test]
fn run_may_name_another_namespace_only_with_cross_namespace_commands() {
    let (id, mut run) = export(&scenario("start w; take w; finish w child=c")).remove(0);
    for event in &mut run.events {
        let mut changed = HistoryEvent::decode(&event.bytes[..]).unwrap();
        if let Some((_, namespace_id)) = crate::workflow::decide::import::namespace_of(&mut changed)
        {
            *namespace_id = "other".into();
        }
        *event = Event::new(changed);
    }
    for cross_namespace_commands in [false, true] {
        let mut target = Scenario::new(Limits { cross_namespace_commands, ..Limits::default() });
        assert_eq!(
            import(&mut target, (id.clone(), run.clone())).is_ok(),
            cross_namespace_commands
        );
    }
}

#[test]
fn imported_run_continues_as_it_would_at_its_source() {
    let activity = "start w; take w; finish w activity=a timer=t,60s";
    let parent = "start w; take w; finish w child=c; take w; finish w";
    for (before, after) in [
        ("start w", "take w; finish w complete"),
        ("start w delay=60s", "wait 61s; take w; finish w complete"),
        (activity, "take-activity w; complete-activity w a; wait 61s"),
        (
            &*format!("{activity}; take-activity w; fail-activity w a no"),
            "wait 2s; take-activity w; complete-activity w a",
        ),
        (&*format!("{activity}; take-activity w; wait 1s"), "wait 2s; signal w go"),
        (parent, "take c; finish c complete"),
        (parent, "terminate w"),
        (
            &*format!("{parent}; signal w go; take w; finish w; reset w 13"),
            "take c; finish c complete",
        ),
        ("start w; pause-workflow w; signal w go", "unpause-workflow w; take w"),
        (activity, "query w state by=a; query w state by=b; take-query w; answer-query w shared"),
    ] {
        // The two clocks agree.
        let waited = before.find("wait").map_or("", |at| &before[at..]);
        let (mut source, mut target) = (scenario(before), scenario(waited));
        for run in export(&source) {
            assert_eq!(import(&mut target, run), Ok(true), "{before}");
        }
        for run in export(&source) {
            assert_eq!(import(&mut target, run), Ok(false), "{before}");
        }
        run_lines(&mut source, after);
        run_lines(&mut target, after);
        let output = source.end();
        assert!(!output.contains("! "), "{before}; {after}: {output}");
        assert_eq!(target.end(), output, "{before}; {after}");
    }
}

/// Replaces all runs of a suspended scenario.
fn copy(source: &Scenario, standby: &mut Scenario) {
    for run in standby.tables.executions() {
        let discard = Request::Discard { run_id: run.run_id().to_owned() };
        standby.request(run.workflow_id(), discard).unwrap();
    }
    assert!(standby.tables.executions().is_empty());

    for (id, run) in export(source) {
        assert_eq!(import(standby, (id, with_revision(run))), Ok(true));
    }
}

fn with_revision(run: Import) -> Import {
    let revision = SourceRevision {
        history_length: run.events.len() as i64,
        state_transitions: 1,
        failed_attempts: 0,
    };
    Import { revision: Some(revision), ..run }
}

#[test]
fn a_copy_that_was_replaced_continues_as_it_would_at_its_source() {
    let waiting = "start w; take w; finish w activity=a timer=t,60s";
    let parent = "start w; take w; finish w child=c; take w; finish w";
    for (before, meanwhile, after) in [
        (waiting, "take-activity w; complete-activity w a", "take w; finish w; wait 61s"),
        (waiting, "signal w go; take w; finish w complete", "start w request=2"),
        (waiting, "pause-workflow w", "unpause-workflow w; wait 61s"),
        (waiting, "signal w go; take w; finish w; reset w 4", "take w; finish w complete"),
        (parent, "take c; finish c complete", "take w; finish w complete"),
        (parent, "signal c go", "terminate w"),
    ] {
        let (mut source, mut standby) = (scenario(before), scenario("soft-delete"));
        copy(&source, &mut standby);
        run_lines(&mut source, meanwhile);
        run_lines(&mut standby, "new-leader");
        copy(&source, &mut standby);

        run_lines(&mut source, after);
        run_lines(&mut standby, &format!("restore; {after}"));
        assert_eq!(standby.outlines(), source.outlines(), "{meanwhile}");

        // The runs are in the order of their ids, which differ for new ones.
        let runs = |output: String| output.split("-- ").map(str::to_owned).collect::<BTreeSet<_>>();
        assert_eq!(runs(standby.end()), runs(source.end()), "{meanwhile}");
    }
}

#[test]
fn a_copy_is_inert_until_the_cutover() {
    let mut standby = scenario("soft-delete");
    copy(&scenario("start w; take w; finish w child=c timer=t,60s"), &mut standby);
    let copied = standby.tables.executions();

    run_lines(&mut standby, "wait 100s; new-leader; signal w go; take c; wait 100s");
    assert!(standby.request("w", Request::Read { run_id: String::new() }).is_ok());
    assert_eq!(standby.tables.executions(), copied);

    run_lines(&mut standby, "restore; wait 1s");
    assert!(standby.end().contains("TimerFired"));
}

#[test]
fn only_a_copy_in_standby_is_discarded() {
    let (id, run) = export(&scenario("start w")).remove(0);
    let discard = || Request::Discard { run_id: run.run_id.clone() };

    let mut own = scenario("start w; soft-delete");
    assert!(matches!(own.request(&id, discard()), Err(Reject::FailedPrecondition(_))));

    let mut active = scenario("soft-delete");
    import(&mut active, (id.clone(), with_revision(run.clone()))).unwrap();
    run_lines(&mut active, "restore");
    assert!(active.request(&id, discard()).is_err());
    assert_eq!(active.tables.executions().len(), 1);
}

#[test]
fn a_deleted_run_can_be_imported_at_once() {
    let mut here = scenario("start w");
    let run = export(&here).remove(0);
    run_lines(&mut here, "delete w");
    assert!(here.tables.executions().is_empty());

    assert_eq!(import(&mut here, run), Ok(true));
}

#[test]
fn a_run_with_a_message_in_flight_is_not_copied() {
    let (id, run) = export(&scenario("start w; take w; drop-messages; finish w child=c")).remove(0);
    let imported = import(&mut scenario("soft-delete"), (id, with_revision(run)));
    assert!(matches!(imported, Err(Reject::BusyWorkflow(_))), "{imported:?}");
}

#[test]
fn activity_that_is_listed_again_with_an_earlier_attempt_is_rejected() {
    let (id, mut run) =
        export(&scenario("start w; take w; finish w activity=a; take-activity w")).remove(0);
    let started = run.activities[0].clone();
    run.activities[0].attempt = 2;
    run.activities.push(started);

    let result = import(&mut scenario(""), (id, run));
    assert!(matches!(result, Err(Reject::InvalidArgument(why)) if why.contains("listed again")));
}

#[test]
fn failed_workflow_task_is_scheduled_again() {
    let mut target = scenario("");
    import(&mut target, export(&scenario("start w; take w; fail-task w")).remove(0)).unwrap();
    assert!(target.end().ends_with("5 WorkflowTaskScheduled on q\npending: workflow task on q\n"));
}

#[test]
fn closed_run_sends_no_messages_and_does_not_replace_a_later_run() {
    let source = scenario(
        "start w; drop-messages; take w; finish w child=c complete; start w request=again",
    );
    let (mut runs, mut target) = (export(&source), scenario("drop-messages"));
    runs.reverse();
    let running = runs[0].1.run_id.clone();
    runs.into_iter().for_each(|run| assert_eq!(import(&mut target, run), Ok(true)));
    for run in target.tables.executions() {
        assert_eq!(pending::messages(&run), []);
        assert_eq!(target.tables.current(&run.key().workflow).as_deref(), Some(&*running));
    }
}

#[test]
fn import_that_would_lose_events_is_rejected() {
    let (mut source, mut target) =
        (scenario("start w; take w; finish w timer=t,1s"), scenario("start x; start w"));
    let rejection = |target: &mut Scenario, source: &Scenario| {
        format!("{:?}", import(target, export(source).remove(0)))
    };
    assert!(rejection(&mut target, &source).contains("has this workflow id"));
    run_lines(&mut target, "terminate w");
    assert_eq!(rejection(&mut target, &source), "Ok(true)");
    run_lines(&mut source, "wait 2s");
    assert_eq!(rejection(&mut target, &source), "Ok(false)");
    run_lines(&mut source, "signal w late");
    assert!(
        rejection(&mut target, &source)
            .contains("event 8 (WorkflowExecutionSignaled) is missing here")
    );
    let mut started = export(&source).remove(0);
    started.1.events.truncate(3);
    assert!(
        format!("{:?}", import(&mut scenario(""), started)).contains("workflow task is started")
    );
}

#[test]
fn a_retry_of_the_source_does_not_run_a_workflow_again() {
    let (mut source, mut target) = (scenario("start w retry=1s,3 run-timeout=100s"), scenario(""));
    assert_eq!(import(&mut target, export(&source).remove(0)), Ok(true));
    run_lines(&mut target, "take w; finish w complete");
    run_lines(&mut source, "wait 105s");
    let rejection = format!("{:?}", import(&mut target, export(&source).remove(1)));
    assert!(rejection.contains("has closed in this cluster"), "{rejection}");
}

#[test]
fn a_run_that_has_expired_here_does_not_run_again() {
    let mut source = scenario("start w retry=1s,3 run-timeout=100s");
    let open = export(&source).remove(0);
    run_lines(&mut source, "wait 105s");
    let retry = export(&source).remove(1);

    for before in ["", "take w; finish w fail=once; wait 2s"] {
        let mut here = scenario("");
        assert_eq!(import(&mut here, open.clone()), Ok(true));
        run_lines(&mut here, &format!("{before}; take w; finish w complete; wait 25h; new-leader"));

        assert_eq!(import(&mut here, open.clone()), Ok(false), "{before}");
        let rejection = format!("{:?}", import(&mut here, retry.clone()));
        assert!(rejection.contains("has closed in this cluster"), "{before}: {rejection}");

        run_lines(&mut here, "soft-delete");
        let copied = import(&mut here, (open.0.clone(), with_revision(open.1.clone())));
        assert!(matches!(copied, Err(Reject::AlreadyExists(_))), "{before}: {copied:?}");
        assert!(here.tables.executions().is_empty(), "{before}");
    }
}

#[test]
fn only_the_deleted_run_of_an_imported_chain_can_be_imported_again() {
    let first = export(&scenario("start w retry=1s,3")).remove(0);
    let mut here = scenario("");
    assert_eq!(import(&mut here, first.clone()), Ok(true));
    run_lines(&mut here, "take w; finish w fail=once; wait 2s; take w; finish w; wait 25h");
    let second = export(&here).into_iter().find(|(id, _)| id == "w").unwrap();
    assert_ne!(first.1.run_id, second.1.run_id);

    for _ in 0..2 {
        run_lines(&mut here, "delete w");
        assert_eq!(import(&mut here, first.clone()), Ok(false));
        assert_eq!(import(&mut here, second.clone()), Ok(true));
    }
}

#[test]
fn the_marks_of_an_import_go_with_their_namespace_or_workflow() {
    let left = |here: &Scenario| {
        let (blocks, namespace_id) = (Vec::from_iter(BlockId::all()), here.key("w").namespace_id);
        remains::find(&here.tables, &blocks, &namespace_id, &[], usize::MAX)
    };
    let expired = || {
        let mut here = scenario("");
        import(&mut here, export(&scenario("start w")).remove(0)).unwrap();
        run_lines(&mut here, "terminate w; wait 25h");
        assert_eq!(left(&here).len(), 2);
        here
    };

    let mut purged = expired();
    for (_, found) in left(&purged) {
        let Remains::ImportMark(mark) = found else { panic!("{found:?}") };
        mark.remove(&mut purged.tables);
    }
    assert_eq!(left(&purged), []);

    let mut removed = expired();
    removed.key("w").remove(&mut removed.tables);
    assert_eq!(left(&removed), []);
}

#[test]
fn a_parent_gets_the_result_of_a_child_that_has_closed_here_before_it_came() {
    let mut runs = export(&scenario("start w; take w; finish w child=c; take w; finish w"));
    let mut here = scenario("");
    assert_eq!(import(&mut here, runs.remove(1)), Ok(true));
    run_lines(&mut here, "take c; finish c complete; wait 1s");

    assert_eq!(import(&mut here, runs.remove(0)), Ok(true));
    let parent = here.tables.executions().into_iter().find(|run| run.workflow_id() == "w").unwrap();
    let has_result = here.tables.history(parent.key()).iter().any(|event| {
        matches!(
            event.attributes,
            Some(Attributes::ChildWorkflowExecutionCompletedEventAttributes(_))
        )
    });
    assert!(has_result && parent.children.is_empty());
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_hostile_history_is_rejected_or_harmless() {
    let source = scenario(
        "start w retry=1s,2 run-timeout=100s; take w; finish w activity=a activity=b timer=t,60s child=c;
         take-activity w; complete-activity w a; signal w go; take w; fail-task w",
    );
    let (id, whole) = export(&source).remove(0);
    let mut histories: Vec<Vec<HistoryEvent>> = Vec::new();
    let events: Vec<HistoryEvent> =
        whole.events.iter().map(|event| (*event.event).clone()).collect();
    for (at, event) in whole.events.iter().enumerate() {
        let with =
            |instead: Vec<HistoryEvent>| [&events[..at], &instead, &events[at + 1..]].concat();
        let numbered = |events: Vec<HistoryEvent>| {
            (1..)
                .zip(events)
                .map(|(event_id, event)| HistoryEvent { event_id, ..event })
                .collect::<Vec<_>>()
        };
        histories.extend([vec![], vec![events[at].clone(); 2]].map(with).map(numbered));
        // Corrupt every seventh byte, one at a time.
        for (place, flip) in
            (0..event.bytes.len()).step_by(7).zip([0x01, 0x08, 0x7f].into_iter().cycle())
        {
            let mut bytes = event.bytes.to_vec();
            bytes[place] ^= flip;
            histories.extend(HistoryEvent::decode(&bytes[..]).map(|event| with(vec![event])));
        }
        for (seconds, number) in [(i64::MAX, i32::MAX), (i64::MIN, i32::MIN)] {
            let (mut event, length) =
                (events[at].clone(), Some(prost_types::Duration { seconds, nanos: number }));
            match &mut event.attributes {
                Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => {
                    (a.workflow_run_timeout, a.first_workflow_task_backoff) = (length, length);
                }
                Some(Attributes::WorkflowTaskScheduledEventAttributes(a)) => a.attempt = number,
                Some(Attributes::TimerStartedEventAttributes(a)) => {
                    a.start_to_fire_timeout = length
                }
                Some(Attributes::ActivityTaskScheduledEventAttributes(a)) => {
                    a.schedule_to_close_timeout = length
                }
                _ => event.event_time = Some(prost_types::Timestamp { seconds, nanos: number }),
            }
            histories.push(with(vec![event]));
        }
    }
    let (mut accepted, all) = (0, histories.len());
    for events in histories {
        let (mut target, events) = (scenario(""), events.into_iter().map(Event::new).collect());
        match import(&mut target, (id.clone(), Import { events, ..whole.clone() })) {
            Ok(_) => accepted += 1,
            Err(_) => assert!(target.tables.rows().is_empty()),
        }
        run_lines(&mut target, "take w; take-activity w; wait 200s; signal w go; terminate w");
    }
    assert!(accepted > all / 10 && accepted < all * 9 / 10, "{accepted} of {all}");
}
