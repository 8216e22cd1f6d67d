//! `cargo x upgrade`: three nodes under load roll to a binary with one more record and field, back, and up again.

use anyhow::{Result, ensure};

use crate::{
    process::stream,
    tally::Tally,
    tasks::unit::cargo_test,
    tools::{self, BUILD_LIMIT, Build, SMALL_TEST},
    workspace::Workspace,
};

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let server = tools::server_binary(workspace, Build::Checked)?;
    let mut build = workspace.cargo(["build", "--workspace", "--test", SMALL_TEST, "--bin", "everlog"]);
    let built = stream(build.args(["--features", "everlog-engine/next-release"]), BUILD_LIMIT, |_| {})?;
    ensure!(built.success(), "the next release does not build");
    let next = server.with_file_name("everlog-next");
    std::fs::rename(&server, &next)?;
    let server = tools::server_binary(workspace, Build::Checked)?;
    let mut command =
        workspace.cargo(["test", "--workspace", "--test", "cluster", "--", "bad_days::", "--show-output"]);
    cargo_test("upgrade", command.env("EVERLOG_BIN", server).env("EVERLOG_NEXT_BIN", next))
}
