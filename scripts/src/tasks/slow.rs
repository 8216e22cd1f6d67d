//! `cargo x slow`: the tests that `cargo test` ignores or does not build, except the process tests.

use anyhow::Result;

use crate::{
    tally::Tally,
    tools::{self, ALL_CODE},
    workspace::Workspace,
};

/// `worker_process` is only the entry point of a child process.
const IGNORED: &str = "not binary_id(everlog-cli::cluster) & not test(/::worker_process$/)";

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut ignored = tools::nextest(workspace)?;
    ignored.args(["run", "--run-ignored=only", "--filterset", IGNORED]);
    let mut tally = Tally::of("slow", &mut ignored)?;

    let mut optional = tools::nextest(workspace)?;
    optional.args(["run", "--cargo-profile=ci"]).args(ALL_CODE);
    optional.args(["--test=scaling", "--test=fuzz_seeds", "--test=examples"]);
    tally.add(Tally::of("slow", &mut optional)?);
    Ok(tally)
}
