//! `cargo x deny`: every dependency has an accepted licence, a known source and no security
//! advisory.

use std::{env, time::Duration};

use anyhow::Result;

use crate::{process::stream, tally::Tally, tools, workspace::Workspace};

const TIMEOUT: Duration = Duration::from_secs(300);

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = lock_file(workspace, &[])?;
    tally.add(advisories(workspace)?);
    Ok(tally)
}

/// The checks that depend only on the lock file.
pub fn lock_file(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = Tally::default();
    for name in ["bans", "licenses", "sources"] {
        tally.check(passes(workspace, &["--hide-inclusion-graph", name])?, format!("deny: {name}"));
    }
    Ok(tally)
}

/// Fails if the online database is unreachable. Only `CARGO_NET_OFFLINE=true` skips it.
fn advisories(workspace: &Workspace) -> Result<Tally> {
    let mut tally = Tally::default();
    if env::var("CARGO_NET_OFFLINE").is_ok_and(|value| value == "true") {
        tally.skip("deny: advisories while offline", "CARGO_NET_OFFLINE is set");
    } else {
        tally.check(passes(workspace, &["advisories"])?, "deny: advisories");
    }
    Ok(tally)
}

fn passes(workspace: &Workspace, check: &[&str]) -> Result<bool> {
    let mut deny = workspace.command(tools::cargo_deny()?);
    deny.args(["--all-features", "check"]).args(check);
    Ok(stream(&mut deny, TIMEOUT, |_| {})?.success())
}
