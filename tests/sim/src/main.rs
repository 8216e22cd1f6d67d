//! `everlog-sim`: runs seeds of the simulation and reports how many passed.

use std::process::ExitCode;

use everlog_sim::{Coverage, Outcome, many, one, trace_text};

use arguments::{Arguments, Mode};

mod arguments;

/// A mutant that survives this many seeds counts as not caught.
const CATCH_SEEDS_MAX: u64 = 2_000;
/// With at least this many seeds, every required coverage point must be reached.
const VACUITY_SEEDS_MIN: u64 = 200;

fn main() -> ExitCode {
    let arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("{why}\n\n{}", arguments::USAGE);
            return ExitCode::from(2);
        }
    };
    // A panic is reported like any other failure, with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    if let Some(name) = &arguments.mutant
        && let Err(why) = enable_mutant(name)
    {
        eprintln!("{why}");
        return ExitCode::from(2);
    }
    match &arguments.mode {
        Mode::ListMutants => {
            for (_, name, what) in everlog_types::mutant::MUTANTS {
                println!("{name:<32} {what}");
            }
            ExitCode::SUCCESS
        }
        Mode::Catch { first } => {
            catch(arguments.mutant.as_deref().unwrap_or_default(), *first, arguments.threads)
        }
        Mode::One { seed } => run_one(*seed, arguments.whole),
        Mode::Many { first, count } => run(*first, *count, arguments.threads, arguments.coverage),
    }
}

#[cfg(debug_assertions)]
fn enable_mutant(name: &str) -> Result<(), String> {
    match everlog_types::mutant::enable(name) {
        true => Ok(()),
        false => Err(format!("unknown mutant {name}; see --list-mutants")),
    }
}

#[cfg(not(debug_assertions))]
fn enable_mutant(_: &str) -> Result<(), String> {
    Err("a release build has no mutants".into())
}

/// Runs seeds until one catches the mutant.
fn catch(name: &str, first: u64, threads: usize) -> ExitCode {
    let (mut runs, mut caught) = (0u64, None);
    many(first, CATCH_SEEDS_MAX, threads, |outcome| {
        runs += u64::from(caught.is_none());
        caught = caught.take().or(outcome.failure.map(|failure| (outcome.seed, failure)));
        caught.is_none()
    });
    match caught {
        Some((seed, failure)) => {
            println!("seed {seed}: {}: {}", failure.invariant, failure.text);
            println!("caught {name} after {runs} seeds");
            ExitCode::SUCCESS
        }
        None => {
            println!("{name} was not caught in {runs} seeds");
            ExitCode::FAILURE
        }
    }
}

fn run_one(seed: u64, whole: bool) -> ExitCode {
    let outcome = one(seed, true);
    println!("{}", trace_text(seed, whole));
    let failed = u64::from(outcome.failure.is_some());
    println!("{} passed, {failed} failed", 1 - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(first: u64, count: u64, threads: usize, show_coverage: bool) -> ExitCode {
    const TRACES_MAX: usize = 3;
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
    for outcome in failures.iter().take(TRACES_MAX) {
        show(outcome);
    }
    for outcome in failures.iter().skip(TRACES_MAX) {
        println!(
            "seed {} fails too: {}",
            outcome.seed,
            outcome.failure.as_ref().map_or("", |f| &f.invariant)
        );
    }
    match is_deterministic(first) {
        true => passed += 1,
        false => {
            failed += 1;
            println!("seed {first} is not deterministic");
        }
    }
    if count >= VACUITY_SEEDS_MIN {
        let missing = coverage.missing();
        match missing.is_empty() {
            true => passed += 1,
            false => {
                failed += 1;
                println!("coverage points never reached: {}", missing.join("; "));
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
    println!("{}", trace_text(outcome.seed, false));
    println!("seed {} violated an invariant: {}", outcome.seed, failure.invariant);
    println!("  {}", failure.text);
    println!("repeat with: cargo run --release -p everlog-sim -- --seed {}\n", outcome.seed);
}
