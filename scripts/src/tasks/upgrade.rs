//! `cargo x upgrade`: a rolling upgrade of three nodes under load, a rollback, and the upgrade again.
//!
//! The new binary is built with the engine's feature `next-release`, which adds one record type and one field.

use anyhow::Result;

use crate::{
    tally::Tally,
    tasks::cluster::campaign,
    tools::{self, FULL},
    workspace::Workspace,
};

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let arguments = ["--profile=ci", "--workspace", FULL, "--features=everlog-engine/next-release"];
    let built = tools::binary(workspace, "everlog", &arguments)?;
    let next = built.with_file_name("everlog-next");
    std::fs::rename(built, &next)?;
    let server = tools::ci_binary(workspace, "everlog")?;
    Tally::of("upgrade", campaign(workspace, &server, "drill::").env("EVERLOG_NEXT_BIN", next))
}
