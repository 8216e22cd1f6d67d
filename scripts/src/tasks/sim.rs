//! `cargo x sim`: the real engine over a fake log and network, from seeds.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, Result};

use crate::{
    process::stream,
    tally::{Reader, Tally},
    tools::{self, BUILD_LIMIT, Build},
    workspace::Workspace,
};

const SEEDS_DEFAULT: &str = "200";

/// `--release` is for campaigns: it takes minutes to build, and a seed then takes a third of the time.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let (release, mut arguments): (Vec<_>, Vec<_>) =
        arguments.iter().map(String::as_str).partition(|argument| *argument == "--release");
    if arguments.is_empty() {
        arguments = vec!["--seeds", SEEDS_DEFAULT];
    }
    let build = if release.is_empty() { Build::Checked } else { Build::Released };
    summary_of("sim", Command::new(program(workspace, build)?).args(arguments))
}

pub fn program(workspace: &Workspace, build: Build) -> Result<PathBuf> {
    tools::binary(workspace, "everlog-sim", build)
}

/// Runs a program that ends with `N passed, N failed`, and counts.
pub fn summary_of(part: &str, command: &mut Command) -> Result<Tally> {
    let mut reader = Reader::default();
    let status = stream(command, BUILD_LIMIT, |line| reader.line(line))?;
    let tally = reader.summary().with_context(|| format!("{part} ended without a summary ({status})"))?;
    let mut tally = tally.not_empty(part);
    if !status.success() && tally.failed() == 0 {
        tally.failures.push(format!("{part}: counted no failure but ended with {status}"));
    }
    Ok(tally)
}
