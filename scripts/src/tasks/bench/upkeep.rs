//! `cargo x bench --upkeep GB`: the bytes that expiry and erasure write, and those of a node that
//! returns after an absence.

use std::{
    fs, thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, ensure};

use super::{
    Bench, GIGABYTE, MEGABYTE,
    kind::Kind,
    report::{Page, Target},
    usage::{bytes_modified_since, device_bytes, dir_bytes},
};

const PAYLOAD_BYTES: u64 = 8192;
const DAY: Duration = Duration::from_secs(10);
/// The first month fills the store, and the second is measured.
const MONTH_DAYS: u64 = 30;
/// Each of these namespaces gets the same share of every day's workflows.
const RETENTION_DAYS: [u64; 3] = [1, 7, 30];
/// A full erasure replaces the log, so the log must shrink with the day.
const SCALED_LOG: [&str; 2] = ["store.segment_bytes=2097152", "store.log_bytes_max=10485760"];

/// The index of the node that is away. Calls go to the first node.
const ABSENT: usize = 2;
const RETURN_TIMEOUT: Duration = Duration::from_secs(600);
/// Longer than the period of checkpoints, so that no row is left in memory.
const LAST_CHECKPOINT: Duration = Duration::from_secs(65);
const POLL_EVERY: Duration = Duration::from_millis(200);

pub fn run(bench: &Bench, page: &mut Page, gigabytes: f64) -> Result<()> {
    let payload = bench.options.payload.unwrap_or(PAYLOAD_BYTES);
    let workflows = (gigabytes * GIGABYTE) as u64 / payload;
    expire(bench, page, workflows, payload)?;
    return_after_absence(bench, page, workflows / 2, payload)
}

/// One node gets so many workflows in each of two scaled months.
fn expire(bench: &Bench, page: &mut Page, workflows: u64, payload: u64) -> Result<()> {
    page.heading(&format!("Mixed retention, with days of {} s", DAY.as_secs()));
    let mut settings = Vec::from(SCALED_LOG.map(str::to_owned));
    settings.push(format!("store.erase_seconds={}", DAY.as_secs()));
    let subject = bench.start(Kind::Everlog { nodes: 1 }, &settings)?;

    let each = workflows.div_ceil(MONTH_DAYS * RETENTION_DAYS.len() as u64);
    let daily_bytes = each * RETENTION_DAYS.len() as u64 * payload;
    let mut written = vec![device_bytes(&bench.data)?];
    page.table(&["day", "written per payload byte", "directory MB"]);
    for day in 0..2 * MONTH_DAYS {
        let began = Instant::now();
        let start = |retention: u64| {
            let arguments = [
                "--scenario=orders",
                &format!("--namespace=kept-{retention}"),
                &format!("--retention={}", retention * DAY.as_secs()),
                &format!("--first={}", day * each),
                &format!("--payload={payload}"),
            ];
            bench.load.ours(&subject, each, &arguments)
        };
        // At once, so that their histories share generations.
        thread::scope(|scope| {
            let loads = RETENTION_DAYS.map(|retention| scope.spawn(move || start(retention)));
            loads.into_iter().try_for_each(|load| load.join().expect("no load panics").map(drop))
        })?;
        thread::sleep(DAY.saturating_sub(began.elapsed()));

        let before = written[day as usize];
        written.push(device_bytes(&bench.data)?);
        page.line(&format!(
            "| {} | {:.1} | {:.0} |",
            day + 1,
            (written[day as usize + 1] - before) as f64 / daily_bytes as f64,
            dir_bytes(&bench.data)? as f64 / MEGABYTE
        ));
    }

    let month = written[2 * MONTH_DAYS as usize] - written[MONTH_DAYS as usize];
    let amplification = month as f64 / (MONTH_DAYS * daily_bytes) as f64;
    page.line("");
    page.check(
        "bytes written per payload byte in the second month",
        amplification,
        Target::AtMost(8.0),
    );
    Ok(())
}

/// One of three nodes has so many workflows, and misses half as many.
fn return_after_absence(
    bench: &Bench,
    page: &mut Page,
    workflows: u64,
    payload: u64,
) -> Result<()> {
    page.heading("A returning node");
    let mut subject = bench.start(Kind::Everlog { nodes: 3 }, &[])?;
    subject.addresses.truncate(1);
    let arguments = ["--scenario=start", "--concurrency=64", &format!("--payload={payload}")];
    bench.load.ours(&subject, workflows, &arguments)?;

    let directory = bench.data.join(format!("data/node-{}", ABSENT + 1));
    let config = bench.data.join("absent.toml");
    fs::copy(directory.join("everlog.toml"), &config)?;
    subject.kill_node(ABSENT)?;
    thread::sleep(DAY);
    let missed = bench.load.ours(&subject, workflows / 2, &arguments)?.workflows * payload;
    thread::sleep(DAY);

    let before = device_bytes(&bench.data)?;
    let returned = SystemTime::now();
    let began = Instant::now();
    subject.start_node(ABSENT, bench.server()?, &config, &bench.data)?;
    while let Err(why) = subject.check_ready(ABSENT) {
        ensure!(began.elapsed() < RETURN_TIMEOUT, "it has not caught up: {why:#}");
        thread::sleep(POLL_EVERY);
    }
    let seconds = began.elapsed().as_secs_f64();
    thread::sleep(LAST_CHECKPOINT);

    let written = (device_bytes(&bench.data)? - before) as f64;
    let log = bytes_modified_since(&directory.join("log"), returned)?;
    let stored = (bytes_modified_since(&directory, returned)? - log) as f64;
    let megabytes = missed as f64 / MEGABYTE;
    page.line(&format!("- it missed {megabytes:.0} MB, and was ready after {seconds:.1} s"));
    page.line(&format!(
        "- the device wrote {:.1} times that, with the log and the other nodes' last checkpoint",
        written / missed as f64
    ));
    page.check("bytes of new files per missed byte", stored / missed as f64, Target::AtMost(2.0));
    Ok(())
}
