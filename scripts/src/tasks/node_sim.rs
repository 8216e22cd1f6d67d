//! `cargo x node-sim`: deterministic simulation of whole nodes.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    process::Command,
};

use anyhow::Result;

use crate::{tally::Tally, tasks::ci::SHORT, tools, workspace::Workspace};

pub const PROGRAM: &str = "everlog-node-sim";
/// The seeds of the short run, which take about three minutes on two cores, and those of the full run.
const SEEDS_SHORT: &str = "48";
const SEEDS_FULL: &str = "1000";
/// The directories of the code that the simulation runs. `Cargo.lock` stands for the dependencies.
const SOURCES: [&str; 6] =
    ["client/", "node/", "proto/", "raft-store/", "tests/cluster/src/", "tests/node-sim/"];

/// Arguments are passed on; see `--help`. Without any, or with `--short`, it runs seeds that are new for this code.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut command = Command::new(tools::ci_binary(workspace, PROGRAM)?);
    match arguments {
        [] => command.args(["--from", &first_seed(workspace)?, "--seeds", SEEDS_FULL]),
        [short] if short == SHORT => {
            command.args(["--from", &first_seed(workspace)?, "--seeds", SEEDS_SHORT])
        }
        _ => command.args(arguments),
    };
    Tally::of("node-sim", &mut command)
}

/// A hash of the sources. Every change gets fresh seeds, and running the same code again cannot turn a failure into a
/// pass.
fn first_seed(workspace: &Workspace) -> Result<String> {
    let mut hasher = DefaultHasher::new();
    for file in workspace.files()? {
        if file == "Cargo.lock" || (file.ends_with(".rs") && SOURCES.iter().any(|dir| file.starts_with(dir)))
        {
            workspace.read(file)?.hash(&mut hasher);
        }
    }
    Ok((hasher.finish() >> 24).to_string())
}
