//! The search for the causes of a failed run.
//!
//! A calm run, without faults, shows what fails anyway. Each other symptom is then shrunk to the
//! faults that it needs, and last the failures that only the command's exit shows. A run of a
//! suite takes long, so each search begins with the usual causes.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Result;
use everlog_chaos::{Fault, Injected, Kind, Plan, Sign, Symptom, shrink};

use super::{
    finding::{Finding, Verdict, failed_test},
    report::{CALM_LOG, Calm, Outcome, Run},
    trial::{Exit, Harness, Record, Trial},
};

/// The default time limit is this many calm runs, within the next two limits.
const CALM_RUNS: u32 = 10;
const LIMIT_MIN: Duration = Duration::from_mins(1);
const LIMIT_MAX: Duration = Duration::from_mins(5);
/// While shrinking, a workflow is stuck after twice the longest silence of the calm run, and this
/// long, which outlasts a failover.
const STALL_MARGIN: Duration = Duration::from_secs(5);

/// Decides the outcome of a run that has failed, and adds its findings. The logs go to `evidence`.
pub(super) async fn explain(harness: &Harness<'_>, run: &mut Run, evidence: &Path) -> Result<()> {
    let options = harness.options;
    options.output.note_lines("\nchaos: the run has failed; running it once without faults");
    let trial = Trial::new(Plan::default(), options.stall_timeout());
    let calm = harness.run(Trial { log: Some(evidence.join(CALM_LOG)), ..trial }).await?;
    if matches!(calm.exit, Exit::Stopped) {
        run.outcome = Outcome::Interrupted;
        return Ok(());
    }

    let entries = &run.record.entries;
    let mut symptoms: Vec<_> = entries.failures().filter(|(it, _)| !is_calm(it, &calm)).collect();
    symptoms.sort_by_key(|(symptom, _)| &symptom.sign);
    let is_new_failure = run.record.failure().is_some() && calm.failure().is_none();
    run.calm = Some(Calm::of(&calm));
    if symptoms.is_empty() && !is_new_failure {
        let has_failed = run.record.failure().or(calm.failure()).is_some();
        run.outcome = if has_failed { Outcome::FailsWithoutFaults } else { Outcome::Passed };
        return Ok(());
    }

    let mut search = Search::new(harness, run, evidence, &calm);
    let mut findings = Vec::new();
    for (symptom, earlier) in symptoms {
        let failed = Failure { faults: faults_of(&entries.faults[..*earlier]), log: None };
        findings.push(search.find(Some(symptom), failed).await);
    }

    if is_new_failure {
        search.find_rest(faults_of(&entries.faults), &mut findings).await;
    }

    findings.sort_by_key(Finding::verdict);
    run.findings = findings;
    run.is_cut_short = search.is_cut_short && options.only.is_empty();
    search.error.map_or(Ok(()), Err)
}

/// Whether the calm run has shown a symptom too. A test may make a task fail on purpose, and only
/// take longer under faults to end that.
fn is_calm(symptom: &Symptom, calm: &Record) -> bool {
    let once = Symptom { sign: Sign::FailedTask, ..symptom.clone() };
    calm.entries.has(symptom) || (symptom.sign == Sign::FailingTask && calm.entries.has(&once))
}

/// Whether a fault would only show a finding again.
fn explains(finding: &Finding, fault: &Fault) -> bool {
    let workflow = finding.symptom.as_ref().map(|symptom| symptom.workflow_type.as_str());
    finding.subjects().into_iter().chain(workflow).any(|name| fault.site.is_in(name))
}

fn faults_of(injected: &[Injected]) -> Vec<Fault> {
    injected.iter().map(|injected| injected.fault.clone()).collect()
}

/// A trial that has failed in the way that is searched for.
struct Failure {
    faults: Vec<Fault>,
    log: Option<PathBuf>,
}

impl AsRef<[Fault]> for Failure {
    fn as_ref(&self) -> &[Fault] {
        &self.faults
    }
}

struct Search<'a> {
    harness: &'a Harness<'a>,
    seed: u64,
    evidence: &'a Path,
    /// The types of the workflows that have continued as new only under faults.
    continued: Vec<String>,
    stall_timeout: Duration,
    has_cluster: bool,
    deadline: Instant,
    trials: usize,
    findings: usize,
    /// Whether a trial was left out or stopped, at the time limit or after a signal.
    is_cut_short: bool,
    error: Option<anyhow::Error>,
}

impl<'a> Search<'a> {
    fn new(harness: &'a Harness<'a>, run: &Run, evidence: &'a Path, calm: &Record) -> Search<'a> {
        let options = harness.options;
        let limit = match options.shrink_timeout {
            Some(seconds) => Duration::from_secs(seconds.into()),
            // The faults of a finding have been shrunk before.
            None if !options.only.is_empty() => Duration::ZERO,
            None => (CALM_RUNS * calm.took).clamp(LIMIT_MIN, LIMIT_MAX),
        };
        if !limit.is_zero() {
            options.output.note(format!(
                "chaos: looking for the faults that matter, for at most {} s (Ctrl-C ends this)",
                limit.as_secs()
            ));
        }

        let symptoms = run.record.entries.symptoms.iter().map(|(symptom, _)| symptom);
        let continued = symptoms.filter(|it| it.sign == Sign::Continued && !is_calm(it, calm));
        let stall_timeout = 2 * calm.entries.longest_silence + STALL_MARGIN;
        Search {
            harness,
            seed: run.seed,
            evidence,
            continued: continued.map(|it| it.workflow_type.clone()).collect(),
            stall_timeout: stall_timeout.min(options.stall_timeout()),
            has_cluster: run.record.data.is_some() || calm.data.is_some(),
            deadline: Instant::now() + limit,
            trials: 0,
            findings: 0,
            is_cut_short: false,
            error: None,
        }
    }

    /// Shrinks a failure that shows `symptom`, or without one a failure of the command.
    async fn find(&mut self, symptom: Option<&Symptom>, failed: Failure) -> Finding {
        let guesses = guesses(symptom, &failed.faults, &self.continued);
        let run = async |faults: &[Fault]| self.failure(symptom, faults).await;
        let mut smallest = shrink(failed, guesses, run).await;

        // No fewer faults have made it fail, so perhaps none of them is the cause.
        let mut is_unrepeatable = false;
        if smallest.log.is_none() {
            let again = self.failure(symptom, &smallest.faults).await;
            is_unrepeatable = again.is_none() && !self.is_cut_short;
            smallest = again.unwrap_or(smallest);
        }

        self.findings += 1;
        let name = format!("finding-{}.log", self.findings);
        let output = smallest.log.as_ref().and_then(|log| fs::read(log).ok());
        let log = smallest.log.filter(|log| fs::rename(log, self.evidence.join(&name)).is_ok());
        let finding = Finding {
            symptom: symptom.cloned(),
            faults: smallest.faults.into_iter().collect(),
            is_shrunk: !self.is_cut_short,
            is_unrepeatable,
            log: log.map(|_| name),
            // The trial of a symptom ends before its test does.
            test: output
                .filter(|_| symptom.is_none())
                .and_then(|output| failed_test(&String::from_utf8_lossy(&output))),
        };

        if finding.is_shrunk {
            self.harness.options.output.note(format!("chaos: {}", finding.sentence()));
        }
        finding
    }

    /// Finds the failures of the command under `faults` that the `findings` do not explain. Each
    /// may hide another, so the faults that remain are tried again.
    async fn find_rest(&mut self, mut faults: Vec<Fault>, findings: &mut Vec<Finding>) {
        if findings.is_empty() {
            findings.push(self.find(None, Failure { faults: faults.clone(), log: None }).await);
        }

        loop {
            let before = faults.len();
            faults.retain(|fault| !findings.iter().any(|finding| explains(finding, fault)));
            if faults.len() == before {
                return;
            }

            if !faults.is_empty() && !self.is_cut_short {
                self.harness.options.output.note("chaos: looking for another cause");
            }
            let Some(failed) = self.failure(None, &faults).await else { return };
            findings.push(self.find(None, failed).await);
        }
    }

    /// Runs the command with no other faults than these.
    async fn failure(&mut self, symptom: Option<&Symptom>, faults: &[Fault]) -> Option<Failure> {
        if faults.is_empty() {
            return None;
        }
        self.is_cut_short |=
            self.deadline <= Instant::now() || self.harness.interrupted.initialized();
        if self.is_cut_short {
            return None;
        }

        self.trials += 1;
        let log = self.evidence.with_extension(format!("{}.log", self.trials));
        let plan = Plan::exactly(self.seed, faults).exempting(&self.harness.options.faults.exempt);
        let trial = Trial {
            has_cluster: self.has_cluster,
            log: Some(log.clone()),
            goal: symptom.cloned(),
            deadline: Some(self.deadline),
            ..Trial::new(plan, self.stall_timeout)
        };
        let record = self.harness.run(trial).await.unwrap_or_else(|error| {
            self.error = Some(error);
            Record::default()
        });

        // A test that fails before its first fault fails only now and then.
        let has_failed = symptom.map_or(record.failure().is_some(), |it| record.entries.has(it))
            && !record.entries.faults.is_empty();
        self.is_cut_short = !has_failed && matches!(record.exit, Exit::Stopped);
        let result = match (has_failed, self.is_cut_short) {
            (true, _) => "fails",
            (false, true) => "stopped",
            (false, false) => "does not fail",
        };
        self.harness.options.output.note(format!(
            "chaos:   {}, with {} of the faults: {result} ({} s left)",
            symptom.map_or("the command".to_owned(), |it| format!("`{}`", it.workflow_type)),
            faults.len(),
            self.deadline.saturating_duration_since(Instant::now()).as_secs()
        ));
        has_failed.then(|| Failure { faults: faults_of(&record.entries.faults), log: Some(log) })
    }
}

/// The subsets of `faults` that are most likely to cause a failure, those that would show a bug
/// first.
fn guesses(symptom: Option<&Symptom>, faults: &[Fault], continued: &[String]) -> Vec<Vec<Fault>> {
    let select = |is_chosen: &dyn Fn(&Fault) -> bool| -> Vec<Fault> {
        faults.iter().filter(|fault| is_chosen(fault)).cloned().collect()
    };
    let Some(symptom) = symptom else {
        let is_followed = |fault: &Fault, name| {
            fault.kind == Kind::ContinueAsNew && fault.site.workflow_type == name
        };
        let mut guesses: Vec<_> = continued
            .iter()
            .map(|name| select(&|fault| is_followed(fault, name.as_str())))
            .collect();
        guesses.extend([
            select(&|fault| Verdict::of(fault) == Verdict::ProbableBug),
            select(&|fault| fault.kind == Kind::RepeatActivity),
            select(&|fault| fault.kind == Kind::OverlapActivity),
            select(&|fault| fault.kind == Kind::LoseResponse),
            select(&|fault| fault.kind == Kind::Delay),
        ]);
        return guesses;
    };

    let usual = match symptom.sign {
        Sign::Nondeterminism => Kind::DropCache,
        Sign::StuckActivity(_) => Kind::KillWorker,
        _ => Kind::ContinueAsNew,
    };
    let is_own = |fault: &Fault| fault.site.family() == symptom.family();
    vec![
        select(&|fault| fault.kind == usual && is_own(fault)),
        select(&|fault| fault.kind == usual),
        select(&is_own),
    ]
}
