//! `cargo x node-sim`: deterministic simulation of whole nodes.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    path::PathBuf,
};

use anyhow::{Context, Result};

use crate::{tally::Tally, tools, workspace::Workspace};

const PROGRAM: &str = "everlog-node-sim";
/// The plans that have failed, and simulate too much time for an unoptimized build.
const LONG_REGRESSIONS: &str = "tests/node-sim/regressions/long";
/// The number of seeds that are new for each version of the sources.
const FRESH_SEEDS: u64 = 1_000;
/// The directories of the code that the simulation runs. `Cargo.lock` stands for the dependencies.
const SOURCES: [&str; 7] =
    ["client/", "node/", "proto/", "raft-store/", "tests/cluster/src/", "tests/node-sim/", "util/"];

/// Arguments are passed on; see `--help`. Without any, it runs the fresh seeds.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    if arguments.is_empty() {
        return fresh(workspace, 0, FRESH_SEEDS);
    }
    Tally::of("node-sim", workspace.command(optimized_binary(workspace)?).args(arguments))
}

/// Builds the simulation with the profile `sim`, and returns its path.
pub fn optimized_binary(workspace: &Workspace) -> Result<PathBuf> {
    tools::binary(workspace, PROGRAM, &["--profile=sim", "--package", PROGRAM])
}

/// Like [`run`], on the build of `cargo test`.
pub fn unoptimized(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    Tally::of("node-sim", workspace.command(tools::dev_binary(workspace, PROGRAM)?).args(arguments))
}

/// Like [`run`], for the usual directory of regressions and then for [`LONG_REGRESSIONS`].
pub fn all_regressions(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut tally = run(workspace, arguments)?;

    let long = [arguments, &[format!("--regressions-dir={LONG_REGRESSIONS}")]].concat();
    tally.add(run(workspace, &long)?);
    Ok(tally)
}

/// Runs a quarter of the fresh seeds. The argument says which, from 0 to 3.
pub fn fresh_quarter(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let quarter: u64 = arguments.first().context("no quarter is given")?.parse()?;
    let count = FRESH_SEEDS / 4;
    fresh(workspace, quarter * count, count)
}

fn fresh(workspace: &Workspace, offset: u64, count: u64) -> Result<Tally> {
    let first = first_seed(workspace)? + offset;
    run(workspace, &[format!("--from={first}"), format!("--seeds={count}")])
}

/// A hash of the sources. Every change gets fresh seeds, and running the same code again cannot
/// turn a failure into a pass. Nor can an edit, because the simulation keeps the plan of a seed
/// that fails.
fn first_seed(workspace: &Workspace) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    for file in workspace.files()? {
        if file == "Cargo.lock"
            || (file.ends_with(".rs") && SOURCES.iter().any(|dir| file.starts_with(dir)))
        {
            workspace.read(file)?.hash(&mut hasher);
        }
    }
    Ok(hasher.finish() >> 24)
}
