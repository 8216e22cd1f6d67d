//! `cargo x release`: builds the artifacts of a release for this machine, and tests them, the
//! deployment files and the documents. It uploads nothing.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::{
    process::stream,
    tally::Tally,
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

/// The packages take up to three builds of the server.
const PACKAGES_TIMEOUT: Duration = BUILD_TIMEOUT.saturating_mul(3);

/// `--short` runs only the tests that take seconds and need no packages. Other arguments are passed
/// on to pytest.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut arguments = arguments.to_vec();
    if let Some(short) = arguments.iter().position(|argument| argument == "--short") {
        arguments.splice(short..=short, ["-m".to_owned(), "short".to_owned()]);
        return without_packages(workspace, &arguments);
    }

    arguments.push("--packages=target/distrib".to_owned());
    pytest(workspace, &build_packages(workspace)?, &arguments)
}

/// Runs tests that need only a server with all Cargo features.
pub fn without_packages(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    pytest(workspace, &tools::ci_binary(workspace, "everlog")?, arguments)
}

/// Runs tests against the server that `cargo test` builds.
pub fn unoptimized(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    pytest(workspace, &tools::dev_binary(workspace, "everlog")?, arguments)
}

fn pytest(workspace: &Workspace, server: &Path, arguments: &[String]) -> Result<Tally> {
    let mut tests = workspace.command("python3");
    tests
        .arg("tests/release/run.py")
        .args(arguments)
        .arg(format!("--everlog={}", server.display()));
    Tally::of("release", &mut tests)
}

/// Fills `target/distrib`, and returns the binary from this machine's archive.
pub fn build_packages(workspace: &Workspace) -> Result<PathBuf> {
    let status = stream(
        workspace.command("python3").arg("scripts/packaging/build.py"),
        PACKAGES_TIMEOUT,
        |_| {},
    )?;
    ensure!(status.success(), "cannot build the packages");
    Ok(workspace.path("target/packaging/everlog"))
}
