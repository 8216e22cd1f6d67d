//! `cargo x bench --faults`: the time that workflows stand still when nodes and workers fail.
//!
//! `tests/load/faults` runs the cluster itself, because it puts a proxy into every link.

use std::{path::absolute, time::Duration};

use anyhow::Result;

use super::{Bench, COMMAND_TIMEOUT, load::OUR_GENERATOR, report::Page};
use crate::{process::watch, tally::Tally, workspace::Workspace};

/// Longer than a round in which workflows stand still to the end.
const SECONDS_PER_FAULT_MAX: u64 = 60;

pub fn run(workspace: &Workspace, bench: &Bench, page: &mut Page, faults: u64) -> Result<Tally> {
    let mut command = workspace.command("python3");
    command.arg("tests/load/faults/run.py");
    command.arg("--server").arg(absolute(bench.server()?)?);
    command.arg("--generator").arg(absolute(bench.load.binaries.join(OUR_GENERATOR))?);
    command.args([format!("--faults={faults}"), format!("--seed={}", bench.options.seed)]);
    command.args(bench.options.settings.iter().map(|setting| format!("--set={setting}")));

    page.heading(&format!("{faults} faults of nodes and workers"));
    let timeout = COMMAND_TIMEOUT + Duration::from_secs(faults * SECONDS_PER_FAULT_MAX);
    let status = watch(&mut command, timeout, |line| page.line(line));
    page.save()?;

    let mut tally = Tally::default();
    tally.check(status?.success(), "bench: faults".to_owned());
    Ok(tally)
}
