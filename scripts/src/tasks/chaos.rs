//! `cargo x chaos`: a workload that uses all features while a leader is killed every three seconds.
//!
//! `cargo x cluster` includes 30 seconds of it.

use anyhow::{Result, bail};

use crate::{tally::Tally, tasks::cluster::campaign, tools::CI_BUILD, workspace::Workspace};

const DEFAULT_SECONDS: &str = "300";

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let seconds = match arguments {
        [] => DEFAULT_SECONDS,
        [flag, seconds] if flag == "--seconds" => seconds,
        _ => bail!("usage: cargo x chaos [--seconds N]"),
    };
    Tally::of("chaos", campaign(workspace, "chaos::").env("EVERLOG_CHAOS_SECONDS", seconds))
}

/// The tests of the kit, each `chaos` test with the default number of seeds. `cargo test` runs
/// fewer. Arguments are passed on to the test binaries.
pub fn kit(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut test = workspace.cargo(["test", "--test=scenarios", "--test=examples"]);
    test.args(CI_BUILD).args(["--", "--include-ignored"]).args(arguments);
    Tally::of("kit", test.env("EVERLOG_SEEDS", "100"))
}
