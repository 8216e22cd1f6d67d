//! `cargo x ci`: everything a change must pass. `--full` adds the long variants, for nightly runs and releases.
//!
//! It runs plain `cargo test`, as the README does, then the tests that `cargo test` ignores, then the campaigns and
//! the linters. No test runs twice. Every part runs even after a failure, so that one run shows all problems, and the
//! output of failed tests is repeated at the end.

use std::time::Instant;

use anyhow::{Result, bail};

use crate::{
    Run,
    tally::Tally,
    tasks::{
        client, cluster, conformance, deny, features, lint, mutants, node_sim, package, power_cut, protos,
        purity, release, sim, tidy,
    },
    workspace::Workspace,
};

/// The argument that selects the short variant of a part.
pub const SHORT: &str = "--short";

/// The name and function of each part, and its arguments in the short run; `None` leaves it to the full run, where no
/// part has arguments.
const PARTS: &[(&str, Run, Option<&[&str]>)] = &[
    ("tidy", tidy::run, Some(&[])),
    ("purity", purity::run, Some(&[])),
    ("protos", protos::check, Some(&[])),
    ("test", cargo_test, Some(&[])),
    ("features", features::run, Some(&[])),
    ("ignored", cluster::ignored, Some(&[SHORT])),
    ("client", client::run, None),
    ("power-cut", power_cut::run, Some(&[])),
    ("sim", sim::run, Some(&[])),
    ("node-sim", node_sim::run, Some(&[SHORT])),
    ("mutants", mutants::run, Some(&[SHORT])),
    ("conformance", conformance::run, Some(&[SHORT])),
    ("package", package::run, Some(&[SHORT])),
    ("release", release::short, Some(&[])),
    ("lint", lint::run, Some(&[])),
    ("deny", deny::run, Some(&[])),
];

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let is_full = match arguments {
        [] => false,
        [full] if full == "--full" => true,
        _ => bail!("usage: cargo x ci [--full]"),
    };
    let (mut total, mut table) = (Tally::default(), Vec::new());
    for &(name, run, short) in PARTS {
        let Some(arguments) = (if is_full { Some(&[][..]) } else { short }) else { continue };
        println!("=== {name}");
        let started = Instant::now();
        let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let tally = run(workspace, &arguments)
            .unwrap_or_else(|error| Tally::failure(format!("{name}: {error:#}")))
            .not_empty(name);
        let (passed, failed, skipped) = (tally.passed, tally.failed(), tally.skipped);
        let seconds = started.elapsed().as_secs();
        table.push(format!("{name:12} {passed:6} ok {failed:4} failed {skipped:4} skipped {seconds:5} s"));
        total.add(tally);
    }
    for excerpt in &total.excerpts {
        println!("{excerpt}");
    }
    println!("=== all");
    for line in table {
        println!("    {line}");
    }
    Ok(total)
}

/// Plain `cargo test`. The tests that it ignores are counted by the part `ignored`.
fn cargo_test(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let tally = Tally::of("test", &mut workspace.cargo(["test", "--no-fail-fast"]))?;
    Ok(Tally { skipped: 0, ..tally })
}
