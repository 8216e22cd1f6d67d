//! `cargo x ci`: the three tiers of continuous integration.
//!
//! Every part runs even after a failure, so that one run shows all problems, and the output of
//! failed tests is repeated at the end.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use self::parts::{PARTS, Part, Tier};
use crate::{tally::Tally, workspace::Workspace};

mod parts;
mod schedule;

const USAGE: &str = "usage: cargo x ci [--list] [--serial] [--full | --nightly | PART ...]";
/// The tests that may be skipped. Any other skip is a failure.
const ALLOWED_SKIPS: &str = ".config/allowed-skips.txt";

/// `--list` only prints the names of the parts. `--serial` runs one part at a time.
pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let (options, selection): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|it| ["--list", "--serial"].contains(it));
    let parts = select(&selection)?;
    if options.contains(&"--list") {
        parts.iter().for_each(|part| println!("part: {}", part.name));
        return Ok(Tally::default());
    }

    let allowed_skips = workspace.read(ALLOWED_SKIPS)?;
    let started = Instant::now();
    let outcomes = schedule::run(&parts, options.contains(&"--serial"), |part| {
        run_part(workspace, part, &allowed_skips)
    });

    let mut total = Tally::default();
    let mut table = Vec::new();
    for (part, (tally, elapsed)) in parts.iter().zip(outcomes) {
        table.push(row(part.name, &tally, elapsed));
        total.add(tally);
    }
    table.push(row("all", &total, started.elapsed()));

    for excerpt in &total.excerpts {
        println!("{excerpt}");
    }
    println!("=== all");
    for line in table {
        println!("    {line}");
    }
    Ok(total)
}

fn run_part(workspace: &Workspace, part: &Part, allowed_skips: &str) -> (Tally, Duration) {
    let name = part.name;
    println!("=== {name}");
    let started = Instant::now();
    let arguments: Vec<String> = part.arguments.iter().map(|&it| it.to_owned()).collect();
    let mut tally = (part.task)(workspace, &arguments)
        .unwrap_or_else(|error| Tally::failure(format!("{name}: {error:#}")))
        .not_empty(name);
    reject_unlisted_skips(name, &mut tally, allowed_skips);

    println!("=== {}", row(name, &tally, started.elapsed()));
    (tally, started.elapsed())
}

fn row(name: &str, tally: &Tally, elapsed: Duration) -> String {
    let (passed, failed, skipped) = (tally.passed, tally.failed(), tally.skipped);
    let seconds = elapsed.as_secs();
    format!("{name:20} {passed:6} ok {failed:4} failed {skipped:4} skipped {seconds:5} s")
}

fn select(selection: &[&str]) -> Result<Vec<&'static Part>> {
    let named = |name: &&str| {
        PARTS.iter().find(|part| part.name == *name).with_context(|| {
            let [gate, full, nightly] = [Tier::Gate, Tier::Full, Tier::Nightly]
                .map(|tier| Vec::from_iter(of(tier).map(|part| part.name)).join(" "));
            format!(
                "no part `{name}`; {USAGE}\n  the gate: {gate}\n  --full adds: {full}\n  --nightly: {nightly}"
            )
        })
    };
    match selection {
        [] => Ok(of(Tier::Gate).collect()),
        ["--full"] => Ok(of(Tier::Gate).chain(of(Tier::Full)).collect()),
        ["--nightly"] => Ok(of(Tier::Nightly).collect()),
        names => names.iter().map(named).collect(),
    }
}

fn of(tier: Tier) -> impl Iterator<Item = &'static Part> {
    PARTS.iter().filter(move |part| part.tier == tier)
}

/// Adds a failure for each skipped test that is not a line of `allowed`.
fn reject_unlisted_skips(part: &str, tally: &mut Tally, allowed: &str) {
    for skip in &tally.skips {
        let is_listed =
            |name: &str| skip.strip_prefix(name).is_some_and(|reason| reason.starts_with(": "));
        if !allowed.lines().any(is_listed) {
            tally
                .failures
                .push(format!("{part}: a skip that {ALLOWED_SKIPS} does not list: {skip}"));
        }
    }

    let unnamed = tally.skipped.saturating_sub(tally.skips.len() as u64);
    if unnamed > 0 {
        tally.failures.push(format!("{part}: {unnamed} tests were skipped without being named"));
    }
}

/// Plain `cargo test`. The tests that it ignores are not skipped: `cargo x cluster` and
/// `cargo x slow` run them.
fn cargo_test(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let tally = Tally::of("test", &mut workspace.cargo(["test", "--no-fail-fast"]))?;
    Ok(Tally { skipped: 0, ..tally })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, process::Command};

    use super::*;

    #[test]
    fn only_a_listed_skip_passes() -> Result<()> {
        let failures = |output: &str| {
            let mut tally = Tally::of("part", Command::new("echo").arg(output))?;
            reject_unlisted_skips("part", &mut tally, "# A comment.\n\nsuite: go\n");
            anyhow::Ok(tally.failed())
        };
        assert_eq!(failures("skipped: suite: go: no compiler\n1 passed, 0 failed, 1 skipped")?, 0);
        assert_eq!(
            failures("skipped: suite: gopher: no compiler\n1 passed, 0 failed, 1 skipped")?,
            1
        );
        assert_eq!(failures("skipped: suite: go: no compiler\n1 passed, 0 failed, 2 skipped")?, 1);
        Ok(())
    }

    #[test]
    fn every_conformance_suite_belongs_to_a_part() -> Result<()> {
        let files = Workspace::find()?.files_in("tests/conformance")?;
        let suites: Vec<&str> = files
            .iter()
            .filter_map(|file| file.strip_prefix("tests/conformance/")?.split_once("/test_"))
            .map(|(suite, _)| suite)
            .filter(|suite| !suite.ends_with("__pycache__"))
            .collect();
        assert!(suites.contains(&"differential"), "the suites have moved");

        for suite in suites {
            assert!(
                PARTS.iter().any(|part| part.arguments.contains(&suite)),
                "no part runs {suite}"
            );
        }
        Ok(())
    }

    #[test]
    fn each_part_is_in_exactly_one_run() -> Result<()> {
        let runs = [select(&["--full"])?, select(&["--nightly"])?].concat();
        let names = BTreeSet::from_iter(runs.iter().map(|part| part.name));
        assert_eq!((runs.len(), names.len()), (PARTS.len(), PARTS.len()));
        Ok(())
    }
}
