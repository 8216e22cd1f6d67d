//! `cargo x release`: builds the artifacts of a release for this machine, and tests them, the
//! deployment files and the documents. It uploads nothing.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::{
    process::{shown, stream},
    tally::Tally,
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

/// The packages take up to three builds of the server.
const PACKAGES_TIMEOUT: Duration = BUILD_TIMEOUT.saturating_mul(3);
const PACKAGES: &str = "--packages=target/distrib";

/// Tests packages of a build with the profile `release`, or with `--dist` packages as a tag builds
/// them. `--short` runs only the tests that take seconds and need no packages. Other arguments are
/// passed on to pytest.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let (modes, arguments): (Vec<String>, Vec<String>) =
        arguments.iter().cloned().partition(|it| it == "--short" || it == "--dist");
    let (server, option) = match modes.first().map(String::as_str) {
        Some("--short") => (tools::ci_binary(workspace, "everlog")?, "-mshort"),
        Some(_) => (build_packages(workspace)?, PACKAGES),
        None => (build_plain_packages(workspace)?, PACKAGES),
    };
    Tally::of("release", pytest(workspace, Some(&server)).arg(option).args(arguments))
}

/// Tests packages of the server that the full CI has built. That server has no embedded Web UI,
/// because the conformance tests check its installation and its absence.
pub fn repacked(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;
    let packed = pack(workspace, &["pack", "--without-web-ui", &server.to_string_lossy()])?;

    let mut tests = pytest(workspace, Some(&packed));
    Tally::of("release", tests.args([PACKAGES, "--without-web-ui"]).args(arguments))
}

/// Runs tests that need only a server with all Cargo features.
pub fn without_packages(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;
    Tally::of("release", pytest(workspace, Some(&server)).args(arguments))
}

/// Runs tests against the server that `cargo test` builds.
pub fn unoptimized(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::dev_binary(workspace, "everlog")?;
    Tally::of("release", pytest(workspace, Some(&server)).args(arguments))
}

/// Runs tests that build their own server.
pub fn without_server(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    Tally::of("release", pytest(workspace, None).args(arguments))
}

fn pytest(workspace: &Workspace, server: Option<&Path>) -> Command {
    let mut tests = workspace.command("python3");
    tests.arg("tests/release/run.py");
    tests.args(server.map(|server| format!("--everlog={}", server.display())));
    tests
}

/// Builds the packages as a tag does, and returns their binary.
pub fn build_packages(workspace: &Workspace) -> Result<PathBuf> {
    pack(workspace, &[])
}

/// Like [`build_packages`], without link-time and profile-guided optimization.
pub fn build_plain_packages(workspace: &Workspace) -> Result<PathBuf> {
    pack(workspace, &["plain"])
}

/// Fills `target/distrib`, and returns the binary from this machine's archive.
fn pack(workspace: &Workspace, arguments: &[&str]) -> Result<PathBuf> {
    let mut build = workspace.command("python3");
    build.arg("scripts/packaging/build.py").args(arguments);
    let status = stream(&mut build, PACKAGES_TIMEOUT, |_| {})?;
    ensure!(status.success(), "cannot build the packages: {}: {status}", shown(&build));
    Ok(workspace.path("target/packaging/everlog"))
}
