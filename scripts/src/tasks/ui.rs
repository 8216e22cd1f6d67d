//! `cargo x ui`: how the official Web UI fares in front of our server.

use std::process::Command;

use anyhow::Result;

use crate::{
    tally::Tally,
    tasks::{conformance::DIR, sim::summary_of},
    tools::{self, Build},
    workspace::Workspace,
};

/// A look through the UI with a browser. Arguments are passed on; see `tests/conformance/run.py --help`.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::server_binary(workspace, Build::Checked)?;
    let mut command = Command::new("python3");
    command.arg(workspace.path(DIR)).arg("--everlog").arg(&server).arg("ui").args(arguments);
    summary_of("ui", command.current_dir(&workspace.root))
}
