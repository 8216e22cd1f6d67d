//! Tables of the measurements, and the ratios that the design must reach.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};

use super::{MEGABYTE, kind::Kind, load::Measurement, scenario};

type Measured = (&'static str, Kind, Measurement);

const COLUMNS: [&str; 9] = [
    "scenario",
    "subject",
    "workflows/s",
    "p50 ms",
    "p99 ms",
    "cpu s/1000",
    "peak MB",
    "idle B",
    "idle cores",
];
const OURS: Kind = Kind::Everlog { nodes: 1 };
const RESTATE: Kind = Kind::Restate { nodes: 1 };

/// The goal for the ratio of a measurement of one server to that of another.
struct Goal {
    scenarios: &'static [&'static str],
    subject: Kind,
    peer: Kind,
    what: &'static str,
    value: fn(&Measurement) -> f64,
    target: Target,
}

const GOALS: &[Goal] = &[
    Goal {
        scenarios: &["hello-c1", "hello-c16", "chain10-c1", "chain10-c16"],
        subject: OURS,
        peer: Kind::Temporal,
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(0.1),
    },
    Goal {
        scenarios: &["hello-c1", "chain10-c1"],
        subject: OURS,
        peer: Kind::Temporal,
        what: "p50 of one client",
        value: |measurement| measurement.p50_ms,
        target: Target::AtMost(0.2),
    },
    Goal {
        scenarios: &["start-c16", "hello-c16", "local10-c16"],
        subject: OURS,
        peer: RESTATE,
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(1.0),
    },
    Goal {
        scenarios: &["chain10-c16"],
        subject: OURS,
        peer: RESTATE,
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(0.33),
    },
    Goal {
        scenarios: &["query-c16"],
        subject: OURS,
        peer: RESTATE,
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(0.5),
    },
    Goal {
        scenarios: &["chain10-c16"],
        subject: Kind::Everlog { nodes: 3 },
        peer: Kind::Restate { nodes: 3 },
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(0.28),
    },
    Goal {
        scenarios: &["query-c16"],
        subject: Kind::Everlog { nodes: 3 },
        peer: Kind::Restate { nodes: 3 },
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(0.5),
    },
    Goal {
        scenarios: &["query-c16"],
        subject: OURS,
        peer: RESTATE,
        what: "queries a second",
        value: |measurement| measurement.workflows_per_s,
        target: Target::AtLeast(1.0),
    },
    Goal {
        scenarios: &["query-c16"],
        subject: Kind::Everlog { nodes: 3 },
        peer: Kind::Restate { nodes: 3 },
        what: "queries a second",
        value: |measurement| measurement.workflows_per_s,
        target: Target::AtLeast(1.0),
    },
    Goal {
        scenarios: &["start-c16", "hello-c16", "chain10-c16"],
        subject: Kind::Everlog { nodes: 3 },
        peer: OURS,
        what: "server cpu per workflow",
        value: |measurement| measurement.cpu_s_per_1000,
        target: Target::AtMost(2.5),
    },
];

/// The goal for the memory of a sleeping workflow on one Everlog node.
const IDLE_BYTES_MAX: f64 = 1024.0;
/// The goal for the processor use while all workflows sleep: that of an empty node.
const IDLE_CORES_MAX: f64 = 0.05;

/// The part of the disk's sequential speed at which a node must be filled.
const COPY_SPEED_MIN: f64 = 0.5;

#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtLeast(f64),
    AtMost(f64),
}

impl Target {
    fn verdict(self, what: &str, value: f64) -> String {
        let (is_reached, relation, limit) = match self {
            Self::AtLeast(limit) => (value >= limit, "at least", limit),
            Self::AtMost(limit) => (value <= limit, "at most", limit),
        };
        let verdict = if is_reached { "reached" } else { "NOT reached" };
        format!("- {what}: {value:.3}, to be {relation} {limit}: {verdict}")
    }
}

/// Markdown that is printed as it grows.
#[derive(Debug)]
pub struct Page {
    path: PathBuf,
    text: String,
    /// The calls that failed in the measurements on this page.
    pub errors: u64,
}

impl Page {
    pub fn create(path: &Path) -> Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        Ok(Self { path: path.to_owned(), text: String::new(), errors: 0 })
    }

    pub fn save(&self) -> Result<()> {
        write(&self.path, &self.text)
    }

    /// Writes a chart beside the page.
    pub fn chart(&self, svg: &str) -> Result<()> {
        write(&self.path.with_extension("svg"), svg)
    }

    pub fn line(&mut self, line: &str) {
        println!("    {line}");
        self.text.extend([line, "\n"]);
    }

    pub fn heading(&mut self, title: &str) {
        ["", &format!("## {title}"), ""].iter().for_each(|line| self.line(line));
    }

    pub fn check(&mut self, what: &str, value: f64, target: Target) {
        self.line(&target.verdict(what, value));
    }

    pub fn measurement(&mut self, what: &str, measurement: &Measurement) {
        let Measurement { workflows_per_s, p50_ms, p99_ms, cpu_s_per_1000: cpu, errors, .. } =
            *measurement;
        let cpu = if cpu > 0.0 { format!(", cpu {cpu:.2} s/1000") } else { String::new() };
        self.line(&format!(
            "- {what}: {workflows_per_s:.0} a second, p50 {p50_ms:.1} ms, p99 {p99_ms:.1} ms{cpu}"
        ));
        self.errors += errors;
    }

    /// Reports the speed at which a data directory was filled, beside the disk's, which is in bytes
    /// per second.
    pub fn copy(
        &mut self,
        what: &str,
        took: Duration,
        payload_bytes: f64,
        directory_bytes: u64,
        disk: f64,
    ) {
        let [payloads, files] =
            [payload_bytes, directory_bytes as f64].map(|it| it / took.as_secs_f64());
        self.line(&format!(
            "- {what}: {took:.1?}, {:.0} MB/s of payloads, {:.0} MB/s of files; the disk writes {:.0} MB/s",
            payloads / MEGABYTE,
            files / MEGABYTE,
            disk / MEGABYTE
        ));
        self.check(
            &format!("{what}, payloads / disk"),
            payloads / disk,
            Target::AtLeast(COPY_SPEED_MIN),
        );
    }

    /// Begins a table of numbers.
    pub fn table(&mut self, columns: &[&str]) {
        self.line("");
        self.line(&format!("| {} |", columns.join(" | ")));
        self.line(&format!("|{}", " ---: |".repeat(columns.len())));
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("    written: {}", path.display());
    Ok(())
}

/// One run, as a line of text.
pub fn line(name: &str, measurement: &Measurement) -> String {
    format!(
        "{name:13} {:9.1} workflows/s {:9.1} steps/s   p50 {:8.2} ms   p99 {:8.2} ms   cpu {:8.2} s/1000   {:6.0} MB   {} errors",
        measurement.workflows_per_s,
        measurement.steps_per_s,
        measurement.p50_ms,
        measurement.p99_ms,
        measurement.cpu_s_per_1000,
        measurement.rss_mb,
        measurement.errors
    )
}

pub fn idle_line(asleep: u64, measurement: &Measurement) -> String {
    format!(
        "{asleep} asleep: {:.0} bytes each, {:.3} cores, {:.0} MB at the most",
        measurement.idle_bytes.unwrap_or_default(),
        measurement.idle_cores.unwrap_or_default(),
        measurement.rss_mb
    )
}

/// Adds the table of the medians of all runs, and the goals.
pub fn summarize(page: &mut Page, runs: &[Measured]) {
    let measured = &medians(runs);
    page.table(&COLUMNS);
    rows(measured).iter().for_each(|row| page.line(&format!("| {} |", row.join(" | "))));
    page.line("");
    ratios(measured).iter().for_each(|ratio| page.line(ratio));
}

/// One measurement for each scenario and server. Each of its numbers is the median of the runs.
fn medians(runs: &[Measured]) -> Vec<Measured> {
    let mut medians: Vec<Measured> = Vec::new();
    for (name, kind, first) in runs {
        let is_same = |(of, by, _): &&Measured| of == name && by == kind;
        if medians.iter().any(|it| is_same(&it)) {
            continue;
        }

        let median = |value: fn(&Measurement) -> f64| {
            let mut values: Vec<f64> = runs.iter().filter(is_same).map(|it| value(&it.2)).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        let measurement = Measurement {
            workflows_per_s: median(|it| it.workflows_per_s),
            p50_ms: median(|it| it.p50_ms),
            p99_ms: median(|it| it.p99_ms),
            cpu_s_per_1000: median(|it| it.cpu_s_per_1000),
            rss_mb: median(|it| it.rss_mb),
            ..first.clone()
        };
        medians.push((name, *kind, measurement));
    }
    medians
}

/// A row for each run, scenario by scenario.
fn rows(measured: &[Measured]) -> Vec<[String; COLUMNS.len()]> {
    let mut rows = Vec::new();
    let names = scenario::ALL.iter().map(|scenario| scenario.name).chain([scenario::IDLE]);
    for name in names {
        for (_, kind, measurement) in measured.iter().filter(|(of, _, _)| *of == name) {
            rows.push([
                name.to_owned(),
                kind.name(),
                format!("{:.1}", measurement.workflows_per_s),
                format!("{:.2}", measurement.p50_ms),
                format!("{:.2}", measurement.p99_ms),
                format!("{:.2}", measurement.cpu_s_per_1000),
                format!("{:.0}", measurement.rss_mb),
                measurement.idle_bytes.map_or_else(String::new, |bytes| format!("{bytes:.0}")),
                measurement.idle_cores.map_or_else(String::new, |cores| format!("{cores:.3}")),
            ]);
        }
    }
    rows
}

fn ratios(measured: &[Measured]) -> Vec<String> {
    let mut lines = Vec::new();
    for goal in GOALS {
        for name in goal.scenarios {
            let of = |kind: Kind| {
                measured
                    .iter()
                    .find(|(of, by, _)| of == name && *by == kind)
                    .map(|(_, _, it)| (goal.value)(it))
            };
            let (Some(ours), Some(theirs)) = (of(goal.subject), of(goal.peer)) else { continue };
            if theirs <= 0.0 {
                continue;
            }
            let what =
                format!("{name}, {}, {} / {}", goal.what, goal.subject.name(), goal.peer.name());
            lines.push(goal.target.verdict(&what, ours / theirs));
        }
    }
    let asleep = measured.iter().find(|(of, by, _)| *of == scenario::IDLE && *by == OURS);
    if let Some((_, _, Measurement { idle_bytes: Some(bytes), idle_cores: Some(cores), .. })) =
        asleep
    {
        lines.push(Target::AtMost(IDLE_BYTES_MAX).verdict("bytes per sleeping workflow", *bytes));
        lines.push(Target::AtMost(IDLE_CORES_MAX).verdict("cores while all sleep", *cores));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measurement(p50_ms: f64, cpu_s_per_1000: f64) -> Measurement {
        Measurement { p50_ms, cpu_s_per_1000, workflows_per_s: 10.0, ..Measurement::default() }
    }

    #[test]
    fn a_goal_is_checked_by_the_ratio() {
        let measured = [
            ("hello-c1", OURS, measurement(5.0, 1.0)),
            ("hello-c1", Kind::Temporal, measurement(20.0, 20.0)),
            ("chain10-c16", OURS, measurement(5.0, 10.0)),
            ("chain10-c16", Kind::Everlog { nodes: 3 }, measurement(5.0, 26.0)),
        ];
        assert_eq!(
            ratios(&measured),
            [
                "- hello-c1, server cpu per workflow, everlog-1 / temporal: 0.050, to be at most 0.1: reached",
                "- hello-c1, p50 of one client, everlog-1 / temporal: 0.250, to be at most 0.2: NOT reached",
                "- chain10-c16, server cpu per workflow, everlog-3 / everlog-1: 2.600, to be at most 2.5: NOT reached",
            ]
        );
    }

    #[test]
    fn each_number_is_the_median_of_its_own_runs() {
        let runs = [
            ("hello-c1", OURS, measurement(9.0, 2.0)),
            ("hello-c1", RESTATE, measurement(50.0, 60.0)),
            ("hello-c1", OURS, measurement(1.0, 7.0)),
            ("hello-c1", OURS, measurement(4.0, 1.0)),
        ];
        let numbers = |(_, kind, it): Measured| (kind, it.p50_ms, it.cpu_s_per_1000);
        let medians: Vec<_> = medians(&runs).into_iter().map(numbers).collect();
        assert_eq!(medians, [(OURS, 4.0, 2.0), (RESTATE, 50.0, 60.0)]);
    }

    #[test]
    fn a_peer_that_was_not_measured_gives_no_ratio() {
        assert!(ratios(&[("hello-c1", OURS, measurement(5.0, 1.0))]).is_empty());
    }
}
