//! `everlog-sim`: runs seeds of the simulation and says how many passed.

use std::process::ExitCode;

mod arguments;

use arguments::{Arguments, Mode};
use everlog_sim::{Coverage, Outcome, many, one, scenario};

/// A planted bug that so many seeds don't find would not be found.
const CATCH_SEEDS_MAX: u64 = 2_000;
/// From so many seeds on, every hard case must have come up.
const VACUITY_SEEDS_MIN: u64 = 200;

fn main() -> ExitCode {
    let arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("{why}\n\n{}", arguments::USAGE);
            return ExitCode::from(2);
        }
    };
    // A panic is an outcome like others; its message is shown with the seed.
    std::panic::set_hook(Box::new(|_| {}));
    if let Some(name) = &arguments.mutant
        && let Err(why) = plant(name)
    {
        eprintln!("{why}");
        return ExitCode::from(2);
    }
    match &arguments.mode {
        Mode::ListMutants => {
            for (_, name, what) in everlog_engine::base::mutant::BUGS {
                println!("{name:<32} {what}");
            }
            ExitCode::SUCCESS
        }
        Mode::Catch { first } => {
            catch(arguments.mutant.as_deref().unwrap_or_default(), *first, arguments.threads)
        }
        Mode::One { seed } => tell(*seed, arguments.whole),
        Mode::Many { first, count } => run(*first, *count, arguments.threads, arguments.coverage),
    }
}

#[cfg(debug_assertions)]
fn plant(name: &str) -> Result<(), String> {
    match everlog_engine::base::mutant::plant(name) {
        true => Ok(()),
        false => Err(format!("there is no planted bug {name}; see --list-planted")),
    }
}

#[cfg(not(debug_assertions))]
fn plant(_: &str) -> Result<(), String> {
    Err("a release build has no planted bugs".into())
}

/// Runs seeds until the planted bug is found.
fn catch(name: &str, first: u64, threads: usize) -> ExitCode {
    let (mut runs, mut caught) = (0u64, None);
    many(first, CATCH_SEEDS_MAX, threads, |outcome| {
        runs += u64::from(caught.is_none());
        caught = caught.take().or(outcome.failure.map(|failure| (outcome.seed, failure)));
        caught.is_none()
    });
    match caught {
        Some((seed, failure)) => {
            println!("seed {seed}: {}: {}", failure.promise, failure.text);
            println!("caught {name} after {runs} seeds");
            ExitCode::SUCCESS
        }
        None => {
            println!("{name} was not caught in {runs} seeds");
            ExitCode::FAILURE
        }
    }
}

fn tell(seed: u64, whole: bool) -> ExitCode {
    let outcome = one(seed, true);
    println!("{}", scenario(seed, whole));
    let failed = u64::from(outcome.failure.is_some());
    println!("{} passed, {failed} failed", 1 - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(first: u64, count: u64, threads: usize, show_coverage: bool) -> ExitCode {
    const SCENARIOS_MAX: usize = 3;
    let (mut passed, mut failures, mut coverage) = (0u64, Vec::new(), Coverage::default());
    many(first, count, threads, |outcome| {
        coverage.add(&outcome.coverage);
        match outcome.failure {
            None => passed += 1,
            Some(_) => failures.push(outcome),
        }
        true
    });
    failures.sort_by_key(|outcome| outcome.seed);
    let mut failed = failures.len() as u64;
    for outcome in failures.iter().take(SCENARIOS_MAX) {
        show(outcome);
    }
    for outcome in failures.iter().skip(SCENARIOS_MAX) {
        println!("seed {} fails too: {}", outcome.seed, outcome.failure.as_ref().map_or("", |f| &f.promise));
    }
    match is_deterministic(first) {
        true => passed += 1,
        false => {
            failed += 1;
            println!("seed {first} is not the same twice");
        }
    }
    if count >= VACUITY_SEEDS_MIN {
        let missing = coverage.missing();
        match missing.is_empty() {
            true => passed += 1,
            false => {
                failed += 1;
                println!("never came up: {}", missing.join("; "));
            }
        }
    }
    if show_coverage {
        for (point, hits) in coverage.all() {
            println!("{hits:>10}  {point}");
        }
    }
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn is_deterministic(seed: u64) -> bool {
    one(seed, true).digest == one(seed, true).digest
}

fn show(outcome: &Outcome) {
    let Some(failure) = &outcome.failure else { return };
    println!("{}", scenario(outcome.seed, false));
    println!("seed {} broke a promise: {}", outcome.seed, failure.promise);
    println!("  {}", failure.text);
    println!("repeat with: cargo run --release -p everlog-sim -- --seed {}\n", outcome.seed);
}
