//! `cargo x soak`: two hours of the mixed workload on a release build; see
//! `tests/cluster/src/bin/soak`.
//!
//! Memory, disk space and descriptors must not grow in the second half. Latency is only reported,
//! because it depends on what else the machine does.

use std::{env, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail};

use crate::{
    chart::{self, Series},
    tally::Tally,
    tasks::release,
    tools::{self, BUILD_TIMEOUT},
    workspace::Workspace,
};

/// Names another server to test, such as that of the packages.
const SERVER_VARIABLE: &str = "EVERLOG_BIN";
const MINUTES: u64 = 120;
/// The maximum ratio of the medians of the last two quarters.
const GROWTH_MAX: f64 = 1.1;
const LATENCY: &str = "latency_";
/// For each chart: the prefix of its columns, its title, and its unit in those of the samples.
const CHARTS: [(&str, &str, f64); 4] = [
    ("memory_", "resident memory, MB", 1e6),
    ("disk_", "data directory, MB", 1e6),
    ("descriptors_", "file descriptors", 1.0),
    (LATENCY, "latency of a start, ms", 1e-3),
];

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let minutes = match arguments {
        [] => MINUTES,
        [flag, minutes] if flag == "--minutes" => {
            minutes.parse().context("--minutes is not a number")?
        }
        [flag, samples] if flag == "--evaluate" => return evaluate(samples.as_ref()),
        _ => bail!("usage: cargo x soak [--minutes N | --evaluate SAMPLES.csv]"),
    };
    let samples = workspace.path("target/soak.csv");
    let mut soak = Command::new(tools::ci_binary(workspace, "everlog-soak")?);
    soak.arg(minutes.to_string()).arg(&samples);
    if env::var_os(SERVER_VARIABLE).is_none() {
        soak.env(SERVER_VARIABLE, release::build_plain_packages(workspace)?);
    }
    let mut tally = Tally::within(Duration::from_mins(minutes) + BUILD_TIMEOUT, "soak", &mut soak)?;
    tally.add(evaluate(&samples)?);
    Ok(tally)
}

/// Checks the growth of each column, and writes the charts beside the samples.
fn evaluate(path: &Path) -> Result<Tally> {
    let samples =
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let (mut tally, mut charts) = (Tally::default(), Vec::new());
    for (prefix, title, unit) in CHARTS {
        let all = columns(&samples, prefix, unit);
        for series in &all {
            let [before, after] = last_quarters(series).context("there are too few samples")?;
            let result = format!("{title}, {}: from {before:.1} to {after:.1}", series.name);
            println!("    {result}");
            if prefix != LATENCY {
                tally.check(after <= before * GROWTH_MAX, format!("soak: {result}"));
            }
        }
        charts.push(chart::svg(&all, "minutes", title));
    }
    fs::write(path.with_extension("svg"), chart::grid(&charts))?;
    Ok(tally.not_empty("soak"))
}

/// The columns with this prefix, over the first column. Empty cells are skipped.
fn columns(samples: &str, prefix: &str, unit: f64) -> Vec<Series> {
    let cell = |line: &str, column: usize| line.split(',').nth(column)?.parse::<f64>().ok();
    let series = |(column, name): (usize, &str)| {
        let name = name.strip_prefix(prefix)?;
        let points =
            samples.lines().filter_map(|line| Some((cell(line, 0)?, cell(line, column)? / unit)));
        let name = if prefix == LATENCY { name.to_owned() } else { format!("node {name}") };
        Some(Series { name, points: points.collect() })
    };
    samples
        .lines()
        .take(1)
        .flat_map(|header| header.split(','))
        .enumerate()
        .filter_map(series)
        .collect()
}

/// The medians of the third and the fourth quarter.
fn last_quarters(series: &Series) -> Option<[f64; 2]> {
    let median = |quarter: usize| {
        let [from, to] = [quarter - 1, quarter].map(|edge| series.points.len() * edge / 4);
        let mut values = Vec::from_iter(series.points[from..to].iter().map(|point| point.1));
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied()
    };
    Some([median(3)?, median(4)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_in_the_second_half_counts() {
        let lines =
            (1..=120).map(|minute| format!("{minute},{},{}\n", minute.min(60), 100 + minute));
        let samples = format!("minute,memory_1,memory_2\n0,,\n{}", String::from_iter(lines));
        let found =
            Vec::from_iter(columns(&samples, "memory_", 1.0).iter().filter_map(last_quarters));
        assert_eq!(found, [[60.0, 60.0], [176.0, 206.0]]);
    }
}
