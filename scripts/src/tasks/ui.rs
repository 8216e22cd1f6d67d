//! `cargo x ui`: Temporal's Web UI against our server, driven by a browser.

use anyhow::Result;

use crate::{tally::Tally, tasks::conformance::runner, tools, workspace::Workspace};

/// Arguments are passed on; see `tests/conformance/run.py --help`.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;
    Tally::of("ui", runner(workspace, &server).arg("ui").args(arguments))
}
