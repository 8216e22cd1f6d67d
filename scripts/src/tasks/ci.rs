//! `cargo x ci`: the gate that every change must pass. `--full` adds every other suite.
//!
//! The gate uses only the profile `dev`, and so the libraries that `cargo test` has built. The
//! other parts test an optimized server with all Cargo features. A part that is named runs alone.
//! Every part runs even after a failure, so that one run shows all problems, and the output of
//! failed tests is repeated at the end.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::{
    Run,
    tally::Tally,
    tasks::{
        chaos, client, cluster, conformance, deny, features, fuzz, fuzz_readers, lint, mutants,
        node_sim, package, power_cut, protos, purity, release, sim, slow, tidy, upgrade,
    },
    workspace::Workspace,
};

/// The tests that may be skipped. Any other skip is a failure.
const ALLOWED_SKIPS: &str = ".config/allowed-skips.txt";

/// The name of a part, its task, and the task's arguments.
type Part = (&'static str, Run, &'static [&'static str]);

/// At most 15 minutes on two cores after a change to the engine, and 35 on a new machine.
const GATE: &[Part] = &[
    ("test", cargo_test, &[]),
    ("tidy", tidy::run, &[]),
    ("purity", purity::run, &[]),
    ("protos", protos::run, &["--check"]),
    ("features", features::run, &[]),
    ("processes", cluster::unoptimized, &["chaos::", "dir::"]),
    ("recorded", conformance::unoptimized, &["selftest", "differential", "idempotency"]),
    ("local", conformance::unoptimized, &["chaos/test_commands.py"]),
    ("formats", release::unoptimized, &["-k", "test_stability.py"]),
    ("engine-seeds", sim::unoptimized, &["--seeds", "20"]),
    ("node-seeds", node_sim::unoptimized, &["--seeds=1", "--twice=0"]),
    ("failed-seeds", node_sim::unoptimized, &["--regressions", "--twice=0"]),
    ("clippy", lint::sources, &[]),
    ("rustdoc", lint::rustdoc, &[]),
];

/// Each at most 30 minutes on two cores.
const FULL: &[Part] = &[
    ("lint", lint::run, &[]),
    ("macos", lint::macos, &[]),
    ("deny", deny::run, &[]),
    ("slow", slow::run, &[]),
    ("cluster-1", cluster::run, &["--partition=count:1/2", "--", "--skip", "every_combination"]),
    ("cluster-2", cluster::run, &["--partition=count:2/2", "--", "--skip", "every_combination"]),
    ("repair", cluster::run, &["every_combination"]),
    ("client", client::run, &[]),
    ("chaos", chaos::run, &[]),
    ("kit-seeds", chaos::kit, &["--skip", "guide::"]),
    ("guide-seeds", chaos::kit, &["guide::"]),
    ("bugs", conformance::run, &["chaos"]),
    ("fuzz", fuzz::run, &[]),
    ("fuzz-readers", fuzz_readers::run, &[]),
    ("upgrade", upgrade::run, &[]),
    ("power-cut", power_cut::run, &[]),
    ("sim", sim::run, &[]),
    ("node-sim-1", node_sim::fresh_quarter, &["0"]),
    ("node-sim-2", node_sim::fresh_quarter, &["1"]),
    ("node-sim-3", node_sim::fresh_quarter, &["2"]),
    ("node-sim-4", node_sim::fresh_quarter, &["3"]),
    ("regressions", node_sim::all_regressions, &["--regressions=8"]),
    ("mutants", mutants::run, &[]),
    ("cli", conformance::run, &["cli"]),
    ("live", conformance::run, &["--live", "differential", "cli"]),
    ("sdk", conformance::run, &["sdk"]),
    ("sdk-cluster", conformance::run, &["--nodes=3", "sdk", "cli"]),
    ("replay", conformance::run, &["--live", "replay", "examples"]),
    ("security", conformance::run, &["security"]),
    ("largest-1", conformance::run, &["--partition=1/3", "largest"]),
    ("largest-2", conformance::run, &["--partition=2/3", "largest"]),
    ("largest-3", conformance::run, &["--partition=3/3", "largest"]),
    ("migration", conformance::run, &["newer", "migration"]),
    ("ui", conformance::run, &["ui"]),
    ("operations", conformance::run, &["operations"]),
    ("flood", conformance::run, &["flood"]),
    ("fields", conformance::run, &["fields"]),
    ("package", package::run, &[]),
    (
        "documents",
        release::without_packages,
        &["-k", "short or test_guides.py or test_operations.py or test_tutorials.py"],
    ),
    (
        "release-deployments",
        release::run,
        &["-k", "not short and (test_chart.py or test_compose.py)"],
    ),
    (
        "release-packages",
        release::run,
        &[
            "-k",
            "not (short or test_guides.py or test_operations.py or test_tutorials.py \
             or test_chart.py or test_compose.py)",
        ],
    ),
];

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let parts = select(arguments)?;
    let allowed_skips = workspace.read(ALLOWED_SKIPS)?;

    let mut total = Tally::default();
    let mut table = Vec::new();
    for (name, run, arguments) in parts {
        println!("=== {name}");
        let started = Instant::now();
        let arguments: Vec<String> =
            arguments.iter().map(|&argument| argument.to_owned()).collect();
        let mut tally = run(workspace, &arguments)
            .unwrap_or_else(|error| Tally::failure(format!("{name}: {error:#}")))
            .not_empty(name);
        reject_unlisted_skips(name, &mut tally, &allowed_skips);

        let Tally { passed, skipped, .. } = tally;
        let failed = tally.failed();
        let seconds = started.elapsed().as_secs();
        table.push(format!(
            "{name:20} {passed:6} ok {failed:4} failed {skipped:4} skipped {seconds:5} s"
        ));
        total.add(tally);
    }

    for excerpt in &total.excerpts {
        println!("{excerpt}");
    }
    println!("=== all");
    for line in table {
        println!("    {line}");
    }
    Ok(total)
}

fn select(arguments: &[String]) -> Result<Vec<Part>> {
    let all = [GATE, FULL].concat();
    match arguments {
        [] => return Ok(GATE.to_vec()),
        [flag] if flag == "--full" => return Ok(all),
        _ => {}
    }

    let named = |name: &String| {
        all.iter().copied().find(|part| part.0 == name).with_context(|| {
            let [gate, full] = [GATE, FULL].map(|parts| names(parts).join(" "));
            format!("no part `{name}`; usage: cargo x ci [--full] [PART ...]\n  the gate: {gate}\n  --full adds: {full}")
        })
    };
    arguments.iter().filter(|argument| *argument != "--full").map(named).collect()
}

fn names(parts: &[Part]) -> Vec<&'static str> {
    parts.iter().map(|part| part.0).collect()
}

/// Adds a failure for each skipped test that is not a line of `allowed`.
fn reject_unlisted_skips(part: &str, tally: &mut Tally, allowed: &str) {
    for skip in &tally.skips {
        let is_listed =
            |name: &str| skip.strip_prefix(name).is_some_and(|reason| reason.starts_with(": "));
        if !allowed.lines().any(is_listed) {
            tally
                .failures
                .push(format!("{part}: a skip that {ALLOWED_SKIPS} does not list: {skip}"));
        }
    }

    let unnamed = tally.skipped.saturating_sub(tally.skips.len() as u64);
    if unnamed > 0 {
        tally.failures.push(format!("{part}: {unnamed} tests were skipped without being named"));
    }
}

/// Plain `cargo test`. The tests that it ignores are not skipped: the parts `cluster-*` and `slow`
/// run them.
fn cargo_test(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let tally = Tally::of("test", &mut workspace.cargo(["test", "--no-fail-fast"]))?;
    Ok(Tally { skipped: 0, ..tally })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_listed_skip_passes() -> Result<()> {
        let failures = |output: &str| {
            let mut tally = Tally::of("part", Command::new("echo").arg(output))?;
            reject_unlisted_skips("part", &mut tally, "# A comment.\n\nsuite: go\n");
            anyhow::Ok(tally.failed())
        };
        assert_eq!(failures("skipped: suite: go: no compiler\n1 passed, 0 failed, 1 skipped")?, 0);
        assert_eq!(
            failures("skipped: suite: gopher: no compiler\n1 passed, 0 failed, 1 skipped")?,
            1
        );
        assert_eq!(failures("skipped: suite: go: no compiler\n1 passed, 0 failed, 2 skipped")?, 1);
        Ok(())
    }

    #[test]
    fn every_conformance_suite_belongs_to_a_part() -> Result<()> {
        let files = Workspace::find()?.files_in("tests/conformance")?;
        let suites: Vec<&str> = files
            .iter()
            .filter_map(|file| file.strip_prefix("tests/conformance/")?.split_once("/test_"))
            .map(|(suite, _)| suite)
            .filter(|suite| !suite.ends_with("__pycache__"))
            .collect();
        assert!(suites.contains(&"differential"), "the suites have moved");

        for suite in suites {
            assert!(
                GATE.iter().chain(FULL).any(|part| part.2.contains(&suite)),
                "no part runs {suite}"
            );
        }
        Ok(())
    }

    #[test]
    fn the_workflow_has_a_job_for_every_part() -> Result<()> {
        let workflow = Workspace::find()?.read(".github/workflows/full.yml")?;
        let (_, matrix) = workflow.split_once(" part:\n").context("no matrix")?;
        let jobs: Vec<&str> =
            matrix.lines().map_while(|line| line.trim().strip_prefix("- ")).collect();
        assert_eq!(jobs, names(FULL));
        Ok(())
    }
}
