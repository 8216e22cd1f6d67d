//! `cargo x lint`: formatting, and clippy and the documentation without a single warning.

use anyhow::Result;

use crate::{
    process::stream,
    tally::Tally,
    tasks::fmt,
    tools::{self, BUILD_LIMIT},
    workspace::Workspace,
};

const DOCUMENTATION_FLAGS: &str = "-D warnings -A rustdoc::private-intra-doc-links";

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut tally = fmt::check(workspace, arguments)?;
    tools::component("clippy", "clippy")?;
    let mut clippy = workspace.cargo(["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]);
    let status = stream(&mut clippy, BUILD_LIMIT, |_| {})?;
    tally.check(status.success(), "lint: clippy has something to say");
    // Private items are in it, since a name that is gone misleads as much there; so links to them lead somewhere.
    let mut documentation = workspace.cargo(["doc", "--workspace", "--no-deps", "--document-private-items"]);
    let status = stream(documentation.env("RUSTDOCFLAGS", DOCUMENTATION_FLAGS), BUILD_LIMIT, |_| {})?;
    tally.check(status.success(), "lint: the documentation has a link that leads nowhere, or another fault");
    Ok(tally)
}
