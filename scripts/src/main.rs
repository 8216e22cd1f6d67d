//! `cargo x`: the development tasks that plain Cargo does not cover (the xtask pattern). Developers
//! and CI run the same commands.
//!
//! A task is a function from its arguments to a [`Tally`]. The last line of output is always
//! `N passed, N failed, N skipped`, and the exit code is non-zero if anything failed.

// A binary exports nothing, so this lint has nothing to report.
#![allow(unreachable_pub)]

use std::{env, process::ExitCode};

use anyhow::Result;

use crate::{
    tally::{FAILED, Tally},
    workspace::Workspace,
};

mod chart;
mod process;
mod tally;
mod tasks;
mod tools;
mod tree;
mod workspace;

type Run = fn(&Workspace, &[String]) -> Result<Tally>;

/// The name, summary and function of each subcommand.
const TASKS: &[(&str, &str, Run)] = &[
    ("ci", "the gate that a change must pass [--full | --nightly | PART ...]", tasks::ci::run),
    ("fmt", "format the sources [--check]", tasks::fmt::run),
    ("lint", "the linters of all languages, with warnings as errors", tasks::lint::run),
    ("tidy", "repository rules: dead files, file sizes, dependency layers", tasks::tidy::run),
    ("purity", "the engine has no side effects", tasks::purity::run),
    ("features", "all Cargo commands share one build of each dependency", tasks::features::run),
    ("deny", "licences, sources and advisories of dependencies", tasks::deny::run),
    ("protos", "regenerate the protobuf code [--check]", tasks::protos::run),
    (
        "package",
        "a new project works with the packaged crates, offline [--short]",
        tasks::package::run,
    ),
    ("power-cut", "power-loss tests on real files [CUTS [SEED]]", tasks::power_cut::run),
    (
        "sim",
        "deterministic simulation of the engine [--release] [--seeds N] [--seed S]",
        tasks::sim::run,
    ),
    ("node-sim", "deterministic simulation of whole nodes [--help]", tasks::node_sim::run),
    ("mutants", "every injected bug is caught [NAME ...]", tasks::mutants::run),
    (
        "slow",
        "the slow tests that `cargo test` leaves out, except the process tests",
        tasks::slow::run,
    ),
    ("cluster", "process tests: crashes, partitions, disk faults [TEST ...]", tasks::cluster::run),
    ("chaos", "a mixed workload while leaders are killed [--seconds N]", tasks::chaos::run),
    ("fuzz", "fuzz the API of three nodes [--seconds N] [--seed S]", tasks::fuzz::run),
    (
        "fuzz-readers",
        "coverage-guided fuzzing of parsers [SECONDS [TARGET ...]]",
        tasks::fuzz_readers::run,
    ),
    ("client", "the tests of the Rust client against three nodes [TEST ...]", tasks::client::run),
    (
        "conformance",
        "the official SDKs and CLI, and comparison with Temporal",
        tasks::conformance::run,
    ),
    (
        "upgrade",
        "rolling upgrades and rollbacks, from the latest release [--short]",
        tasks::upgrade::run,
    ),
    (
        "release",
        "build the packages, and test them, the chart and the documents [--short | --dist]",
        tasks::release::run,
    ),
    ("soak", "two hours of load and crashes on a release build [--minutes N]", tasks::soak::run),
    ("bench", "end-to-end benchmarks against Temporal and Restate [--help]", tasks::bench::run),
];

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1);
    let Some((name, _, run)) =
        arguments.next().and_then(|word| TASKS.iter().find(|task| task.0 == word))
    else {
        usage();
        return ExitCode::from(2);
    };
    let arguments: Vec<String> = arguments.collect();
    let tally = Workspace::find()
        .and_then(|workspace| run(&workspace, &arguments))
        .unwrap_or_else(|error| Tally::failure(format!("{name}: {error:#}")));
    for failure in &tally.failures {
        println!("{FAILED}{failure}");
    }
    println!("{tally}");
    if tally.failed() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn usage() {
    eprintln!("usage: cargo x TASK [ARGUMENT ...]\n");
    for (name, summary, _) in TASKS {
        eprintln!("  {name:13} {summary}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contributing_guide_lists_every_task() {
        let document = Workspace::find()
            .and_then(|workspace| workspace.read("CONTRIBUTING.md"))
            .expect("it exists");
        let (_, rest) = document.split_once("| task | what it does |").expect("it has the table");
        let rows = rest.trim_start().lines().skip(1).take_while(|line| line.starts_with('|'));
        let listed: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        assert_eq!(listed, TASKS.iter().map(|task| task.0).collect::<Vec<_>>());
    }
}
