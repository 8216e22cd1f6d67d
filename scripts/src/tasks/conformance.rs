//! `cargo x conformance`: the official SDKs and CLI against our server, with Temporal as the reference.

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};

use crate::{
    process::stream,
    tally::Tally,
    tools::{self, BUILD_TIMEOUT, FULL},
    workspace::Workspace,
};

/// The full run: everything against one node and a live Temporal server, then the clients against three nodes.
const RUNS: [&[&str]; 2] = [&["--live"], &["--nodes", "3", "sdk", "cli"]];

/// Arguments are passed on; see `tests/conformance/run.py --help`. `--short` compares with recorded transcripts.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;
    build_client_programs(workspace)?;
    if !arguments.is_empty() {
        return Tally::of("conformance", runner(workspace, &server).args(arguments));
    }
    let mut tally = Tally::default();
    for arguments in RUNS {
        tally.add(Tally::of("conformance", runner(workspace, &server).args(arguments))?);
    }
    Ok(tally)
}

/// The Python program that runs the suites against this server.
pub fn runner(workspace: &Workspace, server: &Path) -> Command {
    let mut command = workspace.command("python3");
    command.args(["tests/conformance/run.py", "--everlog"]).arg(server);
    command
}

/// Builds the client's examples and its side of the cross-SDK replay test. The runner finds them beside the server.
fn build_client_programs(workspace: &Workspace) -> Result<()> {
    let mut build = workspace.cargo(["build", "--profile=ci", "--workspace", FULL]);
    build.args(["--examples", "--bin=everlog-cross-replay"]);
    ensure!(stream(&mut build, BUILD_TIMEOUT, |_| {})?.success(), "cannot build the client's programs");
    tools::component("fmt", "rustfmt")
}
