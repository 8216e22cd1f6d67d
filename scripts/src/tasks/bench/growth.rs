//! `cargo x bench --growth N`: the cost of searches, commands and background work on one node, with
//! a tenth of N workflows and with all of them.
//!
//! The workflows are small, have eight search attributes, and all but one in twenty are closed.

use std::{
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{
    Bench, MEGABYTE,
    kind::Kind,
    report::{Page, Target},
    subject::{self, Subject},
    usage::{cpu_seconds, device_bytes, dir_bytes, peak_resident_bytes, read_bytes, written_bytes},
};
use crate::process::output;

const MEMORY_LIMIT_BYTES: u64 = 2_000_000_000;
const PAYLOAD_BYTES: u64 = 128;
const OPEN_EVERY: u64 = 20;
/// A window must end before the node closes its connection, after five minutes.
const WINDOW_WORKFLOWS: u64 = 100_000;
const MEASURED_STARTS: u64 = 30_000;
const SEARCH_REPEATS: u64 = 15;
/// Longer than the period of checkpoints, and of most other jobs.
const IDLE: Duration = Duration::from_secs(65);
/// The node has settled once it writes less than this in one such time.
const SETTLED: (u64, Duration) = (1 << 20, Duration::from_secs(5));

/// Each matches the same few workflows at any size.
const SELECTIVE: [(&str, &str); 13] = [
    ("list", "Customer = 'c-00000007'"),
    ("list", "Customer STARTS_WITH 'c-0000000'"),
    ("list", "Customer IN ('c-00000007', 'c-00000008')"),
    ("list", "Customer = 'c-00000007' OR WorkflowId = 'order-5'"),
    ("list", "Tags = 'fraud'"),
    ("list", "OrderNumber = 77"),
    ("list", "Amount > 9000"),
    ("list", "Flagged = true"),
    ("list", "DueAt < '2020-01-01T00:00:00Z'"),
    ("list", "Title = 'refund'"),
    ("list", "Region = 'eu' AND Flagged = true"),
    ("list", "ORDER BY Amount DESC"),
    ("count", "Amount > 9000"),
];
const BROAD: [(&str, &str); 5] = [
    ("list", ""),
    ("list", "ExecutionStatus = 'Running'"),
    ("list", "Amount > 400"),
    ("count", ""),
    ("count", "Region = 'eu'"),
];
/// The console makes the same calls.
const COMMANDS: [&[&str]; 4] =
    [&["why", "order-19"], &["top", "--once"], &["problems"], &["usage"]];

/// The cost of one piece of work.
struct Cost {
    name: String,
    milliseconds: f64,
    read_bytes: u64,
    written_bytes: u64,
}

pub fn run(bench: &Bench, page: &mut Page, workflows: u64) -> Result<()> {
    page.heading(&format!("Growth to {workflows} workflows"));
    measure_starts(bench, page)?;

    let limit = format!("memory_limit={MEMORY_LIMIT_BYTES}");
    let subject = bench.start(Kind::Everlog { nodes: 1 }, std::slice::from_ref(&limit))?;
    let settings = [&[limit], &bench.options.settings[..]].concat();
    let mut node = Node { bench, subject: Some(subject), settings, workflows: 0 };

    let small = node.measure(page, workflows / 10)?;
    let large = node.measure(page, workflows)?;

    page.table(&["work", "ms: a tenth, all", "MB read", "MB written"]);
    let megabytes = |bytes: u64| bytes as f64 / MEGABYTE;
    for (small, large) in small.iter().zip(&large) {
        page.line(&format!(
            "| {} | {:.1}, {:.1} | {:.2}, {:.2} | {:.2}, {:.2} |",
            large.name,
            small.milliseconds,
            large.milliseconds,
            megabytes(small.read_bytes),
            megabytes(large.read_bytes),
            megabytes(small.written_bytes),
            megabytes(large.written_bytes),
        ));
    }
    page.line("");

    let selective = small.iter().zip(&large).take(SELECTIVE.len());
    let growth = selective.map(|(small, large)| large.milliseconds / small.milliseconds);
    page.check(
        "worst growth of a selective search",
        growth.fold(0.0, f64::max),
        Target::AtMost(2.0),
    );
    if let [.., full, increment] = &large[..] {
        let ratio = increment.read_bytes as f64 / full.read_bytes as f64;
        page.check("bytes that an increment reads, of a full backup's", ratio, Target::AtMost(0.1));
    }
    Ok(())
}

/// Reports the CPU time of a start on an empty node, which includes the upkeep of the index. Compare
/// it with that of another `--server`.
fn measure_starts(bench: &Bench, page: &mut Page) -> Result<()> {
    let payload = format!("--payload={}", bench.options.payload.unwrap_or(PAYLOAD_BYTES));
    for (scenario, attributes) in [("start", 0), ("orders", 8)] {
        let subject = bench.start(Kind::Everlog { nodes: 1 }, &[])?;
        let arguments = ["--scenario", scenario, "--open-every=1", "--concurrency=16", &payload];
        let before = subject.sum(cpu_seconds)?;
        bench.load.ours(&subject, MEASURED_STARTS, &arguments)?;

        let milliseconds = (subject.sum(cpu_seconds)? - before) * 1e3 / MEASURED_STARTS as f64;
        page.line(&format!("- a start with {attributes} attributes: {milliseconds:.3} ms of CPU"));
    }
    Ok(())
}

struct Node<'a> {
    bench: &'a Bench,
    /// `None` during a restart.
    subject: Option<Subject>,
    settings: Vec<String>,
    workflows: u64,
}

impl Node<'_> {
    fn subject(&self) -> &Subject {
        self.subject.as_ref().expect("the node is running")
    }

    /// Returns the selective searches first, and a full and an incremental backup last.
    fn measure(&mut self, page: &mut Page, workflows: u64) -> Result<Vec<Cost>> {
        self.fill(page, workflows)?;

        let mut costs = Vec::new();
        for (scenario, query) in SELECTIVE.into_iter().chain(BROAD) {
            costs.push(self.search(scenario, query)?);
        }
        for arguments in COMMANDS {
            let address = ["--address", &self.subject().addresses[0]];
            let name = format!("`everlog {}`", arguments[0]);
            costs.push(self.cost(name, || self.everlog(&[arguments, &address].concat()))?);
        }

        let cpu_before = self.subject().sum(cpu_seconds)?;
        let idle = self.cost(format!("CPU time of {} idle seconds", IDLE.as_secs()), || {
            thread::sleep(IDLE);
            Ok(())
        })?;
        let milliseconds = (self.subject().sum(cpu_seconds)? - cpu_before) * 1e3;
        costs.push(Cost { milliseconds, ..idle });

        let peak = self.subject().sum(peak_resident_bytes)? as f64 / MEGABYTE;
        page.check("peak memory, MB", peak, Target::AtMost(MEMORY_LIMIT_BYTES as f64 / MEGABYTE));
        page.line("");
        costs.push(self.restart()?);

        // A failure of a later step should not lose these.
        for Cost { name, milliseconds, read_bytes, .. } in &costs {
            println!("    {name}: {milliseconds:.1} ms, {read_bytes} bytes read");
        }
        costs.extend(self.back_up(workflows / 100)?);
        Ok(costs)
    }

    fn fill(&mut self, page: &mut Page, workflows: u64) -> Result<()> {
        page.table(&[
            "workflows",
            "per second",
            "cpu s/1000",
            "written KB each",
            "SSTables MB",
            "histories MB",
            "filters and indexes MB",
        ]);
        while self.workflows < workflows {
            let count = (workflows - self.workflows).min(WINDOW_WORKFLOWS);
            let cpu_before = self.subject().sum(cpu_seconds)?;
            let written_before = device_bytes(&self.bench.data)?;
            let rate = self.start_orders(count)?;

            let megabytes = |name| anyhow::Ok(self.subject().metric(name)? / MEGABYTE);
            page.line(&format!(
                "| {} | {rate:.0} | {:.2} | {:.1} | {:.0} | {:.0} | {:.0} |",
                self.workflows,
                (self.subject().sum(cpu_seconds)? - cpu_before) / count as f64 * 1e3,
                (device_bytes(&self.bench.data)? - written_before) as f64 / count as f64 / 1e3,
                megabytes("everlog_store_sstable_bytes")?,
                megabytes("everlog_store_history_bytes")?,
                megabytes("everlog_store_sstable_meta_bytes")?,
            ));
        }

        self.settle()?;
        let directory = dir_bytes(&self.bench.data)? as f64 / MEGABYTE;
        page.line(&format!("\n- data directory: {directory:.0} MB"));
        Ok(())
    }

    /// Returns the starts per second.
    fn start_orders(&mut self, count: u64) -> Result<f64> {
        let arguments = [
            "--scenario=orders",
            "--queue=orders",
            "--concurrency=128",
            &format!("--first={}", self.workflows),
            &format!("--open-every={OPEN_EVERY}"),
            &format!("--payload={}", self.bench.options.payload.unwrap_or(PAYLOAD_BYTES)),
        ];
        let started = self.bench.load.ours(self.subject(), count, &arguments)?;
        self.workflows += count;
        Ok(started.workflows_per_s)
    }

    /// Waits until the workflows have closed, and compaction has ended.
    fn settle(&self) -> Result<()> {
        let (bytes_max, period) = SETTLED;
        loop {
            let before = self.subject().sum(written_bytes)?;
            thread::sleep(period);
            if self.subject().sum(written_bytes)? - before < bytes_max {
                return Ok(());
            }
        }
    }

    /// The median time of a search, and the bytes of all its repeats, of which the first is cold.
    fn search(&self, scenario: &str, query: &str) -> Result<Cost> {
        let mut milliseconds = 0.0;
        let cost = self.cost(format!("{scenario} `{query}`").replace(" ``", " all"), || {
            let arguments = ["--scenario", scenario, "--query", query, "--concurrency=1"];
            milliseconds = self.bench.load.ours(self.subject(), SEARCH_REPEATS, &arguments)?.p50_ms;
            Ok(())
        })?;
        Ok(Cost { milliseconds, ..cost })
    }

    /// The node also becomes the leader of every shard again, so this includes a failover.
    fn restart(&mut self) -> Result<Cost> {
        self.subject = None;
        let began = Instant::now();
        let Bench { data, .. } = self.bench;
        self.subject = Some(subject::start_everlog(self.bench.server()?, 1, &self.settings, data)?);
        let milliseconds = began.elapsed().as_secs_f64() * 1e3;

        self.settle()?;
        Ok(Cost {
            name: "start after `kill -9`, until it has settled".into(),
            milliseconds,
            read_bytes: self.subject().sum(read_bytes)?,
            written_bytes: self.subject().sum(written_bytes)?,
        })
    }

    /// Takes a full backup, and an incremental one after so many more workflows.
    fn back_up(&mut self, workflows: u64) -> Result<[Cost; 2]> {
        let target = self.bench.data.join("backups");
        let target_name = target.display().to_string();
        let peer = self.subject().peer_address(0).to_owned();
        let create = ["backup", "create", &target_name, "--peer", &peer];

        let full = self.cost("full backup".into(), || self.everlog(&create))?;
        self.start_orders(workflows)?;
        self.settle()?;
        let incremental = [&create[..], &["--incremental"]].concat();
        let increment =
            self.cost("increment after 1 % more".into(), || self.everlog(&incremental))?;

        fs::remove_dir_all(target)?;
        Ok([full, increment])
    }

    fn everlog(&self, arguments: &[&str]) -> Result<()> {
        output(Command::new(self.bench.server()?).args(arguments)).map(drop)
    }

    fn cost(&self, name: String, work: impl FnOnce() -> Result<()>) -> Result<Cost> {
        let subject = self.subject();
        let read_before = subject.sum(read_bytes)?;
        let written_before = subject.sum(written_bytes)?;
        let began = Instant::now();
        work()?;

        Ok(Cost {
            name,
            milliseconds: began.elapsed().as_secs_f64() * 1e3,
            read_bytes: subject.sum(read_bytes)? - read_before,
            written_bytes: subject.sum(written_bytes)? - written_before,
        })
    }
}
