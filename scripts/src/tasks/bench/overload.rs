//! `cargo x bench --overload`: three nodes with default settings under more load than they can
//! serve, and the effect of one namespace's bursts on another.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    Bench,
    load::{LiveCalls, Measurement},
    report::{Page, Target},
    subject::Subject,
};
use crate::chart::{self, Series};

/// The offered loads, as multiples of the sustainable one.
const LOADS: [f64; 5] = [0.5, 1.0, 2.0, 3.0, 5.0];
/// The time for which each is offered before it is measured: longer than a call may wait for
/// admission.
const RAMP: Duration = Duration::from_secs(10);
const RECOVERY: Duration = Duration::from_secs(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
const TIMERS: u64 = 30_000;
const PAYLOAD: &str = "--payload=1000";
const QUEUE: &str = "--queue=orders";
const OTHER_NAMESPACE: &str = "--namespace=bulk";
const THIRD_NAMESPACE: &str = "--namespace=reports";

/// Counters of the nodes.
const COMPLETED: &str = "workflow_success";
const LEADER_CHANGES: &str = "everlog_raft_leader_changes_total";

pub fn run(bench: &Bench, page: &mut Page) -> Result<()> {
    page.heading("Overload of one namespace");
    overload(bench, page, &bench.start_with_defaults()?)?;

    page.heading("Beside another namespace");
    neighbor(bench, page, &bench.start_with_defaults()?)
}

fn overload(bench: &Bench, page: &mut Page, subject: &Subject) -> Result<()> {
    let window = 2 * Duration::from_secs_f64(bench.options.seconds);
    let worker = bench.load.in_background(subject, &["--scenario=heartbeat", QUEUE])?;
    let usual = during(probe(bench, subject)?, window / 4)?;
    let leader_changes = subject.total(LEADER_CHANGES)?;

    let clients = ["--scenario=hello", "--concurrency=256", "--until-stdin-end", PAYLOAD];
    let clients = bench.load.in_background(subject, &clients)?;
    sleep(RAMP);
    let sustainable = completed_per_second(subject, window)?;
    clients.finish()?;
    page.line(&format!(
        "- sustainable, with 256 clients that await their results: {sustainable:.0} workflows a second"
    ));

    page.table(&[
        "load",
        "offered/s",
        "accepted/s",
        "completed/s",
        "rejected",
        "failed",
        "start: p50, p99 ms",
    ]);
    let mut points = vec![(0.0, 0.0)];
    let mut ended = Instant::now();
    for load in LOADS {
        drain(subject)?;
        let rate = load * sustainable;
        let seconds = format!("--seconds={}", (RAMP + window).as_secs());
        let offer = ["--scenario=offer", &format!("--rate={rate}"), &seconds, QUEUE, PAYLOAD];
        let offer = bench.load.in_background(subject, &offer)?;
        sleep(RAMP);
        let completed = completed_per_second(subject, window)?;
        ended = Instant::now();

        let Measurement { workflows_per_s: accepted, rejections, errors, p50_ms, p99_ms, .. } =
            offer.finish()?;
        page.line(&format!(
            "| {load} | {rate:.0} | {accepted:.0} | {completed:.0} | {rejections} | {errors} | {p50_ms:.0}, {p99_ms:.0} |"
        ));
        page.errors += errors;
        points.push((rate, completed));
    }

    sleep(RECOVERY.saturating_sub(ended.elapsed()));
    let afterwards = during(probe(bench, subject)?, window / 4)?;
    let peak = points.iter().map(|(_, completed)| *completed).fold(sustainable, f64::max);

    page.line("");
    page.check(
        "completed at five times the load / peak",
        points[LOADS.len()].1 / peak,
        Target::AtLeast(0.8),
    );
    page.check(
        "activities whose heartbeat timed out",
        worker.finish()?.errors as f64,
        Target::AtMost(0.0),
    );
    page.check(
        "leader changes",
        subject.total(LEADER_CHANGES)? - leader_changes,
        Target::AtMost(0.0),
    );
    page.check(
        "median of a workflow 10 s later / before",
        afterwards.p50_ms / usual.p50_ms,
        Target::AtMost(1.5),
    );
    page.chart(&chart::svg(
        &[Series { name: "everlog-3".into(), points }],
        "starts offered per second",
        "workflows completed per second",
    ))
}

fn neighbor(bench: &Bench, page: &mut Page, subject: &Subject) -> Result<()> {
    let window = Duration::from_secs_f64(bench.options.seconds);
    let usual = during(probe(bench, subject)?, window)?;
    page.measurement("a workflow of one activity, alone", &usual);
    let compare = |page: &mut Page, what: &str, beside: Measurement| {
        page.measurement(&format!("beside {what}"), &beside);
        page.check(
            &format!("median beside {what} / alone"),
            beside.p50_ms / usual.p50_ms,
            Target::AtMost(5.0),
        );
        page.check(
            &format!("p99 beside {what} / alone"),
            beside.p99_ms / usual.p99_ms,
            Target::AtMost(10.0),
        );
    };

    let backfill = |namespace| {
        let starts = ["--scenario=start", "--concurrency=2000", "--until-stdin-end"];
        bench.load.in_background(subject, &[&starts[..], &[namespace, PAYLOAD]].concat())
    };
    let only = backfill(OTHER_NAMESPACE)?;
    let beside = during(probe(bench, subject)?, 2 * window)?;
    page.measurement("a backfill with 2,000 starts in flight", &only.finish()?);
    compare(page, "the backfill", beside);

    let both = [backfill(OTHER_NAMESPACE)?, backfill(THIRD_NAMESPACE)?];
    let beside = during(probe(bench, subject)?, 2 * window)?;
    for backfill in both {
        page.measurement("one of two such backfills", &backfill.finish()?);
    }
    compare(page, "two backfills", beside);

    bench.load.ours(
        subject,
        TIMERS,
        &["--scenario=start-timers", "--concurrency=64", OTHER_NAMESPACE],
    )?;
    // That returns a second before they are due. The neighbor is active by then, as it is before
    // the backfill.
    during(probe(bench, subject)?, Duration::from_millis(900))?;
    let calls = probe(bench, subject)?;
    let timers = bench.load.ours(subject, TIMERS, &["--scenario=await-timers", OTHER_NAMESPACE])?;
    page.line(&format!(
        "- {TIMERS} timers that are due at once: {:.0} a second",
        timers.workflows_per_s
    ));
    compare(page, "the timers", calls.finish()?);
    Ok(())
}

/// One client that runs a workflow of one activity after another.
fn probe(bench: &Bench, subject: &Subject) -> Result<LiveCalls> {
    bench.load.in_background(
        subject,
        &["--scenario=hello", "--concurrency=1", "--pause-ms=5", "--until-stdin-end", QUEUE],
    )
}

fn during(calls: LiveCalls, time: Duration) -> Result<Measurement> {
    sleep(time);
    calls.finish()
}

fn completed_per_second(subject: &Subject, window: Duration) -> Result<f64> {
    let before = subject.total(COMPLETED)?;
    let began = Instant::now();
    sleep(window);
    Ok((subject.total(COMPLETED)? - before) / began.elapsed().as_secs_f64())
}

/// Waits until no workflow completes any more.
fn drain(subject: &Subject) -> Result<()> {
    let began = Instant::now();
    while completed_per_second(subject, Duration::from_secs(1))? > 0.0 {
        ensure!(began.elapsed() < DRAIN_TIMEOUT, "the backlog does not drain");
    }
    Ok(())
}
