//! `cargo x bench --open N`: performance as open workflows accumulate.
//!
//! Workflows are started in ten steps, and each step reports the cost of a start: latency, processor time, bytes
//! written and disk space. Two scenarios run before the first step and after the last; then Everlog is killed, to time
//! its recovery. The machine must be quiet, because the device's counters include the writes of all processes.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{
    load::{Load, Measurement},
    report::{self, Page},
    scenario,
    subject::{Kind, Subject},
    usage::{device_bytes, dir_bytes},
};

const STEPS: u64 = 10;

pub fn run(load: &Load, mut subject: Subject, data: &Path, open: u64, seconds: f64) -> Result<String> {
    let (mut page, name) = (Page::default(), subject.kind.name());
    let compare = |page: &mut Page, when: &str| {
        page.line("");
        for scenario in ["hello-c16", "start-c16"] {
            let measurement = load.run(&subject, scenario::find(scenario)?, seconds, 2.0)?;
            page.line(&format!("- {name}, {when}: {}", report::line(scenario, &measurement)));
        }
        anyhow::Ok(())
    };
    compare(&mut page, "empty")?;
    page.table(&[
        "open",
        "starts/s",
        "p50, p99 ms",
        "cpu s/1000",
        "written per start",
        "on disk each",
        "memory",
    ]);
    let each = open.div_ceil(STEPS);
    for open in (1..=STEPS).map(|step| step * each) {
        let before = device_bytes(data)?;
        let Measurement { workflows_per_s, p50_ms, p99_ms, cpu_s_per_1000, rss_mb, errors, .. } =
            load.grow(&subject, each)?;
        ensure!(errors == 0, "{errors} starts failed");
        let written = (device_bytes(data)? - before) as f64 / each as f64 / 1e3;
        let kept = dir_bytes(data)? as f64 / open as f64 / 1e3;
        page.line(&format!(
            "| {open} | {workflows_per_s:.0} | {p50_ms:.1}, {p99_ms:.0} | {cpu_s_per_1000:.2} | {written:.1} KB | \
             {kept:.1} KB | {rss_mb:.0} MB |"
        ));
    }
    compare(&mut page, "full")?;
    if subject.kind == (Kind::Everlog { nodes: 1 }) {
        page.line(&format!("- ready {:.1?} after `kill -9`", subject.kill_and_restart(data)?));
        let measurement = load.run(&subject, scenario::find("hello-c16")?, seconds, 0.0)?;
        page.line(&format!("- and then: {}", report::line("hello-c16", &measurement)));
    }
    Ok(page.0)
}
