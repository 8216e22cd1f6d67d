//! `cargo x conformance`: the official SDK and CLI against our server, Temporal as the judge.

use std::process::Command;

use anyhow::Result;

use crate::{
    tally::Tally,
    tasks::sim::summary_of,
    tools::{self, Build},
    workspace::Workspace,
};

pub const DIR: &str = "tests/conformance/run.py";

/// What is run if no arguments are given: everything against one node, and what clients do against three.
const RUNS: [(&str, &[&str]); 2] =
    [("conformance", &["all"]), ("conformance, three nodes", &["--nodes", "3", "sdk", "cli"])];

/// Runs each SDK once: Python and TypeScript against one node, Rust against three.
pub const SHORT: &str = "--short";
const SHORT_RUNS: [(&str, &[&str]); 2] = [
    ("conformance", &["--without-sdk", "rust", "all"]),
    ("conformance, three nodes", &["--nodes", "3", "--only", "rust/", "sdk"]),
];

/// Arguments are passed on; see `tests/conformance/run.py --help`.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let server = tools::server_binary(workspace, Build::Checked)?;
    tools::client_programs(workspace)?;
    let start = |name: &str, arguments: &[&str]| {
        let mut command = Command::new("python3");
        command.arg(workspace.path(DIR)).arg("--everlog").arg(&server).args(arguments);
        summary_of(name, command.current_dir(&workspace.root))
    };
    let runs = match arguments {
        [] => RUNS,
        [short] if short == SHORT => SHORT_RUNS,
        _ => return start("conformance", &arguments.iter().map(String::as_str).collect::<Vec<_>>()),
    };
    let mut tally = Tally::default();
    for (name, arguments) in runs {
        tally.add(start(name, arguments)?);
    }
    Ok(tally)
}
