//! `cargo x upgrade`: rolling upgrades of three nodes under load, each with a rollback.
//!
//! The first is from the latest release to the working tree. The second, which `--short` omits, is from the working
//! tree to a build with the engine's feature `next-release`, which adds one record type and one field.

use std::{fs, path::PathBuf};

use anyhow::{Result, bail};

use crate::{
    process::output,
    tally::Tally,
    tasks::cluster::campaign,
    tools::{self, CI_BUILD},
    workspace::Workspace,
};

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    if !arguments.is_empty() && arguments != ["--short"] {
        bail!("usage: cargo x upgrade [--short]");
    }
    let mut tally = Tally::default();
    let tags = output(workspace.command("git").args(["tag", "--merged", "HEAD", "--sort=-version:refname"]))?;
    match tags.lines().find(|tag| tag.starts_with('v') && !tag.contains('-')) {
        Some(tag) => {
            let released = build_release(workspace, tag)?;
            let mut test = campaign(workspace, "upgrade::");
            tally.add(Tally::of("upgrade", test.env("EVERLOG_RELEASED_BIN", released))?);
        }
        None => tally.skip("upgrade: from a release", "no earlier commit has a tag such as v0.1.0"),
    }
    if arguments.is_empty() {
        let arguments = [&CI_BUILD[..], &["--features=everlog-engine/next-release"]].concat();
        let built = tools::binary(workspace, "everlog", &arguments)?;
        let next = built.with_file_name("everlog-next");
        fs::rename(built, &next)?;
        tally.add(Tally::of("upgrade", campaign(workspace, "drill::").env("EVERLOG_NEXT_BIN", next))?);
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
