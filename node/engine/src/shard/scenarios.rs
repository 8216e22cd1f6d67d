//! Tests of the shard under many concurrent requests, large requests and large task backlogs.

mod audit;
mod panics;

use std::{collections::VecDeque, time::Duration};

use everlog_proto::api::{
    common::v1::{Memo, Payload, Payloads, SearchAttributes, WorkflowExecution, WorkflowType},
    deployment::v1::VersionMetadata,
    enums::v1::WorkflowExecutionStatus,
    failure::v1::Failure,
    schedule::v1::{Schedule, ScheduleAction, schedule_action::Action},
    taskqueue::v1::TaskQueue,
    workflow::v1::NewWorkflowExecutionInfo,
    workflowservice::v1::{
        CreateScheduleRequest, SignalWorkflowExecutionRequest, StartActivityExecutionRequest,
        StartWorkflowExecutionRequest, UpdateScheduleRequest,
    },
};
use everlog_state::{
    base::{
        codec::Proto,
        payload::keywords,
        reject::Reject,
        rows::{Rows, execution_key},
    },
    entity::entry::Entry,
    schedule::state::ScheduleKey,
    workflow::execution::Execution,
};
use everlog_types::{id::SlotId, key::WorkflowKey, time::Time};
use expect_test::expect;

use super::{
    ENTRY_BYTES_FULL, ENTRY_RECORDS_MAX, Input, Offer, Output, Shard,
    proposer::ENTRY_OUTPUT_BYTES_FULL,
};
use crate::{
    base::{limits::Limits, nesting},
    deployment::{DeploymentKey, request::DeploymentRequest},
    schedule::request::ScheduleRequest,
    standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    testing::{MemoryTables, Scenario, Written},
    workflow::request::Request,
};

const SIGNAL_BYTES: usize = 1 << 20;

fn signal(bytes: usize) -> Request {
    let payload = Payload { data: vec![b'x'; bytes], ..Payload::default() };
    Request::Signal(Box::new(SignalWorkflowExecutionRequest {
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "order".into(),
            ..Default::default()
        }),
        signal_name: "signal".into(),
        input: Some(Payloads { payloads: vec![payload], ..Default::default() }),
        ..Default::default()
    }))
}

/// Sends signals while an entry is in flight, so that they are decided together. Returns the sizes
/// of the resulting entries.
fn entries_of(signals: usize, bytes: usize) -> Vec<usize> {
    let mut scenario = Scenario::new(Limits::default());
    scenario.step("start order");
    scenario.step("hold");
    scenario.step("signal order first");
    for _ in 0..signals {
        scenario.call("order", signal(bytes));
    }
    scenario.step("commit");
    let sizes = scenario.sizes.clone();
    let signals_there = scenario.end().lines().filter(|line| line.contains("Signaled")).count();
    assert_eq!(signals_there, signals + 1, "every signal is there once");
    // Skip the entries of the start and the first signal.
    sizes[2..].to_vec()
}

#[test]
fn a_thousand_signals_are_one_entry() {
    assert_eq!(entries_of(1_000, 10).len(), 1);
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn large_signals_are_split_into_bounded_entries() {
    const SIGNALS: usize = 40;
    let sizes = entries_of(SIGNALS, SIGNAL_BYTES);
    let limit = ENTRY_BYTES_FULL + 2 * SIGNAL_BYTES;
    assert!(sizes.iter().all(|size| *size <= limit), "{sizes:?} are at most {limit}");
    assert!(sizes.len() >= SIGNALS * SIGNAL_BYTES / limit, "{sizes:?}");
}

#[test]
fn steady_requests_starve_neither_offers_nor_timeouts() {
    let (mut shard, mut tables, mut now) =
        (Shard::new(SlotId::all().collect()), MemoryTables::default(), Time(1));
    let start = StartWorkflowExecutionRequest {
        workflow_id: "order".into(),
        workflow_type: Some(WorkflowType { name: "Type".into() }),
        task_queue: Some(TaskQueue { name: "q".into(), ..Default::default() }),
        workflow_run_timeout: Some(everlog_types::time::proto_duration(Duration::from_secs(1))),
        ..Default::default()
    };
    let key = WorkflowKey::new(&"n".into(), "order");
    shard.handle(now, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    shard.handle(now, Input::request(0, (key.clone(), Request::Start(Box::new(start)))), &tables);
    let mut is_offered = false;
    for call in 1..120 {
        shard.end_tick(now, &tables);
        let outputs: Vec<Output> = std::iter::from_fn(|| shard.poll()).collect();
        // The next signal arrives while the previous entry is in flight.
        now = now + Duration::from_millis(10);
        shard.handle(now, Input::request(call, (key.clone(), signal(1))), &tables);
        for output in outputs {
            is_offered |= matches!(output, Output::Offer(_));
            if let Output::Propose { proposal, entry, .. } = output {
                tables.apply(&entry).expect("a committed entry applies");
                shard.handle(now, Input::Committed { proposal }, &tables);
            }
        }
    }
    assert_eq!((is_offered, tables.executions()[0].is_running()), (true, false));
}

/// The sizes of the entries when the `large` requests arrive while `first` is in flight.
fn entries_of_all(first: Input, large: impl IntoIterator<Item = Input>) -> Vec<usize> {
    let (mut shard, mut tables, now) =
        (Shard::new(SlotId::all().collect()), MemoryTables::default(), Time(1));
    let (mut in_flight, mut sizes) = (VecDeque::new(), Vec::new());
    let mut tick = |shard: &mut Shard, tables: &MemoryTables, in_flight: &mut VecDeque<_>| {
        shard.end_tick(now, tables);
        while let Some(output) = shard.poll() {
            if let Output::Propose { proposal, entry, .. } = output {
                sizes.push(entry.encode().len());
                in_flight.push_back((proposal, entry));
            }
        }
    };
    shard.handle(now, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    shard.handle(now, first, &tables);
    tick(&mut shard, &tables, &mut in_flight);
    for input in large {
        shard.handle(now, input, &tables);
    }
    while let Some((proposal, entry)) = in_flight.pop_front() {
        tables.apply(&entry).expect("a committed entry applies");
        shard.handle(now, Input::Committed { proposal }, &tables);
        tick(&mut shard, &tables, &mut in_flight);
    }
    sizes
}

#[test]
fn the_entry_size_limit_applies_to_all_entity_kinds() {
    const REQUESTS: u64 = 40;
    const BYTES: usize = SIGNAL_BYTES;
    let payload = || Payload { data: vec![b'x'; BYTES], ..Payload::default() };
    let input = || Some(Payloads { payloads: vec![payload()], ..Default::default() });

    let key = DeploymentKey::new(&"n".into(), "shop");
    let deployment = |call, request| Input::request(call, (key.clone(), request));
    let (build_id, request_id, identity) = ("1".to_owned(), String::new(), String::new());
    let create =
        DeploymentRequest::Create { request_id: "r".into(), identity: String::new(), others: 0 };
    let version =
        DeploymentRequest::CreateVersion { build_id, request_id, identity, evicted: None };
    let metadata = (2..=REQUESTS).map(|call| {
        let upsert = Proto(VersionMetadata { entries: [("key".to_owned(), payload())].into() });
        let (build_id, identity) = ("1".to_owned(), String::new());
        deployment(
            call,
            DeploymentRequest::UpdateMetadata { build_id, upsert, remove: vec![], identity },
        )
    });
    let of_deployment =
        entries_of_all(deployment(0, create), [deployment(1, version)].into_iter().chain(metadata));

    let key = ScheduleKey::new(&"n".into(), "nightly");
    let schedule = |input| {
        let start =
            NewWorkflowExecutionInfo { workflow_id: "w".into(), input, ..Default::default() };
        let action = Some(ScheduleAction { action: Some(Action::StartWorkflow(start)) });
        Some(Schedule { action, ..Schedule::default() })
    };
    let create = CreateScheduleRequest { schedule: schedule(None), ..Default::default() };
    let create = ScheduleRequest::Create(Box::new(create));
    let updates = (1..=REQUESTS).map(|call| {
        let request = UpdateScheduleRequest { schedule: schedule(input()), ..Default::default() };
        Input::request(call, (key.clone(), ScheduleRequest::Update(Box::new(request))))
    });
    let of_schedule = entries_of_all(Input::request(0, (key.clone(), create)), updates);

    let activity = |call: u64, input| {
        let request = StartActivityExecutionRequest { input, ..Default::default() };
        let key = StandaloneKey::new(Kind::Activity, &"n".into(), &call.to_string());
        Input::request(call, (key, StandaloneRequest::StartActivity(Box::new(request))))
    };
    let starts = (1..=REQUESTS).map(|call| activity(call, input()));
    let of_activities = entries_of_all(activity(0, None), starts);

    for sizes in [of_deployment, of_schedule, of_activities] {
        let all: usize = sizes.iter().sum();
        assert!(all > (REQUESTS as usize - 2) * BYTES, "everything is there: {sizes:?}");
        assert!(sizes.iter().all(|size| *size <= ENTRY_BYTES_FULL + 2 * BYTES), "{sizes:?}");
    }
}

/// The largest write of one entry when `runs` workflows, started with `start`, all receive
/// `request` in one tick.
fn most_written(
    runs: usize,
    start: &StartWorkflowExecutionRequest,
    request: impl Fn() -> Request,
) -> Written {
    let (mut shard, mut tables, now) =
        (Shard::new(SlotId::all().collect()), MemoryTables::default(), Time(1));
    shard.handle(now, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    let mut together = |request: &dyn Fn() -> Request| {
        for run in 0..runs {
            let key = WorkflowKey::new(&"n".into(), &run.to_string());
            shard.handle(now, Input::request(run as u64, (key, request())), &tables);
        }
        shard.end_tick(now, &tables);
        let (mut limit, mut changes) = (Written::default(), 0);
        while let Some(output) = shard.poll() {
            if let Output::Propose { proposal, entry, .. } = output {
                tables.apply(&entry).expect("a committed entry applies");
                shard.handle(now, Input::Committed { proposal }, &tables);
                changes += entry.parts.len();
                limit =
                    std::cmp::max_by_key(limit, std::mem::take(&mut tables.written), |it| it.bytes);
            }
        }
        assert_eq!(changes, runs);
        limit
    };
    together(&|| Request::Start(Box::new(start.clone())));
    together(&request)
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn small_requests_that_write_much_are_cut_into_several_entries() {
    let terminate = || Request::Terminate(Box::default());
    let fields =
        [("large".to_owned(), Payload { data: vec![b'x'; SIGNAL_BYTES], ..Payload::default() })]
            .into();
    let start = StartWorkflowExecutionRequest { memo: Some(Memo { fields }), ..Default::default() };
    let written = most_written(20, &start, terminate);
    assert!(written.bytes <= ENTRY_OUTPUT_BYTES_FULL + 3 * SIGNAL_BYTES, "{written:?}");

    const RUNS: usize = 160;
    const KEYWORDS: usize = 250;
    let indexed_fields =
        [("List".to_owned(), keywords((0..KEYWORDS).map(|word| word.to_string())))].into();
    let search_attributes = Some(SearchAttributes { indexed_fields });
    let start = StartWorkflowExecutionRequest { search_attributes, ..Default::default() };
    let written = most_written(RUNS, &start, terminate);
    assert!(written.removed < RUNS * KEYWORDS, "{written:?}");
}

#[test]
fn deletions_of_long_histories_of_one_workflow_id_are_cut_into_several_entries() {
    const RUNS: usize = 8;
    let (mut shard, mut tables, now) =
        (Shard::new(SlotId::all().collect()), MemoryTables::default(), Time(1));
    let key = WorkflowKey::new(&"n".into(), "cron");
    shard.handle(now, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    for run in 0..RUNS {
        let run = key.run(&run.to_string());
        let closed = Execution {
            key: Some(run.clone()),
            status: WorkflowExecutionStatus::Completed as i32,
            close_time: Some(now),
            next_event_id: 50_000,
            ..Execution::default()
        };
        tables.put_state(execution_key(&run), closed.into());
        let delete = Request::Delete { run_id: run.run_id.to_string() };
        shard.handle(now, Input::request(0, (key.clone(), delete)), &tables);
    }
    shard.end_tick(now, &tables);
    let deleted = std::iter::from_fn(|| shard.poll()).map(|output| match output {
        Output::Propose { entry, .. } => entry.of_runs().count(),
        _ => 0,
    });
    assert_eq!(deleted.sum::<usize>(), 2, "the others wait for this entry");
}

#[test]
fn only_the_request_with_undecodable_records_is_rejected() {
    let (mut shard, mut tables, now) =
        (Shard::new(SlotId::all().collect()), MemoryTables::default(), Time(1));
    shard.handle(now, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    // The event of a start holds the failure one level deeper than the request.
    const READABLE: u64 = nesting::LEVELS_MAX as u64 - 1;
    for levels in READABLE - 1..=READABLE + 1 {
        let mut failure = Failure::default();
        (1..levels).for_each(|_| {
            failure = Failure { cause: Some(Box::new(failure.clone())), ..Failure::default() }
        });
        let request = StartWorkflowExecutionRequest {
            workflow_type: Some(WorkflowType { name: "t".into() }),
            task_queue: Some(TaskQueue { name: "q".into(), ..TaskQueue::default() }),
            continued_failure: Some(failure),
            ..Default::default()
        };
        let workflow = WorkflowKey::new(&"n".into(), &levels.to_string());
        let input = Input::request(levels, (workflow, Request::Start(Box::new(request))));
        shard.handle(now, input, &tables);
    }
    let mut answers = Vec::new();
    shard.end_tick(now, &tables);
    while let Some(output) = shard.poll() {
        match output {
            Output::Propose { proposal, entry, .. } => {
                tables.apply(&entry).expect("a committed entry applies");
                shard.handle(now, Input::Committed { proposal }, &tables);
            }
            Output::ReadIndex { read } => shard.handle(now, Input::ReadReady { read }, &tables),
            Output::Reply { call, reply } => answers.push((call, reply.map(|_| ()))),
            _ => {}
        }
    }
    answers.sort_by_key(|(call, _)| *call);
    assert!(
        matches!(&answers[..], [(_, Ok(())), (_, Ok(())), (_, Err(Reject::InvalidArgument(_)))]),
        "{answers:?}"
    );
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn more_records_than_an_entry_takes_go_into_the_next() {
    let sizes = entries_of(ENTRY_RECORDS_MAX + 1, 1);
    assert_eq!(sizes.len(), 2);
}

/// More workflows than a shard caches by default.
const CACHED_MAX: usize = 128;

#[test]
fn workflows_that_wait_for_a_worker_keep_no_actor_and_are_offered_again() {
    const WORKFLOWS: usize = 3 * CACHED_MAX;
    let mut scenario = Scenario::new(Limits::default());
    for number in 0..WORKFLOWS {
        scenario.step(&format!("start order-{number}"));
    }
    let cached = scenario.actors();
    assert!((1..CACHED_MAX).contains(&cached), "{cached}");
    assert_eq!(scenario.offers_of(None), WORKFLOWS);
    scenario.step("wait 3s");
    assert_eq!(
        scenario.offers_of(None),
        2 * WORKFLOWS,
        "every task is offered again after the first interval"
    );
    assert_eq!(scenario.actors(), cached);
    // An evicted workflow resumes normally.
    scenario.step("take order-0");
    scenario.step("finish order-0 complete=done");
    let output = scenario.end();
    assert!(output.contains("WorkflowExecutionCompleted"), "{output}");
}

#[test]
fn rejected_offers_are_retried_with_backoff() {
    const WORKFLOWS: usize = 2 * CACHED_MAX;
    // The first was evicted, the last has an actor.
    for number in [0, WORKFLOWS - 1] {
        let mut scenario = Scenario::new(Limits::default());
        for number in 0..WORKFLOWS {
            scenario.step(&format!("start order-{number}"));
        }
        let id = &format!("order-{number}");
        let before = scenario.offers_of(Some(id));
        scenario.reject_offer(id);
        scenario.step("wait 300ms");
        assert_eq!(scenario.offers_of(Some(id)), before + 1, "{id} is offered again soon");
        scenario.reject_offer(id);
        scenario.step("wait 300ms");
        assert_eq!(scenario.offers_of(Some(id)), before + 1, "{id} is offered less often now");
        for _ in 0..20 {
            scenario.reject_offer(id);
            scenario.step("wait 1s");
        }
        let offers = scenario.offers_of(Some(id));
        assert!((before + 4..before + 9).contains(&offers), "{id} is offered {offers} times");
    }
}

/// Runs the same lines for `count` workflows.
fn run_each(scenario: &mut Scenario, count: usize, lines: &[&str]) {
    for number in 0..count {
        lines
            .iter()
            .for_each(|line| scenario.step(&line.replace("ID", &format!("order-{number}"))));
    }
}

#[test]
fn timers_fire_while_a_retry_waits_for_a_worker() {
    const WORKFLOWS: usize = 100;
    let mut scenario = Scenario::new(Limits::default());
    let lines = [
        "start ID",
        "take ID",
        "finish ID timer=nap,60s activity=a",
        "take-activity ID a",
        "fail-activity ID a",
    ];
    run_each(&mut scenario, WORKFLOWS, &lines);
    for line in ["wait 2s", "new-leader", "wait 59s"] {
        scenario.step(line);
    }
    assert_eq!(scenario.end().matches("TimerFired").count(), WORKFLOWS);
}

#[test]
fn a_retry_that_is_due_after_many_timers_is_offered() {
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, 100, &["start ID", "take ID", "finish ID timer=nap,990ms"]);
    for line in [
        "start x",
        "take x",
        "finish x activity=a activity=b",
        "take-activity x b",
        "fail-activity x b",
        "hold",
        "wait 1010ms",
    ] {
        scenario.step(line);
    }
    // Activate so many other actors that this one is evicted before it is woken.
    (0..4_000).for_each(|number| scenario.step(&format!("signal nobody-{number} hello")));
    assert!(scenario.actors() < 4_000, "the cache has overflowed");
    let before = scenario.offers_of(Some("x"));
    scenario.step("commit");
    scenario.step("wait 500ms");
    assert_eq!(scenario.offers_of(Some("x")), before + 1);
}

#[test]
fn a_new_leader_serves_calls_before_it_has_offered_all_tasks() {
    const WORKFLOWS: usize = 300;
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, WORKFLOWS, &["start ID queue=ID"]);
    let (mut shard, now) =
        (Shard::new(SlotId::all().collect()), scenario.waits_since("order-0").expect("a task"));
    shard.handle(now, Input::BecomeLeader { term: 2, seed: 7 }, &scenario.tables);
    let mut ticks = Vec::new();
    while shard.wake_at().is_some_and(|at| at <= now) {
        shard.end_tick(now, &scenario.tables);
        ticks.push(
            std::iter::from_fn(|| shard.poll())
                .filter(|output| matches!(output, Output::Offer(_)))
                .count(),
        );
    }
    assert!(ticks.iter().all(|offers| *offers <= 64), "{ticks:?}");
    assert_eq!(ticks.iter().sum::<usize>(), WORKFLOWS);
}

#[test]
fn a_new_leader_serves_calls_before_it_has_found_all_timers() {
    const WORKFLOWS: usize = 40;
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, WORKFLOWS, &["start ID", "take ID", "finish ID timer=nap,1h"]);
    scenario.step("start order");
    let now = scenario.waits_since("order").expect("a task") + Duration::from_hours(2);
    let namespace_id = scenario.tables.executions()[0].key().workflow.namespace_id.clone();
    let request = (WorkflowKey::new(&namespace_id, "order"), signal(1));

    let mut shard = Shard::new(SlotId::all().collect());
    shard.handle(now, Input::BecomeLeader { term: 2, seed: 7 }, &scenario.tables);
    shard.handle(now, Input::request(0, request), &scenario.tables);
    let mut changed = 0;
    let mut changed_before_reply = None;
    while shard.is_busy() {
        shard.end_tick(now, &scenario.tables);
        while let Some(output) = shard.poll() {
            match output {
                Output::Propose { proposal, entry, .. } => {
                    changed += entry.parts.len();
                    scenario.tables.apply(&entry).expect("a committed entry applies");
                    shard.handle(now, Input::Committed { proposal }, &scenario.tables);
                }
                Output::Reply { reply: Ok(_), .. } => changed_before_reply = Some(changed),
                _ => {}
            }
        }
    }

    assert!(changed_before_reply.expect("the signal succeeds") < WORKFLOWS / 4);
    assert_eq!(changed, WORKFLOWS + 1, "the shard is busy until every timer has fired");
}

#[test]
fn a_new_leader_scans_the_timers_only_if_some_were_written_in_the_future() {
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, 20, &["start ID", "take ID", "finish ID timer=nap,1h"]);
    scenario.step("start last");
    let now = scenario.waits_since("last").expect("a task");

    let scans = |now| {
        let mut shard = Shard::new(SlotId::all().collect());
        shard.handle(now, Input::BecomeLeader { term: 2, seed: 7 }, &scenario.tables);
        shard.find_timers(now, &scenario.tables);
        !shard.unseen.is_empty()
    };
    assert!(!scans(now));
    assert!(scans(now - Duration::from_secs(60)));
}

#[test]
fn a_change_of_leader_repeats_only_the_offers_to_its_queues() {
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, 20, &["start ID queue=ID"]);
    let (mut shard, now) =
        (Shard::new(SlotId::all().collect()), scenario.waits_since("order-19").expect("a task"));
    let mut offers_after = |input| {
        shard.handle(now, input, &scenario.tables);
        let mut offers = Vec::new();
        while shard.wake_at().is_some_and(|at| at <= now) {
            shard.end_tick(now, &scenario.tables);
            while let Some(Output::Offer(offer)) = shard.poll() {
                offers.push(offer);
            }
        }
        offers
    };
    let all = offers_after(Input::BecomeLeader { term: 2, seed: 7 });
    assert_eq!(all.len(), 20);
    let slot_of =
        |offer: &Offer| everlog_types::key::slot(&offer.run.workflow.namespace_id, &offer.queue);
    let again =
        offers_after(Input::QueuesMoved { slots: std::sync::Arc::new([slot_of(&all[3])].into()) });
    assert_eq!(again.iter().map(|offer| &offer.queue).collect::<Vec<_>>(), [&all[3].queue]);
}

/// A state holds payloads. It is read only to activate its workflow.
#[test]
fn a_new_leader_offers_pending_tasks_without_reading_a_state() {
    const WORKFLOWS: usize = 100;
    let mut scenario = Scenario::new(Limits::default());
    run_each(&mut scenario, WORKFLOWS, &["start ID"]);
    run_each(&mut scenario, 5, &["take ID", "finish ID activity=a activity=b"]);
    let (mut shard, mut now) =
        (Shard::new(SlotId::all().collect()), scenario.waits_since("order-9").expect("a task"));
    now = now + Duration::from_secs(1);
    shard.handle(now, Input::BecomeLeader { term: 2, seed: 7 }, &scenario.tables);
    let mut offered = std::collections::BTreeSet::new();
    for _ in 0..5 {
        while shard.wake_at().is_some_and(|at| at <= now) {
            shard.end_tick(now, &scenario.tables);
            assert_eq!(shard.actors(), 0);
            while let Some(Output::Offer(offer)) = shard.poll() {
                offered.insert((offer.run, offer.task));
            }
        }
        now = now + Duration::from_secs(1);
    }
    assert_eq!(offered.len(), WORKFLOWS + 5);
}

#[test]
fn an_actor_that_is_idle_for_long_is_dropped() {
    let mut scenario = Scenario::new(Limits::default());
    scenario.step("start order-1");
    scenario.step("take order-1");
    scenario.step("finish order-1 timer=nap,1h");
    assert_eq!(scenario.actors(), 1);
    scenario.step("wait 9s");
    assert_eq!(scenario.actors(), 1, "it stays cached");
    scenario.step("wait 2s");
    assert_eq!(scenario.actors(), 0, "its row wakes it");
    scenario.step("wait 3590s");
    assert_eq!(scenario.actors(), 1);
    assert!(scenario.end().contains("TimerFired"));
}

#[test]
fn a_new_leader_offers_the_updates_of_more_workflows_than_it_caches() {
    const WORKFLOWS: usize = 2 * CACHED_MAX;
    let mut scenario = Scenario::new(Limits::default());
    let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("order-{number}")).collect();
    for id in &ids {
        for line in ["start ID", "take ID", "finish ID", "send-update ID change"] {
            scenario.step(&line.replace("ID", id));
        }
    }
    scenario.step("wait 200ms");
    let before: Vec<usize> = ids.iter().map(|id| scenario.offers_of(Some(id))).collect();
    scenario.step("new-leader");
    scenario.step("wait 1s");
    let missing = ids
        .iter()
        .zip(before)
        .filter(|(id, before)| scenario.offers_of(Some(id)) == *before)
        .count();
    assert_eq!(missing, 0, "tasks that carry an update are not offered");
}

/// The timers of one namespace do not wait for all those that another has in the same second.
#[test]
fn simultaneous_timers_are_woken_as_their_namespaces_are_admitted() {
    const WORKFLOWS: usize = 200;
    let (mut shard, mut tables) = (Shard::new(SlotId::all().collect()), MemoryTables::default());
    let woken = |shard: &mut Shard, tables: &MemoryTables, now| {
        shard.end_tick(now, tables);
        let mut proposed = Vec::new();
        while let Some(output) = shard.poll() {
            if let Output::Propose { proposal, entry, .. } = output {
                proposed.push((proposal, entry));
            }
        }
        proposed
    };
    let commit =
        |shard: &mut Shard, tables: &mut MemoryTables, now, proposed: Vec<(u64, Entry)>| {
            for (proposal, entry) in proposed {
                tables.apply(&entry).expect("a committed entry applies");
                shard.handle(now, Input::Committed { proposal }, tables);
            }
        };
    let parts = |proposed: &[(u64, Entry)]| {
        proposed.iter().map(|(_, entry)| entry.parts.len()).sum::<usize>()
    };

    let (start, due) = (Time(1), Time(1) + Duration::from_secs(3600));
    shard.handle(start, Input::BecomeLeader { term: 1, seed: 7 }, &tables);
    for call in 0..=WORKFLOWS as u64 {
        let id = format!("order-{call}");
        let namespace = if call == 100 { "quiet" } else { "loud" };
        let request = StartWorkflowExecutionRequest {
            workflow_id: id.clone(),
            workflow_type: Some(WorkflowType { name: "order".into() }),
            task_queue: Some(TaskQueue { name: "orders".into(), ..TaskQueue::default() }),
            workflow_start_delay: Some(prost_types::Duration { seconds: 3600, nanos: 0 }),
            ..Default::default()
        };
        let key = WorkflowKey::new(&namespace.into(), &id);
        shard.handle(
            start,
            Input::request(call, (key, Request::Start(Box::new(request)))),
            &tables,
        );
    }
    let proposed = woken(&mut shard, &tables, start);
    assert_eq!(parts(&proposed), WORKFLOWS + 1);
    commit(&mut shard, &mut tables, start, proposed);

    tables.admitted_wakes = Some(0);
    for _ in 0..2 {
        assert_eq!(parts(&woken(&mut shard, &tables, due)), 0);
    }
    assert!(
        shard.wake_at().is_none_or(|at| at > due),
        "the shard waits for seats, and does not spin"
    );

    tables.admitted_wakes = Some(8);
    let mut batches = Vec::new();
    for _ in 0..WORKFLOWS {
        let proposed = woken(&mut shard, &tables, due);
        batches.push(parts(&proposed));
        commit(&mut shard, &mut tables, due, proposed);
    }
    assert_eq!(batches[0], batches[1] + 1, "the quiet namespace is in the first batch");
    assert!(batches[1..].iter().all(|woken| *woken <= 8), "{batches:?}");
    assert_eq!(batches.iter().sum::<usize>(), WORKFLOWS + 1);
}

/// Rows determine disk writes, so this snapshot counts each one.
#[test]
fn rows_written_by_a_workflow() {
    let (mut scenario, mut before, mut table) =
        (Scenario::new(Limits::default()), Written::default(), String::new());
    for step in [
        "start order-1",
        "signal order-1 name=paid",
        "take order-1",
        "finish order-1 activity=charge",
        "take-activity order-1",
        "complete-activity order-1 charge ok",
        "take order-1",
        "finish order-1 complete=done",
        "delete order-1",
    ] {
        scenario.step(step);
        let now = scenario.written();
        let (rows, bytes) = (now.rows - before.rows, now.bytes - before.bytes);
        let removed = now.removed - before.removed;
        table += &format!("{step:32} {rows:2} rows, {bytes:4} bytes, {removed:2} removed\n");
        before = now;
    }
    expect![[r#"
        start order-1                    15 rows, 2583 bytes,  0 removed
        signal order-1 name=paid          2 rows,  795 bytes,  0 removed
        take order-1                      0 rows,    0 bytes,  0 removed
        finish order-1 activity=charge    7 rows, 2346 bytes,  2 removed
        take-activity order-1             0 rows,    0 bytes,  0 removed
        complete-activity order-1 charge ok  4 rows, 1218 bytes,  2 removed
        take order-1                      0 rows,    0 bytes,  0 removed
        finish order-1 complete=done     20 rows, 3196 bytes, 11 removed
        delete order-1                    0 rows,    0 bytes, 24 removed
    "#]]
    .assert_eq(&table);
}
