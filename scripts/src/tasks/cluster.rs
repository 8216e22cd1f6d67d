//! `cargo x cluster`: the process tests, against a server that is optimised and has all Cargo features.
//!
//! nextest schedules them; its profiles, groups and timeouts are in `.config/nextest.toml`.

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::{
    process::{output, succeeds},
    tally::Tally,
    tasks::ci::SHORT,
    tools,
    workspace::Workspace,
};

const PROCESS_TESTS: &str = "binary_id(everlog-node::cluster)";
/// The tests that mount a tmpfs in a user namespace, which many containers forbid.
const NEED_USER_NAMESPACES: &str = "binary_id(everlog-node::cluster) & test(/^(disk|drill)::/)";
/// The tests that only `cargo x upgrade` can run.
const NEED_A_RELEASE: &str = "binary_id(everlog-node::cluster) & test(/^upgrade::/)";
/// A test function that is only the entry point of a child process.
const ENTRY_POINTS: &str = "test(=killed::worker_process)";

/// Runs all process tests, or those whose names contain one of the arguments.
pub fn run(workspace: &Workspace, names: &[String]) -> Result<Tally> {
    let arguments =
        ["--profile=full", "--run-ignored=all"].into_iter().chain(names.iter().map(String::as_str));
    nextest(workspace, "cluster", PROCESS_TESTS, &arguments.collect::<Vec<_>>())
}

/// Runs the tests of the whole workspace that plain `cargo test` ignores. Most are process tests.
pub fn ignored(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let profile = if arguments == [SHORT] { "--profile=ci" } else { "--profile=full" };
    nextest(workspace, "ignored", &format!("not {ENTRY_POINTS}"), &[profile, "--run-ignored=only"])
}

/// The command for a single process test without a timeout, for campaigns of any length.
pub fn campaign(workspace: &Workspace, server: &Path, name: &str) -> Command {
    let mut command = workspace.cargo(["test", "--test=cluster", "--", "--ignored", "--nocapture", name]);
    command.env("EVERLOG_BIN", server).env("RUST_LIB_BACKTRACE", "0");
    command
}

/// Runs the tests that match `filter`. Those that the profile or this machine rules out are counted as skipped.
fn nextest(workspace: &Workspace, part: &str, filter: &str, arguments: &[&str]) -> Result<Tally> {
    let server = tools::ci_binary(workspace, "everlog")?;
    let mut possible = format!("{filter} & not ({NEED_A_RELEASE})");
    if !can_mount_tmpfs() {
        println!("    skipped: {NEED_USER_NAMESPACES}, because this machine allows no user namespaces");
        possible += &format!(" & not ({NEED_USER_NAMESPACES})");
    }
    let mut run = tools::nextest(workspace)?;
    run.args(["run", "--filterset", &possible]).args(arguments);
    let tally = Tally::of(part, run.env("EVERLOG_BIN", server).env("RUST_LIB_BACKTRACE", "0"))?;

    let mut list = tools::nextest(workspace)?;
    list.args(["list", "--message-format=oneline", "--ignore-default-filter", "--filterset", filter]);
    let all = output(list.args(arguments))?.lines().count() as u64;
    Ok(Tally { skipped: all.saturating_sub(tally.ran()), ..tally })
}

fn can_mount_tmpfs() -> bool {
    let mut mount = Command::new("unshare");
    mount.args(["--map-root-user", "--mount", "mount", "-t", "tmpfs", "probe"]);
    succeeds(mount.arg(std::env::temp_dir()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nextest accepts a filter that matches no test, so a rename would silently change the schedule.
    #[test]
    fn every_name_in_a_filter_exists() -> Result<()> {
        let workspace = Workspace::find()?;
        let mut declarations = String::new();
        for file in workspace.files()?.iter().filter(|file| file.ends_with(".rs")) {
            let is_declaration =
                |line: &&str| ["mod ", "fn ", "async fn "].iter().any(|it| line.starts_with(it));
            declarations.extend(workspace.read(file)?.lines().filter(is_declaration));
        }
        let filters =
            workspace.read(".config/nextest.toml")? + NEED_USER_NAMESPACES + NEED_A_RELEASE + ENTRY_POINTS;
        let patterns = filters.split("test(").skip(1).filter_map(|rest| rest.split(')').next());
        let names = patterns.flat_map(|pattern| pattern.split(|it: char| !it.is_alphanumeric() && it != '_'));
        let unknown: Vec<&str> = names.filter(|name| !declarations.contains(name)).collect();
        assert!(unknown.is_empty(), "no test or module has these names: {unknown:?}");
        Ok(())
    }
}
