//! `cargo x`: every chore of the project, so that a newcomer and a build machine type the same words.
//!
//! A chore is a function from its arguments to a [`Tally`]: how many tests passed and how many failed.
//! `cargo x ci` runs all that a change must pass, one after the other, and ends with one line that
//! counts every test that ran. A part that ran nothing counts as a failure, because a silent part is
//! how a test suite rots.

// Nothing is reachable from outside a program, so here the lint says nothing.
#![allow(unreachable_pub)]

use std::{env, process::ExitCode};

use anyhow::Result;

use crate::{
    tally::{FAILED, Tally},
    workspace::Workspace,
};

mod process;
mod server;
mod tally;
mod tasks;
mod tools;
mod workspace;

/// One word after `cargo x`.
struct Task {
    name: &'static str,
    about: &'static str,
    run: fn(&Workspace, &[String]) -> Result<Tally>,
}

const CHORES: &[Task] = &[
    Task { name: "test", about: "the tests that need nothing but Rust", run: tasks::test::run },
    Task { name: "ci", about: "everything a change must pass [--full]", run: tasks::test::run_all },
    Task { name: "fmt", about: "format the sources (--check: only say what differs)", run: tasks::fmt::run },
    Task {
        name: "lint",
        about: "formatting, clippy and cargo doc, warnings rejected",
        run: tasks::lint::run,
    },
    Task {
        name: "tidy",
        about: "what no compiler checks: banned words, long files, layers",
        run: tasks::tidy::run,
    },
    Task { name: "purity", about: "the engine performs no effect", run: tasks::purity::run },
    Task { name: "deny", about: "licences, sources and known faults of dependencies", run: tasks::deny::run },
    Task { name: "unit", about: "unit and scenario tests of all crates", run: tasks::unit::run },
    Task { name: "power-cut", about: "the log survives a loss of power", run: tasks::power_cut::run },
    Task { name: "sim", about: "seeded simulation [--seeds N] [--seed S]", run: tasks::sim::run },
    Task { name: "planted", about: "each planted bug is caught", run: tasks::mutant::run },
    Task {
        name: "cluster",
        about: "three processes, killed and stopped [TEST ...]",
        run: tasks::cluster::run,
    },
    Task { name: "chaos", about: "all features while leaders die [--seconds N]", run: tasks::chaos::run },
    Task {
        name: "fuzz",
        about: "extreme requests, and three nodes [--seconds N] [--seed S]",
        run: tasks::fuzz::run,
    },
    Task { name: "client", about: "the Rust client against three nodes [TEST ...]", run: tasks::client::run },
    Task {
        name: "conformance",
        about: "the official SDK, the CLI and Temporal",
        run: tasks::conformance::run,
    },
    Task {
        name: "upgrade",
        about: "a rolling upgrade to a second binary, and back",
        run: tasks::upgrade::run,
    },
    Task { name: "ui", about: "the Web UI with a browser [--only CASE]", run: tasks::ui::run },
    Task {
        name: "bench-wal",
        about: "the log beside a bare loop [DIRECTORY] [SECONDS]",
        run: tasks::bench_wal::run,
    },
    Task { name: "bench", about: "speed, beside the peers (--help)", run: tasks::bench::run },
];

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1);
    let Some(tasks) = arguments.next().and_then(|word| CHORES.iter().find(|tasks| tasks.name == word)) else {
        usage();
        return ExitCode::from(2);
    };
    let arguments: Vec<String> = arguments.collect();
    match Workspace::find().and_then(|workspace| (tasks.run)(&workspace, &arguments)) {
        Ok(tally) => {
            for failure in &tally.failures {
                println!("{FAILED}{failure}");
            }
            println!("{tally}");
            if tally.failed() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("cargo x {}: {error:#}", tasks.name);
            println!("{}", Tally::failure(format!("{}: {error:#}", tasks.name)));
            ExitCode::FAILURE
        }
    }
}

fn usage() {
    eprintln!("usage: cargo x CHORE [ARGUMENT ...]\n");
    for tasks in CHORES {
        eprintln!("  {:12} {}", tasks.name, tasks.about);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_lists_every_chore() {
        let document =
            Workspace::find().and_then(|workspace| workspace.read("CONTRIBUTING.md")).expect("it is there");
        let (_, rest) = document.split_once("| chore | what it does |").expect("it has the table");
        let rows = rest.trim_start().lines().skip(1).take_while(|line| line.starts_with('|'));
        let told: Vec<&str> = rows
            .flat_map(|row| row.split('|').nth(1).unwrap_or_default().split('`').skip(1).step_by(2))
            .collect();
        let chores: Vec<&str> = CHORES.iter().map(|tasks| tasks.name).collect();
        assert_eq!(told, chores);
    }
}
