//! `everlog top`: the busiest work, and the histories that are closest to their limits.
//!
//! The live view changes no mode of the terminal, so nothing has to be restored when it is
//! interrupted.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use console::{Alignment, Term, measure_text_width, pad_str, style, truncate_str};
use everlog_api::proto::complete_json;
use everlog_proto::inspect::v1::{
    GetTopRequest, GetTopResponse, HistorySize, ListLargestHistoriesRequest,
    ListLargestHistoriesResponse, LoadRates, TaskQueueLoad,
};
use everlog_types::time;

use super::Inspector;
use crate::{
    format::{bytes, count, duration, printable, table},
    runtime,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a response, the live view says so instead of showing old numbers.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(15);
const TABLES: i64 = 5;
const ROWS_MAX: i64 = 100;
/// One longer name would make all rows of its table unreadable.
const CELL_COLUMNS_MAX: usize = 120;
/// A younger backlog needs no explanation.
const SLOW_BACKLOG_AGE: Duration = Duration::from_secs(2);
const RATE_HEADERS: [&str; 4] = ["READS/S", "WRITES/S", "EVENTS/S", "HISTORY/S"];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Show only this task queue, and why it is slow.
    #[arg(long, value_name = "NAME")]
    task_queue: Option<String>,
    /// Rows in each table. By default 10, or as many as fit into the terminal.
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=ROWS_MAX))]
    limit: Option<u32>,
    /// Print one snapshot and exit. Implied by --json, and if the output is not a terminal.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    common: super::Options,
}

pub(crate) fn run(Options { task_queue, limit, once, common }: Options) -> Result<()> {
    runtime()?.block_on(async {
        let inspector = common.connect()?;
        let terminal = Term::buffered_stdout();
        let request = GetTopRequest {
            namespace: inspector.namespace_or_all(),
            task_queue: task_queue.unwrap_or_default(),
            limit: limit.unwrap_or_default(),
        };

        if terminal.is_term() && !once && !inspector.json {
            return watch(&inspector, &terminal, request).await;
        }

        let snapshot = Snapshot::fetch(&inspector, &request).await?;
        if inspector.json {
            let mut json = complete_json(&snapshot.top);
            json["histories"] = complete_json(&snapshot.histories);
            outln!("{json:#}");
        } else {
            outln!(
                "{}",
                [snapshot.notices(), snapshot.tables(CELL_COLUMNS_MAX)]
                    .concat()
                    .join("\n")
                    .trim_end()
            );
        }
        super::check_complete(&snapshot.histories.unavailable_shards)
    })
}

/// Redraws the terminal until the process is interrupted. Only an error of the first request ends
/// it.
async fn watch(inspector: &Inspector, terminal: &Term, mut request: GetTopRequest) -> Result<()> {
    let fills_terminal = request.limit == 0;
    let height = terminal.size().0;
    if fills_terminal {
        // Each table also has a header and an empty line.
        request.limit = fitted(0, i64::from(height) - 2 * TABLES - 2);
    }

    let mut snapshot: Result<Snapshot> = Ok(Snapshot::fetch(inspector, &request).await?);
    // Scrolls earlier output out of the way.
    terminal.write_str(&"\n".repeat(height.into()))?;

    loop {
        let (height, width) = terminal.size();
        let height = usize::from(height).saturating_sub(1);
        let width = usize::from(width).saturating_sub(1);
        let lines = frame(&snapshot, width);

        terminal.move_cursor_to(0, 0)?;
        for line in lines.iter().take(height) {
            terminal.write_line(&pad_str(
                &truncate_str(line, width, ""),
                width,
                Alignment::Left,
                None,
            ))?;
        }
        terminal.clear_to_end_of_screen()?;
        terminal.flush()?;

        if fills_terminal && snapshot.is_ok() {
            let longest = snapshot.as_ref().map_or(0, Snapshot::longest_table);
            request.limit = fitted(longest, height as i64 - lines.len() as i64);
        }

        tokio::time::sleep(REFRESH_INTERVAL).await;
        let fetched =
            tokio::time::timeout(REFRESH_TIMEOUT, Snapshot::fetch(inspector, &request)).await;
        snapshot = fetched.unwrap_or_else(|_| Err(anyhow::anyhow!("the server does not respond")));
    }
}

/// The rows per table with which all tables fit, if `spare_lines` are left with `rows`.
fn fitted(rows: usize, spare_lines: i64) -> u32 {
    (rows as i64 + spare_lines.div_euclid(TABLES)).clamp(2, ROWS_MAX) as u32
}

fn frame(snapshot: &Result<Snapshot>, width: usize) -> Vec<String> {
    let (notices, tables) = match snapshot {
        Ok(snapshot) => (snapshot.notices(), snapshot.tables((width / 3).max(8))),
        Err(error) => (vec![format!("Retrying: {error:#}")], Vec::new()),
    };

    let title =
        format!("everlog top: refreshed every {}; Ctrl-C quits", duration(REFRESH_INTERVAL));
    let mut lines = vec![style(title).dim().to_string()];
    lines.extend(notices.iter().map(|notice| style(printable(notice)).yellow().to_string()));
    for table in &tables {
        let mut rows = table.lines();
        let header = pad_str(rows.next().unwrap_or_default(), width, Alignment::Left, None);
        lines.extend([String::new(), style(header).reverse().to_string()]);
        lines.extend(rows.map(str::to_owned));
    }
    lines
}

struct Snapshot {
    top: GetTopResponse,
    histories: ListLargestHistoriesResponse,
    is_of_queue: bool,
}

impl Snapshot {
    async fn fetch(inspector: &Inspector, request: &GetTopRequest) -> Result<Snapshot> {
        let is_of_queue = !request.task_queue.is_empty();
        let histories = async {
            let request = ListLargestHistoriesRequest {
                namespace: request.namespace.clone(),
                limit: request.limit,
            };
            if is_of_queue {
                Ok(ListLargestHistoriesResponse::default())
            } else {
                inspector.call("ListLargestHistories", &request).await
            }
        };

        let (top, histories) =
            tokio::try_join!(inspector.call::<GetTopResponse>("GetTop", request), histories)?;
        Ok(Snapshot { top, histories, is_of_queue })
    }

    fn longest_table(&self) -> usize {
        let GetTopResponse { namespaces, workflow_types, task_queues, workflows, .. } = &self.top;
        let lengths = [namespaces.len(), workflow_types.len(), task_queues.len(), workflows.len()];
        lengths.into_iter().fold(self.closest_to_limits().len(), usize::max)
    }

    fn notices(&self) -> Vec<String> {
        let nodes = self.top.unreachable_nodes.iter();
        let mut notices: Vec<_> =
            nodes.map(|id| format!("Node {id} did not respond; its load is missing.")).collect();
        if !self.histories.unavailable_shards.is_empty() {
            notices.push(format!(
                "The histories in shards {:?} are missing.",
                self.histories.unavailable_shards
            ));
        }
        if self.is_of_queue && self.top.task_queues.is_empty() {
            notices.push("No task queue with this name has tasks or recent pollers.".to_owned());
        } else if !self.is_of_queue && self.top.namespaces.is_empty() {
            notices.push("No workflow was active in the last 10 seconds.".to_owned());
        }
        notices
    }

    /// The longest and the largest histories in one list, which is as long as either.
    fn closest_to_limits(&self) -> Vec<&HistorySize> {
        let ListLargestHistoriesResponse { longest, largest, .. } = &self.histories;
        let is_new = |run: &&HistorySize| !longest.contains(run);
        let mut runs: Vec<_> = longest.iter().chain(largest.iter().filter(is_new)).collect();
        runs.sort_by(|a, b| percent_of_limit(b).total_cmp(&percent_of_limit(a)));
        runs.truncate(longest.len().max(largest.len()));
        runs
    }

    /// The tables that have rows, with cells of at most `cell_columns_max` columns.
    fn tables(&self, cell_columns_max: usize) -> Vec<String> {
        let top = &self.top;
        if self.is_of_queue {
            return top.task_queues.iter().map(queue_details).collect();
        }

        let namespaces =
            top.namespaces.iter().map(|it| [vec![it.namespace.clone()], rates(it.rates)].concat());
        let types = top.workflow_types.iter();
        let types = types.map(|it| {
            [vec![it.workflow_type.clone(), it.namespace.clone()], rates(it.rates)].concat()
        });
        let workflows = top.workflows.iter().map(|it| {
            let mut row = vec![it.workflow_id.clone(), it.namespace.clone()];
            row.extend(rates(it.rates).into_iter().take(RATE_HEADERS.len()));
            row.extend([it.shard.to_string(), node(it.node), it.workflow_type.clone()]);
            row
        });

        let around_rates = |before: &[&'static str], after: &[&'static str]| {
            [before, &RATE_HEADERS[..], after].concat()
        };
        let tables: [(Vec<&str>, Vec<Vec<String>>); TABLES as usize] = [
            (around_rates(&["NAMESPACE"], &["STARTED/S", "FAILED/S"]), namespaces.collect()),
            (
                around_rates(&["WORKFLOW TYPE", "NAMESPACE"], &["STARTED/S", "FAILED/S"]),
                types.collect(),
            ),
            (QUEUE_HEADERS.to_vec(), top.task_queues.iter().map(queue_row).collect()),
            (
                around_rates(&["WORKFLOW", "NAMESPACE"], &["SHARD", "NODE", "TYPE"]),
                workflows.collect(),
            ),
            (
                HISTORY_HEADERS.to_vec(),
                self.closest_to_limits().into_iter().map(history_row).collect(),
            ),
        ];

        let shorten = |row: Vec<String>| {
            row.into_iter().map(|it| shortened(&it, cell_columns_max)).collect::<Vec<_>>()
        };
        let tables = tables.into_iter().filter(|(_, rows)| !rows.is_empty());
        tables.map(|(headers, rows)| table(&headers, rows.into_iter().map(shorten))).collect()
    }
}

/// Cuts out the middle, since ids often differ only at their end.
fn shortened(cell: &str, columns_max: usize) -> String {
    // Control characters have a width only once they are escaped.
    let cell = printable(cell);
    if measure_text_width(&cell) <= columns_max {
        return cell;
    }
    let half = (columns_max - 1) / 2;
    let reversed = |text: &str| text.chars().rev().collect::<String>();
    let end = reversed(&truncate_str(&reversed(&cell), half, ""));
    format!("{}…{end}", truncate_str(&cell, half, ""))
}

fn rate(per_second: f64) -> String {
    match per_second {
        ..=0.0 => "0".to_owned(),
        ..0.1 => format!("{per_second:.2}"),
        ..100.0 => format!("{per_second:.1}"),
        _ => count(per_second.round() as u64),
    }
}

fn rates(rates: Option<LoadRates>) -> Vec<String> {
    let rates = rates.unwrap_or_default();
    vec![
        rate(rates.reads_per_second),
        rate(rates.writes_per_second),
        rate(rates.events_per_second),
        bytes(rates.history_bytes_per_second as u64),
        rate(rates.started_per_second),
        rate(rates.failed_per_second),
    ]
}

fn node(id: u64) -> String {
    if id == 0 { "-".to_owned() } else { id.to_string() }
}

fn elapsed(length: Option<prost_types::Duration>) -> String {
    length.map_or("-".to_owned(), |length| duration(time::duration(Some(&length))))
}

const HISTORY_HEADERS: [&str; 8] =
    ["LARGE HISTORY", "NAMESPACE", "EVENTS", "SIZE", "OF LIMIT", "SHARD", "NODE", "TYPE"];

fn history_row(run: &HistorySize) -> Vec<String> {
    vec![
        run.workflow_id.clone(),
        run.namespace.clone(),
        count(run.events),
        bytes(run.bytes),
        format!("{:.0}%", percent_of_limit(run)),
        run.shard.to_string(),
        node(run.node),
        run.workflow_type.clone(),
    ]
}

fn percent_of_limit(run: &HistorySize) -> f64 {
    let percent = |used: u64, limit: u64| 100.0 * used as f64 / limit.max(1) as f64;
    percent(run.events, run.events_limit).max(percent(run.bytes, run.bytes_limit))
}

const QUEUE_HEADERS: [&str; 13] = [
    "TASK QUEUE",
    "NAMESPACE",
    "TYPE",
    "STATE",
    "BACKLOG",
    "AGE",
    "IN/S",
    "OUT/S",
    "WAIT",
    "POLLERS",
    "LIMIT",
    "SHARD",
    "NODE",
];

fn queue_row(queue: &TaskQueueLoad) -> Vec<String> {
    vec![
        queue.task_queue.clone(),
        queue.namespace.clone(),
        queue.task_type.clone(),
        diagnose(queue).0.to_owned(),
        count(queue.backlog),
        if queue.backlog > 0 { elapsed(queue.backlog_age) } else { "-".to_owned() },
        rate(queue.added_per_second + queue.sticky_per_second),
        rate(queue.dispatched_per_second + queue.sticky_per_second),
        elapsed(queue.schedule_to_start),
        queue.pollers.to_string(),
        limits(queue),
        queue.shard.to_string(),
        node(queue.node),
    ]
}

fn queue_details(queue: &TaskQueueLoad) -> String {
    let (state, advice) = diagnose(queue);
    let oldest = if queue.backlog > 0 {
        format!(", the oldest for {}", elapsed(queue.backlog_age))
    } else {
        String::new()
    };
    let added = rate(queue.added_per_second);
    let dispatched = rate(queue.dispatched_per_second);
    let sticky = if queue.sticky_per_second > 0.0 {
        format!(", {} sticky", rate(queue.sticky_per_second))
    } else {
        String::new()
    };

    let rows = [
        (
            "queue",
            format!(
                "{} in {}, shard {}, node {}",
                queue.task_queue,
                queue.namespace,
                queue.shard,
                node(queue.node)
            ),
        ),
        ("backlog", count(queue.backlog) + &oldest),
        ("tasks per second", format!("{added} added, {dispatched} dispatched{sticky}")),
        ("schedule-to-start", elapsed(queue.schedule_to_start)),
        ("pollers", queue.pollers.to_string()),
        ("limit", limits(queue)),
        ("advice", advice.to_owned()),
    ];

    let title = format!("{} TASKS", queue.task_type.to_uppercase());
    table(&[&title, state], rows.map(|(name, value)| vec![name.to_owned(), value]))
}

fn limits(queue: &TaskQueueLoad) -> String {
    // The API takes these rates as 32-bit numbers.
    let limits = [
        queue.rate_limit.map(|limit| format!("{}/s", limit as f32)),
        queue.fairness_key_rate_limit.map(|limit| format!("{}/s per key", limit as f32)),
        (queue.concurrency_limit > 0).then(|| format!("{} at once", queue.concurrency_limit)),
    ];
    limits
        .into_iter()
        .flatten()
        .reduce(|all, next| format!("{all}, {next}"))
        .unwrap_or_else(|| "-".to_owned())
}

/// The state of a queue, and what would help.
fn diagnose(queue: &TaskQueueLoad) -> (&'static str, &'static str) {
    let is_slow = time::duration(queue.backlog_age.as_ref()) >= SLOW_BACKLOG_AGE;
    let is_stopped = [queue.rate_limit, queue.fairness_key_rate_limit].contains(&Some(0.0));
    if queue.unpolled_backlog > 0 {
        ("no pollers", "Start workers, or free their slots; `everlog problems` tells which.")
    } else if queue.backlog > 0 && (queue.is_rate_limited || is_stopped) {
        ("rate limited", "Raise the rate limit of the queue, or of its workers.")
    } else if is_slow {
        ("workers busy", "Add workers, or give them more slots.")
    } else if queue.concurrency_limit > 0 {
        ("limited", "Tasks may wait for a slot first: see `everlog limits`.")
    } else {
        ("ok", "-")
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::inspect::v1::WorkflowLoad;

    use super::*;

    #[test]
    fn a_slow_queue_is_explained() {
        let state = |change: fn(&mut TaskQueueLoad)| {
            let backlog_age = Some(time::proto_duration(SLOW_BACKLOG_AGE));
            let mut queue =
                TaskQueueLoad { backlog: 5, backlog_age, pollers: 1, ..Default::default() };
            change(&mut queue);
            diagnose(&queue).0
        };
        assert_eq!(state(|_| {}), "workers busy");
        assert_eq!(state(|it| it.pollers = 0), "workers busy");
        assert_eq!(state(|it| it.unpolled_backlog = 1), "no pollers");
        assert_eq!(state(|it| it.rate_limit = Some(0.0)), "rate limited");
        assert_eq!(state(|it| it.backlog_age = None), "ok");
    }

    #[test]
    fn a_long_id_keeps_both_ends_and_cannot_control_the_terminal() {
        let workflow = WorkflowLoad {
            workflow_id: format!("\x07a{}z", "ü".repeat(999)),
            ..Default::default()
        };
        let top = GetTopResponse { workflows: vec![workflow], ..Default::default() };
        let tables = Snapshot { top, histories: Default::default(), is_of_queue: false }.tables(15);
        assert!(tables.len() == 1 && tables[0].contains("\n\\u0007a…üüüüüüz "), "{tables:?}");
    }

    #[test]
    fn a_wide_character_takes_two_columns_of_a_cell() {
        assert_eq!(shortened("注文番号", 8), "注文番号");
        assert_eq!(shortened("注文番号-1234", 9), "注文…1234");
        assert_eq!(shortened("1234-注文番号", 8), "123…号");
    }
}
