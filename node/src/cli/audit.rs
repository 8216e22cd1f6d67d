//! `everlog audit`: reads the audit log, one line of JSON for each record.

use std::{
    io::{self, Write as _},
    net::TcpStream,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use everlog_engine::base::{audit::AuditRecord, time::Time};
use serde_json::json;

use super::{cluster::request, complain, cursor_file, operator::AnyNode, server::runtime};
use crate::{
    runtime::rpc::{NodeMessage, NodeReply},
    services::audit::{AuditCursor, PAGE_RECORDS},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A shard may be between two leaders.
const FAILURES_MAX: u32 = 10;
/// The facility "log audit" at the level "informational" (RFC 5424, 6.2.1).
const SYSLOG_PRIORITY: u8 = 13 * 8 + 6;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    /// Begin at this time, such as 2027-01-31T12:00:00Z.
    #[arg(long)]
    since: Option<prost_types::Timestamp>,
    /// Only the records of this namespace.
    #[arg(long)]
    namespace: Option<String>,
    /// Wait for further records, for ever.
    #[arg(long)]
    follow: bool,
    /// Keep the position in this file, and go on from there. After a kill the last records may come again.
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Send the records to a syslog server, over TCP.
    #[arg(long, value_name = "HOST:PORT")]
    syslog: Option<String>,
}

pub(super) fn run(options: Options) -> Result<()> {
    let (address, runtime) = (options.node.address()?, runtime()?);
    let since = Time(options.since.map_or(0, |since| since.seconds.saturating_mul(1_000_000_000)));
    let saved = cursor_file::load(options.cursor.as_deref())?;
    let mut cursor = saved.unwrap_or(AuditCursor { since, ..AuditCursor::default() });
    let mut syslog =
        options.syslog.map(TcpStream::connect).transpose().context("the syslog server cannot be reached")?;
    let mut failures = 0;
    loop {
        let records = match runtime
            .block_on(request(&address, NodeMessage::Audit { shard: None, cursor: cursor.clone() }))
        {
            Ok(NodeReply::Audit(records)) => records,
            Ok(_) => bail!("the node is of another release"),
            Err(error) if !options.follow && failures == FAILURES_MAX => return Err(error),
            Err(error) => {
                complain(&format!("{error:#}"));
                failures += 1;
                std::thread::sleep(LOOK_EVERY);
                continue;
            }
        };
        for record in
            records.iter().filter(|it| options.namespace.iter().all(|only| *only == it.act.namespace))
        {
            match &mut syslog {
                Some(syslog) => syslog.write_all(
                    format!("<{SYSLOG_PRIORITY}>1 - - everlog - audit - {}\n", line(record)).as_bytes(),
                )?,
                None => writeln!(io::stdout(), "{}", line(record))?,
            }
        }
        cursor.read.extend(records.iter().map(|record| (record.slot, record.at)));
        cursor_file::save(options.cursor.as_deref().filter(|_| !records.is_empty()), &cursor)?;
        if records.len() < PAGE_RECORDS {
            if !options.follow {
                return Ok(());
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }
}

fn line(AuditRecord { at, shard, index, act, .. }: &AuditRecord) -> serde_json::Value {
    json!({
        "time": at.proto().to_string(), "who": act.principal.to_string(), "from": act.from, "operation": act.operation,
        "namespace": act.namespace, "subject": act.entity, "outcome": act.outcome, "shard": shard, "index": index,
    })
}
