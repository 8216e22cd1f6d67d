//! `cargo x upgrade`: rolling upgrades of three nodes under load, each with a rollback.
//!
//! The first is from the latest release to the working tree. The second, which `--short` omits, is from the working
//! tree to a build with the engine's feature `next-release`, which adds one record type and one field.

use std::{fs, path::PathBuf};

use anyhow::{Result, bail};

use crate::{
    process::output,
    tally::Tally,
    tasks::{ci::SHORT, cluster::campaign},
    tools::{self, FULL},
    workspace::Workspace,
};

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    if !arguments.is_empty() && arguments != [SHORT] {
        bail!("usage: cargo x upgrade [{SHORT}]");
    }
    let (mut tally, server) = (Tally::default(), tools::ci_binary(workspace, "everlog")?);
    let tags = output(workspace.command("git").args(["tag", "--merged", "HEAD", "--sort=-version:refname"]))?;
    match tags.lines().find(|tag| tag.starts_with('v') && !tag.contains('-')) {
        Some(tag) => {
            let released = build_release(workspace, tag)?;
            let mut test = campaign(workspace, &server, "upgrade::");
            tally.add(Tally::of("upgrade", test.env("EVERLOG_RELEASED_BIN", released))?);
        }
        None => tally.skip("the upgrade from a release, because no earlier commit has a tag such as v0.1.0"),
    }
    if arguments.is_empty() {
        let arguments = ["--profile=ci", "--workspace", FULL, "--features=everlog-engine/next-release"];
        let next = server.with_file_name("everlog-next");
        fs::rename(tools::binary(workspace, "everlog", &arguments)?, &next)?;
        let server = tools::ci_binary(workspace, "everlog")?;
        tally.add(Tally::of(
            "upgrade",
            campaign(workspace, &server, "drill::").env("EVERLOG_NEXT_BIN", next),
        )?);
    }
    Ok(tally)
}

/// Builds the server of a tagged commit, once.
fn build_release(workspace: &Workspace, tag: &str) -> Result<PathBuf> {
    let commit = output(workspace.command("git").args(["rev-list", "--max-count=1", tag]))?;
    let checkout = Workspace { root: workspace.path("target/upgrade").join(commit.trim()) };
    let binary = checkout.path("everlog");
    println!("    upgrading from {tag}, commit {}", commit.trim());
    if !binary.is_file() {
        if checkout.root.exists() {
            fs::remove_dir_all(&checkout.root)?;
        }
        output(
            workspace.command("git").args(["clone", "--quiet", "--branch", tag, "."]).arg(&checkout.root),
        )?;
        // Both trees share the builds of their dependencies. Cargo would mistake their own crates for each other too,
        // but it caches those of each wrapper separately.
        let target = format!("--target-dir={}", workspace.path("target").display());
        let arguments = ["--locked", "--workspace", &target, "--config=build.rustc-workspace-wrapper='env'"];
        fs::copy(tools::binary(&checkout, "everlog", &arguments)?, &binary)?;
    }
    Ok(binary)
}
