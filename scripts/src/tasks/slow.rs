//! `cargo x slow`: the tests that `cargo test` ignores or does not build, except the process tests.

use anyhow::Result;

use crate::{
    tally::Tally,
    tools::{self, ALL_CODE},
    workspace::Workspace,
};

/// The targets that need an optional Cargo feature.
pub const OPTIONAL_TESTS: [&str; 3] = ["--test=scaling", "--test=fuzz_seeds", "--test=examples"];
/// `worker_process` is only the entry point of a child process.
const IGNORED: &str = "not binary_id(everlog-cli::cluster) & not test(/::worker_process$/)";
/// Model checks, and tests of many random inputs or seeds.
const CAMPAIGNS: &str = "test(/(^|::)(model|property|bugs)::/)";

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = run_ignored(workspace, "all()")?;
    tally.add(optional(workspace, &[])?);
    Ok(tally)
}

/// Runs the ignored tests, except [`CAMPAIGNS`].
pub fn ignored(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run_ignored(workspace, &format!("not {CAMPAIGNS}"))
}

pub fn campaigns(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run_ignored(workspace, CAMPAIGNS)
}

/// Runs [`OPTIONAL_TESTS`], and the unit tests of the commands that need an optional feature.
pub fn optional(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut nextest = tools::nextest(workspace)?;
    nextest.args(["run", "--cargo-profile=ci"]).args(ALL_CODE).args(OPTIONAL_TESTS);
    nextest.args(["--bin=everlog", "--filterset", "kind(test) | test(/^(cert|init)::/)"]);
    Tally::of("slow", &mut nextest)
}

/// Runs ignored tests on the build of `cargo test`.
fn run_ignored(workspace: &Workspace, filter: &str) -> Result<Tally> {
    let mut nextest = tools::nextest(workspace)?;
    nextest.args(["run", "--run-ignored=only", "--filterset", &format!("{IGNORED} & {filter}")]);
    Tally::of("slow", &mut nextest)
}
