//! `cargo x bench --turnover N` and `--due N`: one node under sustained turnover, and under a burst of timers.

use std::path::Path;

use anyhow::Result;

use super::{
    load::{Load, Measurement},
    report::Page,
    subject::Subject,
    usage::{cpu_seconds, device_bytes, dir_bytes, resident_bytes},
};

const STEPS: u64 = 10;
/// Longer than the time between two checkpoints, so that every workflow reaches the disk before it is deleted.
const RETENTION_SECONDS: &str = "75";

/// Workflows of one activity start, close and are deleted. The last step has fewer workflows, of ten activities.
pub fn run(load: &Load, subject: &Subject, data: &Path, workflows: u64) -> Result<String> {
    let (mut page, node, each) = (Page::default(), subject.pids[0], workflows.div_ceil(STEPS));
    page.table(&[
        "so far",
        "activities",
        "workflows/s",
        "p50, p99 ms",
        "cpu s/1000",
        "written each",
        "directory",
        "memory",
    ]);
    let mut so_far = 0;
    for (count, activities) in (0..STEPS).map(|_| (each, "1")).chain([(each.div_ceil(5), "10")]) {
        let before = (cpu_seconds(node)?, device_bytes(data)?);
        let arguments = [
            "--scenario",
            "chain",
            "--concurrency",
            "64",
            "--n",
            activities,
            "--retention",
            RETENTION_SECONDS,
        ];
        let Measurement { workflows_per_s, p50_ms, p99_ms, .. } = load.ours(subject, count, &arguments)?;
        let cpu = (cpu_seconds(node)? - before.0) / count as f64 * 1e3;
        let written = (device_bytes(data)? - before.1) as f64 / count as f64 / 1e3;
        let (dir, memory) = (dir_bytes(data)? / 1_000_000, resident_bytes(node)? / 1_000_000);
        so_far += count;
        page.line(&format!(
            "| {so_far} | {activities} | {workflows_per_s:.0} | {p50_ms:.0}, {p99_ms:.0} | {cpu:.2} | \
             {written:.1} KB | {dir} MB | {memory} MB |"
        ));
    }
    Ok(page.0)
}

pub fn fall_due(load: &Load, subject: &Subject, timers: u64) -> Result<String> {
    let Measurement { workflows_per_s, p50_ms, p99_ms, .. } =
        load.ours(subject, timers, &["--scenario", "due", "--concurrency", "64"])?;
    let mut page = Page::default();
    page.table(&["timers", "fired within", "a start meanwhile: p50, p99 ms"]);
    page.line(&format!("| {timers} | {:.1} s | {p50_ms:.0}, {p99_ms:.0} |", timers as f64 / workflows_per_s));
    Ok(page.0)
}
