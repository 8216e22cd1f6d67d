//! `cargo x client`: the tests of the Rust client against three nodes. Plain `cargo test` runs them
//! against one.

use std::{env, fs, process};

use anyhow::{Context, Result};
use everlog_launcher::DevServer;

use crate::{process::kill_tree, tally::Tally, tools, workspace::Workspace};

const NODES: u16 = 3;

/// The arguments are test name filters.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let program = tools::ci_binary(workspace, "everlog")?;
    let data = env::temp_dir().join(format!("everlog-client-tests-{}", process::id()));
    fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;
    let server = DevServer::start(&program, NODES, Some(&data), &[])?;

    let mut command = workspace.cargo(["test", "--test=node", "--"]);
    command.args(["--include-ignored", "--skip=worker_process"]).args(arguments);
    if arguments.iter().all(|argument| argument.starts_with('-')) {
        command.arg("client::");
    }
    let tally =
        Tally::of("client", command.env("EVERLOG_TEST_ADDRESS", server.api_addresses().join(",")));

    kill_tree(server.process.pid());
    drop(server);
    if tally.as_ref().is_ok_and(|tally| tally.failed() == 0) {
        fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
    } else {
        println!("    the server's log and data are kept in {}", data.display());
    }
    tally
}
