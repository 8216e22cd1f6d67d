//! The outcome of a run, as text and as JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use everlog_chaos::{Fault, Injected, Kind, Sign};
use everlog_engine::base::text::shell_word;
use everlog_raft_store::disk::private;
use serde_json::{Value, json};
use walkdir::WalkDir;

use super::{
    finding::{Finding, clause, describe},
    trial::{Exit, Record},
};
use crate::{format::printable, print_error};

pub(super) const HISTORIES_DIR: &str = "histories";
pub(super) const CALM_LOG: &str = "calm.log";
const REPORT_FILE: &str = "report.json";
/// A finding with more faults than this is repeated with its whole seed, and the text lists none.
const LISTED_MAX: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Failed,
    NothingInjected,
    /// Everlog has failed, and not the program under test.
    Error,
    FailsWithoutFaults,
    Interrupted,
}

impl Outcome {
    pub(super) fn exit_code(self) -> u8 {
        match self {
            Outcome::Passed => 0,
            Outcome::Failed => 1,
            Outcome::NothingInjected => 3,
            Outcome::Error => 4,
            Outcome::FailsWithoutFaults => 5,
            Outcome::Interrupted => 130,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Outcome::Passed => "passed",
            Outcome::Failed => "failed",
            Outcome::NothingInjected => "nothing-injected",
            Outcome::Error => "error",
            Outcome::FailsWithoutFaults => "fails-without-faults",
            Outcome::Interrupted => "interrupted",
        }
    }
}

/// The run without faults.
pub(super) struct Calm {
    has_failed: bool,
    problems: Vec<String>,
    /// The types of the workflows in which a task has failed.
    failing_types: Vec<String>,
    /// Whether a workflow was stuck with nothing to do.
    was_idle: bool,
    took: Duration,
}

impl Calm {
    pub(super) fn of(record: &Record) -> Calm {
        let symptoms = record.entries.symptoms.iter().map(|(symptom, _)| symptom);
        let failed = symptoms.filter(|symptom| symptom.sign == Sign::FailedTask);
        Calm {
            has_failed: record.failure().is_some(),
            problems: problems(record),
            failing_types: failed.map(|symptom| symptom.workflow_type.clone()).collect(),
            was_idle: record.entries.failures().any(|(symptom, _)| symptom.sign == Sign::Idle),
            took: record.took,
        }
    }
}

/// The trial of one seed, and what the search for the causes of its failure has found.
pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) outcome: Outcome,
    pub(super) record: Record,
    pub(super) calm: Option<Calm>,
    pub(super) findings: Vec<Finding>,
    /// Whether the search has ended early.
    pub(super) is_cut_short: bool,
    /// The possible reasons why no fault was injected.
    pub(super) obstacles: Vec<String>,
    /// The directory of the report.
    saved: Option<PathBuf>,
    /// The data directory, if it is kept.
    data: Option<PathBuf>,
}

pub(super) fn json(outcome: Outcome, error: Option<String>, runs: &[Run]) -> Value {
    json!({ "outcome": outcome.name(), "error": error, "runs": runs.iter().map(Run::json).collect::<Vec<_>>() })
}

impl Run {
    pub(super) fn new(seed: u64, record: Record) -> Run {
        let has_failed = record.failure().is_some() || record.entries.failures().next().is_some();
        let outcome = match (&record.exit, &record.shards) {
            (Exit::Stopped, _) => Outcome::Interrupted,
            (_, Some(Err(_))) => Outcome::Error,
            // Without a fault, neither a pass nor a failure says anything.
            _ if record.entries.faults.is_empty() => Outcome::NothingInjected,
            _ if has_failed => Outcome::Failed,
            _ => Outcome::Passed,
        };

        Run {
            seed,
            outcome,
            record,
            calm: None,
            findings: Vec::new(),
            is_cut_short: false,
            obstacles: Vec::new(),
            saved: None,
            data: None,
        }
    }

    /// Keeps what a failed run has left: its data directory, and in `dir` its `evidence` and its
    /// report. If that fails, the outcome still stands.
    pub(super) fn save(&mut self, evidence: &Path, dir: &Path) {
        let data = self.record.data.take();
        if let Some(mut data) =
            data.filter(|_| matches!(self.outcome, Outcome::Failed | Outcome::Error))
        {
            data.keep();
            self.data = Some(data.path().to_owned());
        }
        let is_unexplained =
            self.outcome == Outcome::Interrupted && self.record.failure().is_some();
        if !matches!(self.outcome, Outcome::Failed | Outcome::FailsWithoutFaults) && !is_unexplained
        {
            return;
        }

        self.saved = Some(dir.to_owned());
        let report = format!("{:#}\n", self.json());
        if let Err(error) =
            copy(evidence, dir).and_then(|()| fs::write(dir.join(REPORT_FILE), report))
        {
            print_error(&format!("cannot write the report in {}: {error}", dir.display()));
            self.saved = None;
        }
    }

    fn saved(&self, name: &str) -> Option<String> {
        Some(self.saved.as_ref()?.join(name).to_string_lossy().into_owned())
    }

    fn counts(&self) -> BTreeMap<Kind, usize> {
        let mut counts = BTreeMap::new();
        for injected in &self.record.entries.faults {
            *counts.entry(injected.fault.kind).or_default() += 1;
        }
        counts
    }

    /// The signs of a bug that fail no run.
    fn hints(&self) -> Vec<String> {
        let mut hints = Vec::new();
        for (symptom, _) in &self.record.entries.symptoms {
            if matches!(symptom.sign, Sign::DifferentResult(_)) {
                let advice = "If it makes an id or a key, make that in the workflow instead";
                hints.push(printable(&format!(
                    "{symptom} in `{}`. {advice}",
                    symptom.workflow_type
                )));
            }
        }
        hints.sort();

        if self.calm.as_ref().is_some_and(|calm| calm.was_idle) {
            let advice = "if a workflow only sleeps, use the SDK's time-skipping environment, or \
                          raise --stall-timeout";
            hints.push(advice.to_owned());
        }

        // Such a task ends its workflow sooner after a fault, which can fail its test.
        for name in self.calm.iter().flat_map(|calm| &calm.failing_types) {
            let flag = format!("--exempt {}", shell_word(name));
            let text =
                format!("a task of `{name}` fails without faults too. If it should, add {flag}");
            hints.push(printable(&text));
        }
        hints
    }

    fn repeat(&self, finding: &Finding) -> String {
        let is_short = (1..=LISTED_MAX).contains(&finding.faults.len());
        repeat_command(self.seed, is_short.then_some(&finding.faults))
    }

    fn json(&self) -> Value {
        let entries = &self.record.entries;
        let injected = |Injected { fault, namespace, workflow_id }: &Injected| {
            let mut json = fault_json(fault);
            json["namespace"] = json!(namespace);
            json["workflow_id"] = json!(workflow_id);
            json
        };
        let finding = |finding: &Finding| {
            json!({
                "verdict": finding.verdict().name(),
                "summary": finding.sentence(),
                "detail": finding.detail(),
                "test": finding.test,
                "advice": finding.advice(),
                "faults": finding.faults.iter().map(fault_json).collect::<Vec<_>>(),
                "shrunk": finding.is_shrunk,
                "repeat": self.repeat(finding),
                "output": finding.log.as_ref().and_then(|log| self.saved(log)),
            })
        };
        let calm = |calm: &Calm| {
            json!({
                "passed": !calm.has_failed,
                "problems": calm.problems,
                "seconds": calm.took.as_secs_f64(),
                "output": self.saved(CALM_LOG),
            })
        };

        json!({
            "seed": self.seed,
            "outcome": self.outcome.name(),
            "findings": self.findings.iter().map(finding).collect::<Vec<_>>(),
            "hints": self.hints(),
            "problems": problems(&self.record),
            "obstacles": self.obstacles,
            "calm": self.calm.as_ref().map(calm),
            "seconds": self.record.took.as_secs_f64(),
            "test_servers": entries.servers,
            "injected": BTreeMap::from_iter(self.counts().into_iter().map(|(kind, count)| (kind.name(), count))),
            "faults": entries.faults.iter().map(injected).collect::<Vec<_>>(),
            "withheld": entries.withheld,
            "shards_compared": self.record.shards.as_ref().and_then(|shards| shards.as_ref().ok()),
            "histories": self.saved(HISTORIES_DIR),
            "data_dir": self.data.as_ref().map(|dir| dir.to_string_lossy()),
            "repeat": repeat_command(self.seed, None),
        })
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        let seconds = self.record.took.as_secs_f64();
        match self.outcome {
            Outcome::Interrupted => {
                text.push_str("chaos: interrupted");
                self.list_files(&mut text);
                return text;
            }
            Outcome::NothingInjected => {
                self.explain_nothing(&mut text);
                return text;
            }
            Outcome::Passed => _ = writeln!(text, "chaos: passed in {seconds:.1} s"),
            Outcome::Failed => {
                text.push_str("\nchaos: FAILED\n");
                self.list_findings(&mut text);
                _ = writeln!(text, "\nThe run under faults took {seconds:.1} s");
            }
            Outcome::FailsWithoutFaults => {
                text.push_str(
                    "\nchaos: the command FAILS WITHOUT FAULTS too, so no fault is to blame\n",
                );
            }
            Outcome::Error => {
                text.push_str("\nchaos: Everlog has FAILED\n");
                indent(&mut text, &problems(&self.record));
            }
        }

        self.summarize(&mut text);
        self.list_files(&mut text);
        text
    }

    fn explain_nothing(&self, text: &mut String) {
        text.push_str("\nchaos: NOTHING WAS TESTED, since no workflow met a fault\n");
        indent(text, &problems(&self.record));

        let has_server = self.record.entries.servers > 0 || self.record.data.is_some();
        text.push_str(if has_server {
            "  the command reached Everlog, but ran no workflow with a step for the chosen faults\n"
        } else {
            "  the command started no test server of an SDK, and did not connect to TEMPORAL_ADDRESS\n"
        });
        indent(text, &self.obstacles);
    }

    fn list_findings(&self, text: &mut String) {
        for (number, finding) in (1..).zip(&self.findings) {
            _ = writeln!(text, "\n{number}. {}", finding.sentence());
            let mut lines = Vec::from_iter(finding.detail().or(finding.test.clone()));
            if !finding.names_faults() && finding.faults.len() <= LISTED_MAX {
                lines.extend(
                    finding.faults.iter().map(|it| format!("- {}", printable(&clause(it)))),
                );
            }
            lines.extend(finding.advice().iter().flat_map(|it| it.lines()).map(str::to_owned));
            lines.push(format!("repeat  {}", self.repeat(finding)));
            let log = finding.log.as_ref().and_then(|log| self.saved(log));
            lines.extend(log.map(|log| format!("output  {log}")));

            for line in lines {
                _ = writeln!(text, "   {line}");
            }
        }

        if self.is_cut_short {
            text.push_str(
                "\nThe search was cut short, so there may be more findings, or fewer faults in each.\n\
                 Raise --shrink-timeout, or run fewer tests.\n",
            );
        }
    }

    fn summarize(&self, text: &mut String) {
        let entries = &self.record.entries;
        let counts: Vec<String> =
            self.counts().iter().map(|(kind, count)| format!("{count} {}", kind.name())).collect();
        let mut lines = vec![format!("injected {}", counts.join(", "))];

        if self.outcome == Outcome::Passed && !self.counts().contains_key(&Kind::KillWorker) {
            lines.push("no worker was killed; only those of --worker can be".to_owned());
        }
        if entries.withheld > 0 {
            let why = "to spare a deadline or a running activity";
            let count = entries.withheld;
            lines.push(format!("withheld {count} of the faults of nodes and workers, {why}"));
        }
        if let Some(Ok(shards)) = self.record.shards {
            lines.push(format!("the replicas of all {shards} shards agree"));
        }
        if self.outcome != Outcome::Error {
            lines.extend(start_errors(&self.record));
        }
        if let Some(calm) = &self.calm {
            lines.extend(calm.problems.iter().map(|problem| format!("without faults: {problem}")));
            if calm.has_failed {
                let advice =
                    "fix or deselect the tests that fail anyway, which hide other failures";
                lines.push(advice.to_owned());
            }
        }
        lines.extend(self.hints().iter().map(|hint| format!("hint: {hint}")));
        indent(text, &lines);
    }

    fn list_files(&self, text: &mut String) {
        let has_calm_failed = self.calm.as_ref().is_some_and(|calm| calm.has_failed);
        let data = self.data.as_ref().map(|data| shell_word(&data.to_string_lossy()));
        let lines = [
            ("calm run", self.saved(CALM_LOG).filter(|_| has_calm_failed)),
            ("histories", self.saved(HISTORIES_DIR)),
            ("inspect", data.as_ref().map(|data| format!("everlog dev --data-dir {data}"))),
            ("clean up", data.as_ref().map(|data| format!("rm -r {data}"))),
        ];

        text.push('\n');
        for (label, value) in lines {
            if let Some(value) = value {
                _ = writeln!(text, "{label:11}{value}");
            }
        }
    }
}

fn indent(text: &mut String, lines: &[String]) {
    for line in lines {
        _ = writeln!(text, "  {}", printable(line));
    }
}

fn start_errors(record: &Record) -> Vec<String> {
    let errors = BTreeSet::from_iter(&record.entries.errors);
    errors.iter().map(|error| format!("a test server did not start: {error}")).collect()
}

/// Everything that went wrong in a trial, the earliest first.
fn problems(record: &Record) -> Vec<String> {
    let entries = &record.entries;
    let mut problems = start_errors(record);
    problems.extend(entries.failures().map(|(symptom, _)| describe(symptom)));
    problems.extend(record.failure().map(str::to_owned));
    if let Some(Err(error)) = &record.shards {
        problems.push(format!("{error:#}"));
    }
    problems
}

fn fault_json(fault: &Fault) -> Value {
    json!({
        "id": fault.id().to_string(),
        "fault": fault.kind.name(),
        "workflow_type": fault.site.workflow_type,
        "activity_type": fault.site.step.activity(),
        "description": fault.to_string(),
    })
}

/// Copies a directory, in place of an earlier report. It has payloads, so the copy is private.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if to.join(REPORT_FILE).exists() {
        fs::remove_dir_all(to)?;
    }
    // Only the report is private: another user may keep reports beside it.
    to.parent().map(fs::create_dir_all).transpose()?;

    for entry in WalkDir::new(from) {
        let entry = entry?;
        let target = to.join(entry.path().strip_prefix(from).expect("it is below the root"));
        if entry.file_type().is_dir() {
            private::create_dir_all(&target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// This process's command line, for one run with this seed, and with no other than these faults if
/// there are some.
fn repeat_command(seed: u64, faults: Option<&BTreeSet<Fault>>) -> String {
    let mut replaced = vec!["--seed", "--runs", "--shrink-timeout"];
    let mut added = vec!["--seed".to_owned(), seed.to_string()];
    if let Some(faults) = faults {
        let ids: Vec<String> = faults.iter().map(|fault| fault.id().to_string()).collect();
        replaced.extend(["--faults", "--only"]);
        added.extend(["--only".to_owned(), ids.join(",")]);
    }

    let mut arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    let mut kept = Vec::new();
    while let Some(argument) = arguments.next().filter(|argument| argument != "--") {
        match argument.split_once('=') {
            Some((flag, _)) if replaced.contains(&flag) => {}
            None if replaced.contains(&argument.as_str()) => drop(arguments.next()),
            _ => kept.push(shell_word(&argument)),
        }
    }

    kept.extend(added);
    kept.push("--".to_owned());
    kept.extend(arguments.map(|argument| shell_word(&argument)));
    kept.join(" ")
}
