//! `cargo x release`: builds the artifacts of a release for this machine, and tests them, the deployment files and the
//! documents. It uploads nothing.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::{
    process::stream,
    tally::Tally,
    tasks::ci::SHORT,
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

/// `--short` runs only the tests that take seconds and need no packages. Other arguments are passed on to pytest.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut tests = workspace.command("python3");
    tests.arg("tests/release/run.py").args(arguments.iter().filter(|argument| *argument != SHORT));
    let server = if arguments.iter().any(|argument| argument == SHORT) {
        tests.args(["-m", "short"]);
        tools::ci_binary(workspace, "everlog")?
    } else {
        tests.arg("--packages=target/distrib");
        build_packages(workspace)?
    };
    Tally::of("release", tests.arg(format!("--everlog={}", server.display())))
}

/// The part of `cargo x ci`, also with `--full`: the other tests need root, and a build of their own.
pub fn short(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run(workspace, &[SHORT.to_owned()])
}

/// Fills `target/distrib`, and returns the binary from this machine's archive.
pub fn build_packages(workspace: &Workspace) -> Result<PathBuf> {
    let status =
        stream(workspace.command("python3").arg("scripts/packaging/build.py"), BUILD_TIMEOUT, |_| {})?;
    ensure!(status.success(), "cannot build the packages");
    Ok(workspace.path("target/packaging/everlog"))
}
