//! `cargo x fmt`: rustfmt on all Rust sources.

use std::time::Duration;

use anyhow::Result;

use crate::{process::stream, tally::Tally, tools, workspace::Workspace};

/// The packages outside the root workspace.
pub const OUTSIDE_MANIFESTS: [&str; 5] = [
    "proto/generator/Cargo.toml",
    "tests/conformance/sdk/rust/Cargo.toml",
    "tests/fuzz/Cargo.toml",
    "tests/load/restate/Cargo.toml",
    "tests/load/temporal/Cargo.toml",
];
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    tools::component("fmt", "rustfmt")?;
    let mut tally = Tally::default();
    for manifest in ["Cargo.toml"].into_iter().chain(OUTSIDE_MANIFESTS) {
        // Not `--all`: it follows path dependencies, and would format the root workspace again.
        let mut command = workspace.cargo(["fmt", "--manifest-path", manifest]);
        if arguments.iter().any(|argument| argument == "--check") {
            command.args(["--", "--check"]);
        }
        let status = stream(&mut command, TIMEOUT, |_| {})?;
        tally.check(status.success(), format!("fmt: {manifest}: run `cargo x fmt`"));
    }
    Ok(tally)
}
