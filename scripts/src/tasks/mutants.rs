//! `cargo x mutants`: mutation testing with hand-written bugs.
//!
//! Each mutant is compiled in and inactive until it is selected by name. With a mutant active, the
//! tests that are meant to catch it must fail. As a control, the same seed or the same tests must
//! pass without it.
//!
//! The mutants of the engine and of the node are in every build with debug assertions, and their
//! simulations catch them. The store's are in its unit tests only, and the simulated power cuts
//! catch them.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};

use crate::{
    process::{output, stream, succeeds, watch},
    tally::Tally,
    tasks::{node_sim, sim},
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

const SIM_TIMEOUT: Duration = Duration::from_secs(600);

/// The plans that can trigger each of the node's mutants. Skipping the others saves time, and
/// changes no check.
const NODE_PLANS: &[(&str, &[&str])] = &[
    ("list_key_not_unique", &["3 nodes"]),
    ("damaged_store_discarded", &["3 nodes", "BitRot on m1 m2 m3"]),
    ("lost_quorum_continues", &["3 nodes", "EmptyDirectory on m1 m2"]),
    ("damage_forgotten", &["3 nodes", "BitRot"]),
    ("empty_timeline_displaces", &["3 nodes", "CopiedDirectory on m1 m2"]),
    ("learner_keeps_lost_entries", &["5 nodes", "3 replicas", "RolledBackCluster"]),
    ("history_not_repaired", &["3 nodes", "HistoryRot"]),
    ("history_gap_served", &["3 nodes", "HistoryLoss"]),
    ("snapshot_for_dead_member", &["3 nodes", "every 10 entries", "LongOutage"]),
    ("removal_ignores_shards", &["5 nodes", "3 replicas", "LostMachine", "CopiedDirectory"]),
    ("cursor_survives_rollback", &["3 nodes", "RolledBackDirectory on m1 m2 m3"]),
    ("readiness_needs_all_shards", &["5 nodes", "3 replicas", "Kill"]),
    ("read_without_quorum", &["3 nodes", "StaleLeader"]),
    ("confirmed_after_newer_vote", &["3 nodes", "StaleLeader"]),
    ("heartbeats_share_threads", &["3 nodes", "BusyNode"]),
    ("undelivered_task_dropped", &["3 nodes", "Backlog"]),
    ("dispatch_without_quorum", &["3 nodes", "Backlog"]),
    ("earliest_clock_guessed", &["3 nodes", "BootWithWrongClock(-2592000000)"]),
    ("wrong_node_kept", &["3 nodes", "SwappedAddresses"]),
];

const STORE_MUTANTS: &str = "raft-store/src/mutant.rs";
const STORE_TESTS: &str = "package(everlog-raft-store) & test(power_cut)";
/// nextest's exit code when a test has failed, as opposed to the build.
const TEST_RUN_FAILED: i32 = 100;

/// Runs all mutants, or those that the arguments name.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let is_selected = |name: &&str| arguments.is_empty() || arguments.iter().any(|it| it == name);
    let mut tally = Tally::default();

    let simulator = tools::ci_binary(workspace, sim::PROGRAM)?;
    let node_simulator = node_sim::optimized_binary(workspace)?;
    let (of_engine, of_node) = (list(&simulator)?, list(&node_simulator)?);
    let source = workspace.read(STORE_MUTANTS)?;
    let of_store = variants(&source);
    ensure!(
        !of_engine.is_empty() && !of_node.is_empty() && !of_store.is_empty(),
        "a list of mutants is empty"
    );

    for name in of_engine.iter().map(String::as_str).filter(is_selected) {
        let seed = catching_seed(&mut Command::new(&simulator), name)?;
        let is_caught =
            seed.is_some_and(|seed| succeeds(Command::new(&simulator).args(["--seed", &seed])));
        tally.check(is_caught, format!("mutants: {name} was not caught"));
    }
    for name in of_node.iter().map(String::as_str).filter(is_selected) {
        let texts =
            NODE_PLANS.iter().filter(|(mutant, _)| *mutant == name).flat_map(|(_, texts)| *texts);
        let mut command = Command::new(&node_simulator);
        command.args(texts.flat_map(|text| ["--having", text]));
        // This simulator runs the control itself.
        tally.check(
            catching_seed(&mut command, name)?.is_some(),
            format!("mutants: {name} was not caught"),
        );
    }

    let of_store: Vec<&str> = of_store.into_iter().filter(is_selected).collect();
    if !of_store.is_empty() {
        tally.add(Tally::of("mutants", &mut store_tests(workspace)?)?);
    }
    for name in of_store {
        // The failure is expected, so it is not shown. An unknown name also fails the tests, but is
        // no catch.
        let mut is_known = true;
        let status =
            watch(store_tests(workspace)?.env("EVERLOG_MUTANT", name), BUILD_TIMEOUT, |line| {
                is_known &= !line.contains("unknown mutant");
            })?;
        let is_caught = is_known && status.code() == Some(TEST_RUN_FAILED);
        println!("    {} {name}", if is_caught { "caught" } else { "missed" });
        tally.check(is_caught, format!("mutants: {name} was not caught"));
    }
    Ok(tally.not_empty("mutants"))
}

/// The names of a simulator's mutants.
fn list(simulator: &Path) -> Result<Vec<String>> {
    let lines = output(Command::new(simulator).arg("--list-mutants"))?;
    // Each line is a name and a description.
    Ok(lines.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect())
}

/// The seed with which a simulator reports a violation. One that crashes has caught nothing.
fn catching_seed(simulator: &mut Command, mutant: &str) -> Result<Option<String>> {
    let mut seed = None;
    let status = stream(simulator.args(["--mutant", mutant]), SIM_TIMEOUT, |line| {
        if let Some((number, _)) = line.strip_prefix("seed ").and_then(|rest| rest.split_once(": "))
        {
            seed = Some(number.to_owned());
        }
    })?;
    Ok(if status.success() { seed } else { None })
}

fn store_tests(workspace: &Workspace) -> Result<Command> {
    let mut tests = tools::nextest(workspace)?;
    tests.args([
        "run",
        "--package=everlog-raft-store",
        "--max-fail=1:immediate",
        "--run-ignored=all",
    ]);
    tests.args(["--filterset", STORE_TESTS]);
    Ok(tests)
}

/// The variants of the first enum in a source file.
fn variants(source: &str) -> Vec<&str> {
    let body =
        source.lines().skip_while(|line| !line.contains("enum ")).take_while(|line| *line != "}");
    body.filter_map(|line| line.trim().strip_suffix(','))
        .filter(|line| !line.starts_with("//"))
        .collect()
}
