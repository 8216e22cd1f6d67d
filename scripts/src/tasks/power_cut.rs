//! `cargo x power-cut`: what was not synced is dropped at any point, and nothing acknowledged is lost.
//!
//! First the tests of raft-store that say `power_cut` in their name, which `cargo x unit` runs too. That a build
//! without the sync fails these very tests is one of the planted bugs (`cargo x mutant`). Then the store on real
//! files, with sled, by a program of its own: `cargo x power-cut 5000` makes so many cuts there, and 200 are the rule.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, Result};

use crate::{
    process::{output, stream},
    tally::Tally,
    tasks::unit::cargo_test,
    tools::{self, BUILD_LIMIT, Build},
    workspace::Workspace,
};

const LIBRARY: &str = "everlog_raft_store";
pub const DIR: &str = "raft-store";
pub const NAME: &str = "power_cut";
/// The program that cuts the power under real files.
const ON_FILES: &str = "everlog-power-cut";

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut tally = cargo_test("power-cut", tests(workspace).args(["--", "--show-output"]))?;
    tally.add(on_files(workspace, arguments)?);
    Ok(tally)
}

/// Cuts the power under the whole store on real files. The arguments are how often, and the seed.
pub fn on_files(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let program = tools::binary(workspace, ON_FILES, Build::Checked)?;
    let status = stream(Command::new(program).args(arguments), BUILD_LIMIT, |_| {})?;
    let mut tally = Tally::default();
    tally.check(status.success(), "power-cut: the store on real files".to_owned());
    Ok(tally)
}

/// The command that runs these tests.
fn tests(workspace: &Workspace) -> Command {
    workspace.cargo(["test", "--workspace", "--lib", NAME])
}

/// The test program itself, to be started with a planted bug.
pub fn test_program(workspace: &Workspace) -> Result<PathBuf> {
    let build = ["test", "--workspace", "--lib", "--no-run", "--message-format", "json"];
    let messages = output(&mut workspace.cargo(build))?;
    messages.lines().find_map(executable).context("cargo built no test program of the store")
}

/// The program of the store that a message of cargo tells of.
fn executable(message: &str) -> Option<PathBuf> {
    let message: serde_json::Value = serde_json::from_str(message).ok()?;
    let is_store = message.pointer("/target/name")? == LIBRARY;
    is_store.then(|| message.get("executable")?.as_str()).flatten().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::executable;

    #[test]
    fn the_program_is_named_by_the_message_of_its_crate() {
        let messages = [
            r#"{"reason":"compiler-artifact","target":{"name":"everlog_raft_store"},"executable":null}"#,
            r#"{"reason":"compiler-artifact","target":{"name":"everlog_engine"},"executable":"/deps/engine-1"}"#,
            r#"{"reason":"compiler-artifact","target":{"name":"everlog_raft_store"},"executable":"/deps/store-1"}"#,
            r#"{"reason":"build-finished","success":true}"#,
        ];
        let found: Vec<_> = messages.into_iter().filter_map(executable).collect();
        assert_eq!(found, [std::path::Path::new("/deps/store-1")]);
    }
}
