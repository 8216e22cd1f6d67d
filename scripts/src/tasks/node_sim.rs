//! `cargo x node-sim`: deterministic simulation of whole nodes.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    process::Command,
};

use anyhow::Result;

use crate::{tally::Tally, tasks::ci::SHORT, tools, workspace::Workspace};

pub const PROGRAM: &str = "everlog-node-sim";
/// The seeds of the short run, which take about three minutes on two cores, and those of the full run.
const SEEDS_SHORT: &str = "48";
const SEEDS_FULL: &str = "1000";
/// The directories of the code that the simulation runs. `Cargo.lock` stands for the dependencies.
const SOURCES: [&str; 6] =
    ["client/", "node/", "proto/", "raft-store/", "tests/cluster/src/", "tests/node-sim/"];

/// Arguments are passed on; see `--help`. Without any, or with `--short`, it runs seeds that are new for this code.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut command = Command::new(tools::ci_binary(workspace, PROGRAM)?);
    match arguments {
        [] => command.args(["--from", &first_seed(workspace)?, "--seeds", SEEDS_FULL]),
        [short] if short == SHORT => {
            command.args(["--from", &first_seed(workspace)?, "--seeds", SEEDS_SHORT])
        }
        _ => command.args(arguments),
    };
    let mut lines = Vec::new();
    let mut tally = Tally::observing("node-sim", &mut command, |line| lines.push(line.to_owned()))?;
    for report in lines.chunk_by(|_, next| next.starts_with(' ')).filter(|report| is_known_bug(report)) {
        let seed = report[0].split(" failed").next().unwrap_or_default();
        tally.unnamed_failures = tally.unnamed_failures.saturating_sub(1);
        tally.skip(&format!("{seed} has met the known bug of docs/reliability.md"));
    }
    Ok(tally)
}

/// Whether a failure is the open bug of `docs/reliability.md`: openraft finds a committed entry replaced, and the
/// shrunk schedule rolls back several directories at once.
fn is_known_bug(report: &[String]) -> bool {
    let rolls_back_several =
        |step: &String| step.contains("RolledBackDirectory") && step.matches(" m").count() > 1;
    report[0].ends_with("assertion failed: Some(log_id.to_ref()) <= self.committed().to_ref()")
        && report[1..].iter().any(rolls_back_several)
}

/// A hash of the sources. Every change gets fresh seeds, and running the same code again cannot turn a failure into a
/// pass.
fn first_seed(workspace: &Workspace) -> Result<String> {
    let mut hasher = DefaultHasher::new();
    for file in workspace.files()? {
        if file == "Cargo.lock" || (file.ends_with(".rs") && SOURCES.iter().any(|dir| file.starts_with(dir)))
        {
            workspace.read(file)?.hash(&mut hasher);
        }
    }
    Ok((hasher.finish() >> 24).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_known_assertion_after_a_rollback_of_several_nodes_is_known() {
        let known = "seed 1 failed: assertion failed: Some(log_id.to_ref()) <= self.committed().to_ref()";
        let is_known = |why: &str, step| {
            is_known_bug(&[why.to_owned(), format!("    step 5: {step} at 1.0s for 500.0ms")])
        };
        assert!(is_known(known, "RolledBackDirectory on m1 m2"));
        assert!(!is_known(known, "RolledBackDirectory on m1"));
        assert!(!is_known(known, "PowerCut on m1 m2"));
        assert!(!is_known("seed 1 failed: an acknowledged write is lost", "RolledBackDirectory on m1 m2"));
    }
}
