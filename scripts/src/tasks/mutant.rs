//! `cargo x mutant`: the tests are tested.
//!
//! Known bugs are compiled into the code and asleep until one is chosen. With a bug awake the test that
//! should find it must fail; a bug that goes uncaught is a failure here. With no bug awake the same build must
//! pass, which shows that it is the bug that is caught and not the build.
//!
//! The engine's bugs are in every build with debug assertions. The store's are in its test program only, which is
//! where they can be found.

use std::{process::Command, time::Duration};

use anyhow::Result;

use crate::{
    process::{output, stream, watch},
    tally::{Reader, Tally},
    tasks::{power_cut, sim},
    tools::Build,
    workspace::Workspace,
};

/// Leaves out the bugs that take hundreds of seeds.
pub const SHORT: &str = "--short";
const RARELY_SEEN: &[&str] = &["message_heard_twice"];

const CONTROL_SEEDS: &str = "20";
const BUG_LIMIT: Duration = Duration::from_secs(600);

/// Bugs of the log, found by the simulated power cut.
const STORE_BUGS: &[&str] =
    &["NoSync", "EarlyAck", "NoFolderSync", "NoTableFlush", "ForgottenVote", "EarlyPurge"];

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let mut tally = simulation(workspace, arguments)?;
    tally.add(store(workspace, arguments)?);
    Ok(tally)
}

fn simulation(workspace: &Workspace, only: &[String]) -> Result<Tally> {
    // The control is one test of this chore, however many seeds it takes.
    let mut tally = sim::run(workspace, &["--seeds".to_owned(), CONTROL_SEEDS.to_owned()])?;
    if tally.failed() == 0 {
        tally.passed = 1;
    }
    let program = sim::program(workspace, Build::Checked)?;
    let bugs = output(Command::new(&program).arg("--list-planted"))?;
    // A line is a name and what the bug does.
    let bugs: Vec<&str> = bugs.lines().filter_map(|line| line.split_whitespace().next()).collect();
    tally.check(!bugs.is_empty(), "planted: the simulation lists no bug");
    for bug in wanted(&bugs, only) {
        let mut command = Command::new(&program);
        command.args(["--planted", bug]);
        // Only a broken promise that was named is a catch: a simulation that crashed has caught nothing.
        let (mut named, caught_line) = (false, format!("caught {bug} after "));
        let status = stream(&mut command, BUG_LIMIT, |line| named |= line.starts_with(&caught_line))?;
        conclude(&mut tally, bug, named && status.success());
    }
    Ok(tally)
}

fn store(workspace: &Workspace, only: &[String]) -> Result<Tally> {
    let mut tally = Tally::default();
    let program = power_cut::test_program(workspace)?;
    for bug in wanted(STORE_BUGS, only) {
        let (mut reader, mut is_known) = (Reader::default(), true);
        let mut command = Command::new(&program);
        command.arg(power_cut::NAME).current_dir(workspace.path(power_cut::DIR)).env("EVERLOG_PLANTED", bug);
        // Where it fails is of no interest, only that it does: failures that are wanted are not shown.
        let status = watch(command.env("RUST_BACKTRACE", "0"), BUG_LIMIT, |line| {
            // A name that the program does not know fails its tests as well, and is no catch.
            is_known &= !line.contains("there is no planted bug");
            reader.line(line);
        })?;
        let caught = is_known && reader.harness("planted").failed() > 0 && !status.success();
        conclude(&mut tally, bug, caught);
    }
    Ok(tally)
}

/// One bug is one check.
fn conclude(tally: &mut Tally, bug: &str, caught: bool) {
    if caught {
        println!("    planted {bug} caught");
    }
    tally.check(caught, format!("planted: {bug} was not caught"));
}

/// All bugs, or those named on the command line.
fn wanted<'a>(bugs: &[&'a str], only: &[String]) -> Vec<&'a str> {
    let is_wanted = |bug: &&str| match only {
        [] => true,
        [short] if short == SHORT => !RARELY_SEEN.contains(bug),
        names => names.iter().any(|name| name == bug),
    };
    bugs.iter().copied().filter(is_wanted).collect()
}
