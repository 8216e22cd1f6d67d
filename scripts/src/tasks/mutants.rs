//! `cargo x mutants`: mutation testing with hand-written bugs.
//!
//! Each mutant is compiled in and inactive until it is selected by name. With a mutant active, the tests that are
//! meant to catch it must fail. The control, the same programs without a mutant, is `cargo x sim` and `cargo test`.
//!
//! The engine's mutants are in every build with debug assertions, and the simulation catches them. The store's are in
//! its unit tests only, and the simulated power cuts catch them.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};

use crate::{
    process::{output, stream, watch},
    tally::Tally,
    tasks::{ci::SHORT, sim},
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

/// Mutants that take hundreds of seeds to catch. The short run skips them.
const RARELY_TRIGGERED: &[&str] = &["message_dedupe_lost"];
const SIM_TIMEOUT: Duration = Duration::from_secs(600);

const STORE_MUTANTS: &str = "raft-store/src/mutant.rs";
const STORE_TESTS: &str = "package(everlog-raft-store) & test(power_cut)";
/// nextest's exit code when a test has failed, as opposed to the build.
const TEST_RUN_FAILED: i32 = 100;

/// Runs all mutants, or those that the arguments name.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let is_short = arguments == [SHORT];
    let is_selected = |name: &&str| is_short || arguments.is_empty() || arguments.iter().any(|it| it == name);
    let mut tally = Tally::default();

    let simulator = tools::ci_binary(workspace, sim::PROGRAM)?;
    let list = output(Command::new(&simulator).arg("--list-mutants"))?;
    // Each line is a name and a description.
    let of_engine: Vec<&str> = list.lines().filter_map(|line| line.split_whitespace().next()).collect();
    let source = workspace.read(STORE_MUTANTS)?;
    let of_store = variants(&source);
    ensure!(!of_engine.is_empty() && !of_store.is_empty(), "a list of mutants is empty");

    for name in of_engine.into_iter().filter(is_selected) {
        if is_short && RARELY_TRIGGERED.contains(&name) {
            tally.skip(&format!("{name} is part of the full run"));
            continue;
        }
        // Only a reported violation counts: a simulator that crashes has caught nothing.
        let (mut is_reported, report) = (false, format!("caught {name} after "));
        let status = stream(Command::new(&simulator).args(["--mutant", name]), SIM_TIMEOUT, |line| {
            is_reported |= line.starts_with(&report);
        })?;
        tally.check(is_reported && status.success(), format!("mutants: {name} was not caught"));
    }
    for name in of_store.into_iter().filter(is_selected) {
        let mut tests = tools::nextest(workspace)?;
        tests.args([
            "run",
            "--package=everlog-raft-store",
            "--max-fail=1:immediate",
            "--run-ignored=all",
            "--filterset",
            STORE_TESTS,
        ]);
        // The failure is expected, so it is not shown. An unknown name also fails the tests, but is no catch.
        let mut is_known = true;
        let status = watch(tests.env("EVERLOG_MUTANT", name), BUILD_TIMEOUT, |line| {
            is_known &= !line.contains("unknown mutant");
        })?;
        let is_caught = is_known && status.code() == Some(TEST_RUN_FAILED);
        println!("    {} {name}", if is_caught { "caught" } else { "missed" });
        tally.check(is_caught, format!("mutants: {name} was not caught"));
    }
    Ok(tally)
}

/// The variants of the first enum in a source file.
fn variants(source: &str) -> Vec<&str> {
    let body = source.lines().skip_while(|line| !line.contains("enum ")).take_while(|line| *line != "}");
    body.filter_map(|line| line.trim().strip_suffix(',')).filter(|line| !line.starts_with("//")).collect()
}
