//! Many seeds, each in a child process: the replaced clock and randomness belong to a whole process.

use std::{
    env,
    fs::{self, File},
    num::NonZeroUsize,
    process::Command,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use everlog_raft_store::threads::lock;

use crate::{Options, plan::Plan};

/// Turns a hang into a failure. A seed takes seconds.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);
/// Limits the search for plans that match `--having`.
const CANDIDATES_PER_SEED: usize = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The last line that a seed has printed.
struct Verdict(String);

impl Verdict {
    fn has_passed(&self) -> bool {
        self.0.starts_with("passed after ")
    }

    /// Whether a check has failed. A process that crashes has caught nothing.
    fn is_violation(&self) -> bool {
        self.0.starts_with("failed after ")
    }

    fn seconds(&self) -> u64 {
        self.0.split(' ').nth(2).and_then(|seconds| seconds.parse().ok()).unwrap_or_default()
    }

    /// The invariant that was violated, without the details.
    fn kind(&self) -> &str {
        self.0.split(": ").nth(1).unwrap_or(&self.0)
    }
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    seconds: u64,
}

/// Runs the seeds on all cores. Returns whether all pass, or with a mutant, whether one fails.
pub(crate) fn run(options: &Options) -> Result<bool> {
    let is_wanted = |seed: &u64| {
        let plan = Plan::of(*seed).to_string();
        options.having.iter().all(|text| plan.contains(text))
    };
    let candidates = (options.from..).take(options.seeds as usize * CANDIDATES_PER_SEED);
    let seeds = Vec::from_iter(candidates.filter(is_wanted).take(options.seeds as usize));
    ensure!(!seeds.is_empty(), "no plan has {:?}", options.having);
    let (next, totals, is_caught) =
        (AtomicU64::new(0), Mutex::new(Totals::default()), AtomicBool::new(false));
    let work = || -> Result<()> {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(&seed) = seeds.get(index as usize).filter(|_| !is_caught.load(Ordering::Relaxed)) else {
                return Ok(());
            };
            let verdict = run_seed(seed, None, options)?;
            lock(&totals).seconds += verdict.seconds();
            if options.mutant.is_some() {
                lock(&totals).passed += 1;
                // The seed must pass without the mutant.
                let control = Options { mutant: None, ..options.clone() };
                if verdict.is_violation() && run_seed(seed, None, &control)?.has_passed() {
                    println!("seed {seed}: {}", verdict.0);
                    is_caught.store(true, Ordering::Relaxed);
                }
                continue;
            }
            let report = match verdict.has_passed() {
                true if index < options.twice => check_determinism(seed, &verdict, options)?,
                true => None,
                false => Some(describe_failure(seed, &verdict, options)?),
            };
            let mut totals = lock(&totals);
            *(if report.is_some() { &mut totals.failed } else { &mut totals.passed }) += 1;
            report.iter().for_each(|report| println!("{report}"));
        }
    };
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    if let Some(name) = &options.mutant {
        let (is_caught, seeds) = (is_caught.into_inner(), lock(&totals).passed);
        println!("{} {name} after {seeds} seeds", if is_caught { "caught" } else { "missed" });
        return Ok(is_caught);
    }
    let Totals { passed, failed, seconds } = *lock(&totals);
    println!("{:.1} simulated hours, from seed {}", seconds as f64 / 3_600.0, options.from);
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

fn run_seed(seed: u64, steps: Option<&[usize]>, options: &Options) -> Result<Verdict> {
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(env::current_exe()?);
    command.args(arguments(seed, steps, options)).arg("--dir").arg(dir.path());
    let path = dir.path().join("output");
    let output = File::create(&path)?;
    let mut child =
        command.stderr(output.try_clone()?).stdout(output).spawn().context("cannot start a seed")?;
    // This program has no real clock, so it counts its pauses.
    for _ in 0..SEED_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if let Some(status) = child.try_wait()? {
            let output = fs::read(&path)?;
            let verdict =
                Verdict(String::from_utf8_lossy(&output).lines().last().unwrap_or_default().to_owned());
            let has_ended = verdict.has_passed() || verdict.is_violation();
            return Ok(if has_ended {
                verdict
            } else {
                Verdict(format!("crashed: {status}: {}", verdict.0))
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(Verdict("hung: a task spins or a thread is blocked, so that no time passes".to_owned()))
}

fn arguments(seed: u64, steps: Option<&[usize]>, options: &Options) -> Vec<String> {
    let mut arguments = vec![format!("--seed={seed}")];
    arguments.extend(options.mutant.iter().map(|name| format!("--mutant={name}")));
    if let Some(steps) = steps {
        arguments.push("--steps".to_owned());
        arguments.extend(steps.iter().map(usize::to_string));
    }
    arguments
}

fn check_determinism(seed: u64, first: &Verdict, options: &Options) -> Result<Option<String>> {
    let second = run_seed(seed, None, options)?;
    Ok((second.0 != first.0)
        .then(|| format!("seed {seed} is not deterministic: {}, and then {}", first.0, second.0)))
}

/// Leaves out each step without which the same invariant is still violated, and describes what remains.
fn describe_failure(seed: u64, verdict: &Verdict, options: &Options) -> Result<String> {
    let plan = Plan::of(seed);
    let mut kept: Vec<usize> = (0..plan.steps.len()).collect();
    for number in (0..plan.steps.len()).rev().filter(|_| !options.no_shrink) {
        let fewer: Vec<usize> = kept.iter().copied().filter(|it| *it != number).collect();
        let shrunk = run_seed(seed, Some(&fewer), options)?;
        if !shrunk.has_passed() && shrunk.kind() == verdict.kind() {
            kept = fewer;
        }
    }
    let steps = kept.iter().map(|number| format!("\n    {}", plan.steps[*number]));
    let replay = arguments(seed, Some(&kept), options).join(" ");
    Ok(format!(
        "seed {seed} {}{}\n    replay: cargo x node-sim {replay}",
        verdict.0,
        String::from_iter(steps)
    ))
}
