//! Many plans, each in a child process: the replaced clock and randomness belong to a whole
//! process.
//!
//! The plan of a seed that fails is written to the directory of regressions, so that no later
//! change can discard it.

use std::{
    env,
    fs::{self, File},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Options, plan::Plan};

/// Turns a hang into a failure. A seed takes seconds.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);
/// Limits the search for plans that match `--having`.
const CANDIDATES_PER_SEED: usize = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The line in which a run reports its outcome.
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

/// A plan, and its file if it is a regression case.
struct Case {
    plan: Plan,
    file: Option<PathBuf>,
}

impl Case {
    fn name(&self) -> String {
        match self.file.as_deref().and_then(Path::file_stem) {
            Some(stem) => format!("{}, seed {}", stem.display(), self.plan.seed),
            None => format!("seed {}", self.plan.seed),
        }
    }
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    seconds: u64,
}

/// Runs the plans on all cores. Returns whether all pass, or with a mutant, whether one fails.
pub(crate) fn run(options: &Options) -> Result<bool> {
    let cases = match options.regressions {
        Some(interleavings) => regressions(&options.regressions_dir, interleavings)?,
        None => generated(options),
    };
    ensure!(!cases.is_empty(), "no plan is selected");
    if let Some(mutant) = &options.mutant {
        return catch(mutant, &cases);
    }

    let totals = Mutex::new(Totals::default());
    on_all_cores(&cases, |index, case| {
        let verdict = run_plan(&case.plan, None)?;
        let failure = match &case.plan.expected_failure {
            Some(expected) => check_known_bug(case, expected, &verdict, options)?,
            None if !verdict.has_passed() => Some(keep_failure(case, &verdict, options)?),
            None if (index as u64) < options.twice => check_determinism(case, &verdict, options)?,
            None => None,
        };

        let mut totals = lock(&totals);
        totals.seconds += verdict.seconds();
        match failure {
            Some(failure) => {
                println!("FAIL {name}\n    {failure}\nfailed: {name}", name = case.name());
                totals.failed += 1;
            }
            None => totals.passed += 1,
        }
        Ok(())
    })?;

    let Totals { passed, failed, seconds } = *lock(&totals);
    println!("{:.1} simulated hours", seconds as f64 / 3_600.0);
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

fn generated(options: &Options) -> Vec<Case> {
    let is_wanted = |plan: &Plan| {
        let plan = plan.to_string();
        options.having.iter().all(|text| plan.contains(text))
    };
    let count = options.seeds as usize;
    let candidates = (options.from..).take(count * CANDIDATES_PER_SEED).map(Plan::of);
    candidates.filter(is_wanted).take(count).map(|plan| Case { plan, file: None }).collect()
}

/// Reads the kept plans. A change of the code also changes the interleaving that a seed gives, so a
/// plan can run with further seeds.
fn regressions(dir: &Path, interleavings: u64) -> Result<Vec<Case>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "toml"));
    files.sort();

    let mut cases = Vec::new();
    for file in files {
        let kept = Plan::read(&file)?;
        for offset in 0..interleavings {
            let plan = Plan { seed: kept.seed.wrapping_add(offset), ..kept.clone() };
            cases.push(Case { plan, file: Some(file.clone()) });
        }
    }
    Ok(cases)
}

/// Calls `visit` with each case and its index.
fn on_all_cores(cases: &[Case], visit: impl Fn(usize, &Case) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let work = || loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let Some(case) = cases.get(index) else { return Ok(()) };
        visit(index, case)?;
    };

    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })
}

/// Runs plans until one fails with the mutant, and passes without it. Returns whether there is one.
fn catch(mutant: &str, cases: &[Case]) -> Result<bool> {
    let is_caught = AtomicBool::new(false);
    let tried = AtomicUsize::new(0);
    on_all_cores(cases, |_, case| {
        if is_caught.load(Ordering::Relaxed) {
            return Ok(());
        }
        tried.fetch_add(1, Ordering::Relaxed);
        let verdict = run_plan(&case.plan, Some(mutant))?;
        if verdict.is_violation() && run_plan(&case.plan, None)?.has_passed() {
            println!("{}: {}", case.name(), verdict.0);
            is_caught.store(true, Ordering::Relaxed);
        }
        Ok(())
    })?;

    let is_caught = is_caught.into_inner();
    println!(
        "{} {mutant} after {} seeds",
        if is_caught { "caught" } else { "missed" },
        tried.into_inner()
    );
    Ok(is_caught)
}

fn run_plan(plan: &Plan, mutant: Option<&str>) -> Result<Verdict> {
    let dir = tempfile::tempdir()?;
    let plan_file = dir.path().join("plan.toml");
    plan.write(&plan_file, "One run of a campaign.")?;
    let output_file = dir.path().join("output");
    let output = File::create(&output_file)?;

    let mut command = Command::new(env::current_exe()?);
    command.arg("--plan").arg(plan_file).arg("--dir").arg(dir.path());
    command.args(mutant.map(|name| format!("--mutant={name}")));
    let mut child = command
        .stderr(output.try_clone()?)
        .stdout(output)
        .spawn()
        .context("cannot start a seed")?;

    // This program has no real clock, so it counts its pauses.
    for _ in 0..SEED_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if let Some(status) = child.try_wait()? {
            let output = fs::read(&output_file)?;
            let output = String::from_utf8_lossy(&output);
            let mut lines = output.lines().map(|line| Verdict(line.to_owned()));
            let verdict = lines.rfind(|line| line.has_passed() || line.is_violation());
            let last_line = output.lines().last().unwrap_or_default();
            return Ok(
                verdict.unwrap_or_else(|| Verdict(format!("crashed: {status}: {last_line}")))
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(Verdict("hung: a task spins or a thread is blocked, so that no time passes".to_owned()))
}

/// Describes the difference, unless the test of a known bug has failed in the expected way.
fn check_known_bug(
    case: &Case,
    expected: &str,
    verdict: &Verdict,
    options: &Options,
) -> Result<Option<String>> {
    if verdict.has_passed() {
        return Ok(Some(
            "it passes: if the bug is fixed, remove `expected_failure` from the plan".to_owned(),
        ));
    }
    if !verdict.is_violation() || !verdict.0.contains(expected) {
        return Ok(Some(format!(
            "expected `{expected}`, but it {}",
            keep_failure(case, verdict, options)?
        )));
    }
    println!("known bug, fails as expected: {}", case.name());
    Ok(None)
}

fn check_determinism(case: &Case, first: &Verdict, options: &Options) -> Result<Option<String>> {
    let second = run_plan(&case.plan, None)?;
    if second.0 == first.0 {
        return Ok(None);
    }
    let file = keep(case, "two runs differ", options)?;
    Ok(Some(format!("{} is not deterministic: {}, and then {}", file.display(), first.0, second.0)))
}

/// Keeps the plan of a failed case, and describes the failure.
fn keep_failure(case: &Case, verdict: &Verdict, options: &Options) -> Result<String> {
    // First, because shrinking takes long enough to be interrupted.
    let file = keep(case, verdict.kind(), options)?;

    let mut shrunk = case.plan.clone();
    // Each attempt to shrink a hang would wait for the timeout.
    if verdict.is_violation() && !options.no_shrink {
        shrunk = shrink(shrunk, verdict)?;
    }

    let steps: String = shrunk.steps.iter().map(|step| format!("\n    {step}")).collect();
    let numbers: String = shrunk.steps.iter().map(|step| format!(" {}", step.number)).collect();
    let replay = format!("cargo x node-sim --plan {} --steps{numbers}", file.display());
    Ok(format!("{}{steps}\n    commit the plan; to replay it: {replay}", verdict.0))
}

/// Adds a plan to the regression cases, unless it is one with the same seed. Returns its file.
fn keep(case: &Case, why: &str, options: &Options) -> Result<PathBuf> {
    if let Some(file) = &case.file
        && Plan::read(file)?.seed == case.plan.seed
    {
        return Ok(file.clone());
    }

    // A later generator gives another plan for the same seed, which must not replace this one.
    let hash = xxh3_64(case.plan.to_string().as_bytes()) as u16;
    let file = options.regressions_dir.join(format!("seed_{}_{hash:04x}.toml", case.plan.seed));
    if !file.exists() {
        case.plan.write(&file, &format!("Has failed with: {why:.80}"))?;
    }
    Ok(file)
}

/// Leaves out each step without which the same invariant is still violated.
fn shrink(mut plan: Plan, verdict: &Verdict) -> Result<Plan> {
    for index in (0..plan.steps.len()).rev() {
        let mut fewer = plan.clone();
        fewer.steps.remove(index);
        let outcome = run_plan(&fewer, None)?;
        if outcome.is_violation() && outcome.kind() == verdict.kind() {
            plan = fewer;
        }
    }
    Ok(plan)
}
