//! The cost of a call does not grow with what else is there.
//!
//! For each dimension, two nodes in this process serve the calls of `calls.txt` at the sizes N and
//! 4N. The test counts the rows and bytes that a node reads and writes, and the allocations and
//! file reads of the whole process. A call may cost more at 4N only if `ARCHITECTURE.md` says so.
//!
//! Background work adds to the counts at random, so a cost has grown only if it has in each of
//! several rounds.

// It counts file reads through `/proc`.
#![cfg(target_os = "linux")]

mod node;
mod script;

use std::{
    alloc::System,
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::LazyLock,
};

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::sync::Mutex;

use self::{node::Node, script::Line};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;
/// The allocator counts for the whole process.
static ALONE: Mutex<()> = Mutex::const_new(());
static DOCUMENT: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string("../../ARCHITECTURE.md").expect("the document"));

const N: u64 = 60;
const ROUNDS_MAX: usize = 8;
/// The counters, each with the growth from N to 4N that is still constant. A tenth of the cost at N
/// is added.
const COUNTERS: [(&str, u64); 7] = [
    ("rows read", N),
    ("bytes read", 100 * N),
    ("rows written", N),
    ("bytes written", 100 * N),
    ("bytes read from files", 10_000 * N),
    ("allocations", 2 * N),
    ("bytes allocated", 400 * N),
];

type Cost = [u64; COUNTERS.len()];

/// The way in which a dimension grows by one unit. Each text is in the language of the script.
#[derive(Clone, Copy)]
enum Unit {
    /// Calls that add to the node.
    Stored(&'static str),
    /// Calls that add to the workflow which the script uses.
    Sent(&'static str),
    /// A command of that workflow.
    Command(&'static str),
    /// A kilobyte in the inputs of one of its pending activities, and of a standalone activity.
    Kilobyte,
    /// A tenth of a checkpoint in which that workflow has changed. Its history is the same at both
    /// sizes.
    Age,
}

macro_rules! dimensions {
    ($($name:ident: $unit:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
        async fn $name() {
            check(&stringify!($name).replace('_', " "), $unit).await;
        }
    )*};
}

dimensions! {
    stored_workflows: Unit::Stored("StartWorkflowExecution workflow_id: $new $on_idle ; TerminateWorkflowExecution workflow_execution { workflow_id: $last }");
    backlog: Unit::Stored("StartWorkflowExecution workflow_id: $new $on_idle priority { fairness_key: $last } ; StartActivityExecution activity_id: $new $activity task_queue { name: 'idle' }");
    runs_of_one_id: Unit::Stored("StartWorkflowExecution workflow_id: $w $on_idle ; TerminateWorkflowExecution workflow_$execution");
    queues: Unit::Stored("StartWorkflowExecution workflow_id: $new workflow_type { name: 'T' } task_queue { name: $last }");
    namespaces: Unit::Stored("RegisterNamespace namespace: $new workflow_execution_retention_period $day");
    schedules: Unit::Stored("CreateSchedule schedule_id: $new $schedule");
    history_length: Unit::Sent("SignalWorkflowExecution workflow_$execution signal_name: 's'");
    pending_activities: Unit::Command("$schedule_activity activity_id: $new task_queue { name: 'wide' } } }");
    pending_children: Unit::Command("$start_child workflow_id: $new } }");
    pending_timers: Unit::Command("$start_timer timer_id: $new start_to_fire_timeout $day } }");
    payload_size: Unit::Kilobyte;
    age: Unit::Age;
}

/// The counts include the test's client, and the debug assertions. Lower a limit when its count
/// falls.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_step_and_a_query_stay_within_their_allocations() {
    let _alone = ALONE.lock().await;
    let node = Node::start().await;
    let [step, query] = allocations_of_a_step_and_a_query(&node).await;
    node.stop().await;

    assert!(step <= 880 && query <= 420, "{step} allocations for a step, and {query} for a query");
}

/// The longest way: one node leads the workflow's shard, another owns its queue, and the worker
/// calls the third. The counts are those of all three.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn with_spread_leaders_a_step_and_a_query_stay_within_their_allocations() {
    let _alone = ALONE.lock().await;
    let nodes = Node::start_cluster(3).await;
    let called = nodes.iter().find(|node| node.led_shards() == [1]).expect("a leader");
    let [step, query] = allocations_of_a_step_and_a_query(called).await;
    futures::future::join_all(nodes.into_iter().map(Node::stop)).await;

    assert!(
        step <= 1_800 && query <= 570,
        "{step} allocations for a step, and {query} for a query"
    );
}

/// The least of several rounds, because background work adds to them at random.
async fn allocations_of_a_step_and_a_query(node: &Node) -> [u64; 2] {
    const STEP: &str = "$take_sticky ; $complete_sticky $schedule_activity activity_id: $new $queue } } ; \
                        PollActivityTaskQueue $queue ; RespondActivityTaskCompleted";
    const QUERY: &str = "QueryWorkflow $execution query { query_type: 'q' } & $take_sticky ; \
                         RespondQueryTaskCompleted completed_type: QUERY_RESULT_TYPE_ANSWERED";
    let least_allocations = async |calls| {
        let mut least = u64::MAX;
        for _ in 0..8 * ROUNDS_MAX {
            least = least.min(node.run(calls).await[5]);
        }
        least
    };

    node.set("queue", format!("task_queue {{ name: {} }}", node.name_in_last_shard()));
    node.run("StartWorkflowExecution workflow_id: $w workflow_type { name: 'W' } $queue").await;
    // A sticky queue gets tasks once it has been polled.
    node.run(
        "$take_sticky ; $complete_sticky & \
         await quiet ; PollWorkflowTaskQueue $queue ; $complete_sticky ; $signal",
    )
    .await;
    node.run("$signal").await;
    let step = least_allocations(STEP).await;

    node.run("$take_sticky ; $complete_sticky").await;
    [step, least_allocations(QUERY).await]
}

async fn check(dimension: &str, unit: Unit) {
    let _alone = ALONE.lock().await;
    let (small, large) = (filled(unit, N).await, filled(unit, 4 * N).await);
    let compare = async || -> BTreeMap<_, _> {
        let (small, large) = (round(&small, unit, N).await, round(&large, unit, 4 * N).await);
        small.iter().filter_map(|(name, cost)| Some((*name, growth(cost, &large[name])?))).collect()
    };
    let (mut grown, declared) = (compare().await, declared_linear(dimension));
    let controls = [
        "Backup",
        "ResetWorkflowExecution",
        "a list without an index",
        "CountSchedules",
        "RegisterNamespace",
    ];
    let has_control = !matches!(unit, Unit::Age);
    assert!(
        !has_control || controls.iter().any(|name| grown.contains_key(name)),
        "the counters show no growth"
    );
    for _ in 1..ROUNDS_MAX {
        if grown.keys().any(|name| !declared.contains(name)) {
            grown =
                compare().await.into_iter().filter(|(name, _)| grown.contains_key(name)).collect();
        }
    }
    tokio::join!(small.stop(), large.stop());
    grown.retain(|name, _| !declared.contains(name));
    assert!(
        grown.is_empty(),
        "ARCHITECTURE.md does not declare these linear in {dimension}: {grown:#?}"
    );
}

async fn filled(unit: Unit, size: u64) -> Node {
    let node = Node::start().await;
    if let Unit::Stored(calls) = unit {
        for _ in 0..size {
            node.run(calls).await;
        }
    }
    node
}

/// Runs the script, and returns the cost of each line.
async fn round(node: &Node, unit: Unit, size: u64) -> BTreeMap<&'static str, Cost> {
    let mut costs = BTreeMap::new();
    let repeated = |text, separator| vec![text; size as usize].join(separator);
    node.set(
        "commands",
        if let Unit::Command(command) = unit { repeated(command, " ") } else { String::new() },
    );
    node.set("data", "x".repeat(if let Unit::Kilobyte = unit { 1_000 * size as usize } else { 1 }));
    for line in script::lines() {
        match (line, unit) {
            (Line::Grow, Unit::Sent(calls)) => drop(node.run(&repeated(calls, " ; ")).await),
            (Line::Grow, Unit::Age) => grow_old(node, size / 10).await,
            (Line::Setup(calls), _) => drop(node.run(calls).await),
            (Line::Measured { name, calls }, _) => drop(costs.insert(name, node.run(calls).await)),
            _ => {}
        }
    }
    if let Unit::Age = unit {
        assert!(costs.values().any(|cost| cost[4] > 0), "the counters show no read from a file");
    }
    costs
}

/// Spreads a fixed number of signals over some checkpoints.
async fn grow_old(node: &Node, checkpoints: u64) {
    const SIGNALS: u64 = 4 * N / 10;
    for number in 0..SIGNALS {
        if number.is_multiple_of(SIGNALS / checkpoints) {
            for _ in 0..SIGNALS / checkpoints {
                node.run("$signal").await;
            }
        }
        node.checkpoint().await;
    }
}

/// Describes the counters that have grown, if any.
fn growth(small: &Cost, large: &Cost) -> Option<String> {
    let counters = COUNTERS.iter().zip(small.iter().zip(large));
    let grown = counters
        .filter(|((_, tolerance), (small, large))| **large > *small + *small / 10 + tolerance);
    let grown: Vec<_> =
        grown.map(|((name, _), (small, large))| format!("{small} to {large} {name}")).collect();
    (!grown.is_empty()).then(|| grown.join(", "))
}

/// The names in those rows of the document's table of calls that list a dimension.
fn declared_linear(dimension: &str) -> BTreeSet<&'static str> {
    let (_, table) = DOCUMENT.split_once("| calls | linear in |").expect("the table of calls");
    let lines = table.lines().take_while(|line| !line.is_empty());
    let rows = lines.filter(|line| line.starts_with("| `"));
    let cells = rows.map(|row| row.split('|').collect::<Vec<_>>());
    let matching = cells
        .filter(|cells| cells[2].contains(&format!(" {dimension}")) || cells[2].trim() == "all");
    matching.flat_map(|cells| cells[1].split('`').skip(1).step_by(2)).collect()
}

#[test]
fn every_method_is_measured_or_exempt_and_every_declaration_names_a_line() {
    let (mut names, mut words) = (BTreeSet::new(), BTreeSet::new());
    for line in script::lines() {
        if let Line::Measured { name, .. } = line {
            assert!(names.insert(name), "{name} needs a label");
        }
        if let Line::Measured { calls, .. } | Line::Exempt(calls) = line {
            words.extend(calls.split(' '));
        }
    }
    let missing: Vec<_> =
        node::methods().into_keys().filter(|method| !words.contains(&**method)).collect();
    assert!(missing.is_empty(), "calls.txt lacks {missing:?}");
    assert_eq!(&declared_linear("") - &names, BTreeSet::new());
}
