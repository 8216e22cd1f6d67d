//! `cargo x conformance`: the official SDKs and CLI against our server, with Temporal as the
//! reference.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::{
    process::stream,
    tally::Tally,
    tools::{self, BUILD_TIMEOUT, CI_BUILD},
    workspace::Workspace,
};

/// The suites that run programs of our Rust crate.
const NEED_CLIENT_PROGRAMS: [&str; 2] = ["examples", "replay"];
/// The client's examples, and its side of the cross-SDK replay test. The runner finds them beside
/// the server.
pub const CLIENT_PROGRAMS: [&str; 2] = ["--examples", "--bin=everlog-cross-replay"];

/// Arguments are passed on; see `tests/conformance/run.py --help`.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;

    let names_a_suite =
        arguments.iter().any(|name| workspace.has(format!("tests/conformance/{name}/__init__.py")));
    if !names_a_suite || arguments.iter().any(|name| NEED_CLIENT_PROGRAMS.contains(&name.as_str()))
    {
        build_client_programs(workspace)?;
    }
    against(workspace, &server, arguments)
}

/// Like [`run`], against the server that `cargo test` builds.
pub fn unoptimized(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    against(workspace, &tools::dev_binary(workspace, "everlog")?, arguments)
}

fn against(workspace: &Workspace, server: &Path, arguments: &[String]) -> Result<Tally> {
    let mut runner = workspace.command("python3");
    runner.args(["tests/conformance/run.py", "--everlog"]).arg(server).args(arguments);
    Tally::of("conformance", &mut runner)
}

fn build_client_programs(workspace: &Workspace) -> Result<()> {
    let mut build = workspace.cargo(["build"]);
    build.args(CLIENT_PROGRAMS).args(CI_BUILD);
    ensure!(
        stream(&mut build, BUILD_TIMEOUT, |_| {})?.success(),
        "cannot build the client's programs"
    );
    tools::component("fmt", "rustfmt")
}
