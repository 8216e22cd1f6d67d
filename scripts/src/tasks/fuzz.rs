//! `cargo x fuzz`: requests of all methods with fields at their extremes, against three nodes that are killed
//! in between.
//!
//! A short run of it is among the process tests of `cargo x cluster`.

use anyhow::{Result, bail};

use crate::{
    tally::Tally,
    tasks::unit::cargo_test,
    tools::{self, Build},
    workspace::Workspace,
};

const SECONDS: &str = "600";
const USAGE: &str = "usage: cargo x fuzz [--seconds N] [--seed S]";

/// `--seconds N`: for how long; `--seed S`: where it begins.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let (mut seconds, mut seed) = (SECONDS, "1");
    for pair in arguments.chunks(2) {
        match pair {
            [flag, value] if flag == "--seconds" => seconds = value,
            [flag, value] if flag == "--seed" => seed = value,
            _ => bail!(USAGE),
        }
    }
    let server = tools::server_binary(workspace, Build::Checked)?;
    let mut command =
        workspace.cargo(["test", "--workspace", "--test", "cluster", "--", "fuzz::", "--nocapture"]);
    command.env("EVERLOG_FUZZ_SECONDS", seconds).env("EVERLOG_FUZZ_SEED", seed);
    cargo_test("fuzz", command.env("EVERLOG_BIN", server).env("RUST_LIB_BACKTRACE", "0"))
}
