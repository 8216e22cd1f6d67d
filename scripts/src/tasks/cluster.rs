//! `cargo x cluster`: the process tests, against a server that is optimised and has all Cargo
//! features.
//!
//! nextest schedules them; its profiles, groups and timeouts are in `.config/nextest.toml`.

use std::process::Command;

use anyhow::Result;

use crate::{
    process::{output, succeeds},
    tally::Tally,
    tools::{self, ALL_CODE, CI_BUILD},
    workspace::Workspace,
};

/// The tests that mount a tmpfs in a user namespace, which many containers forbid.
const NEED_USER_NAMESPACES: &str = "test(/^(disk|drill)::/)";
/// The tests that only `cargo x upgrade` can run.
const NEED_A_RELEASE: &str = "(test(/^upgrade::/) | test(/^next_release::/))";
/// The tests that `cargo test` runs, against the unoptimized server.
const IN_THE_GATE: &str = "(test(/^commands::/) | test(the_leader_of_most_shards) \
    | test(plain_sled_finds_the_events_on_every_member))";
/// The tests that repeat random faults or run for minutes.
const LONG: &str = "(test(/^(aged|drill)::/) | test(random_damage_to_sled_files) \
    | test(shards_leave_nodes_and_come_back) | test(every_disk_is_replaced))";
/// All 216 combinations of conditions. Another test takes a sample of them.
const COMBINATIONS: &str = "test(every_combination_of_conditions)";

/// Runs all process tests. Arguments are passed on to nextest; a word selects the tests whose names
/// contain it.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    run_matching(workspace, "all()", arguments)
}

/// Runs the tests that no other part of CI has.
pub fn short(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run_matching(workspace, &format!("not ({IN_THE_GATE} | {LONG} | {COMBINATIONS})"), &[])
}

pub fn long(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run_matching(workspace, LONG, &[])
}

pub fn combinations(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    run_matching(workspace, COMBINATIONS, &[])
}

fn run_matching(workspace: &Workspace, selection: &str, arguments: &[String]) -> Result<Tally> {
    let nextest = |subcommand: &[&str], filter: &str| {
        let mut command = tools::nextest(workspace)?;
        command.args(subcommand).args(["--cargo-profile=ci", "--test=cluster"]).args(ALL_CODE);
        command
            .args(["--profile=cluster", "--run-ignored=all", "--filterset", filter])
            .args(arguments);
        command.env("RUST_LIB_BACKTRACE", "0");
        anyhow::Ok(command)
    };

    let mut tally = Tally::default();
    let mut filter = format!("{selection} & not {NEED_A_RELEASE}");
    if !can_mount_tmpfs() {
        let impossible = format!("{filter} & {NEED_USER_NAMESPACES}");
        filter += &format!(" & not {NEED_USER_NAMESPACES}");
        let tests = output(&mut nextest(&["list", "--message-format=oneline"], &impossible)?)?;
        for test in tests.lines() {
            tally.skip(&format!("cluster: {test}"), "this machine allows no user namespaces");
        }
    }

    tally.add(Tally::of("cluster", &mut nextest(&["run"], &filter)?)?);
    Ok(tally)
}

/// The command for a single process test without a timeout, for campaigns of any length.
pub fn campaign(workspace: &Workspace, name: &str) -> Command {
    let mut command = workspace.cargo(["test", "--test=cluster"]);
    command
        .args(CI_BUILD)
        .args(["--", "--ignored", "--nocapture", name])
        .env("RUST_LIB_BACKTRACE", "0");
    command
}

fn can_mount_tmpfs() -> bool {
    let mut mount = Command::new("unshare");
    mount.args(["--map-root-user", "--mount", "mount", "-t", "tmpfs", "probe"]);
    succeeds(mount.arg(std::env::temp_dir()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nextest accepts a filter that matches no test, so a rename would silently change the
    /// schedule.
    #[test]
    fn every_name_in_a_filter_exists() -> Result<()> {
        let workspace = Workspace::find()?;
        let mut declarations = String::new();
        let files = [workspace.files_in("node/cli/tests")?, workspace.files_in("client/tests")?];
        for file in files.iter().flatten().filter(|file| file.ends_with(".rs")) {
            let is_declaration =
                |line: &&str| ["mod ", "fn ", "async fn "].iter().any(|it| line.starts_with(it));
            declarations.extend(workspace.read(file)?.lines().filter(is_declaration));
        }
        let ours = [NEED_USER_NAMESPACES, NEED_A_RELEASE, IN_THE_GATE, LONG, COMBINATIONS];
        let filters = workspace.read(".config/nextest.toml")? + &ours.concat();
        let patterns = filters.split("test(").skip(1).filter_map(|rest| rest.split(')').next());
        let names = patterns
            .flat_map(|pattern| pattern.split(|it: char| !it.is_alphanumeric() && it != '_'));
        let unknown: Vec<&str> = names.filter(|name| !declarations.contains(name)).collect();
        assert!(unknown.is_empty(), "no test or module has these names: {unknown:?}");
        Ok(())
    }
}
