//! `everlog audit`: prints the audit log as JSON Lines.

use std::{
    io::{self, Write as _},
    net::TcpStream,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use everlog_proto::cluster::{AuditRecord, ReadAuditLogReply, ReadAuditLogRequest};
use everlog_runtime::services::audit::AuditCursor;
use everlog_types::{id::SlotId, time::Time};
use serde_json::json;

use super::{
    cursor_file,
    format::printable,
    operator::{AnyNode, call, fetch_status},
    print_error,
    server::runtime,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Failed reads to tolerate, since a shard may be electing a leader.
const FAILURES_MAX: u32 = 10;
/// The facility "log audit" at the level "informational" (RFC 5424, 6.2.1).
const SYSLOG_PRIORITY: u8 = 13 * 8 + 6;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    /// Start at this time, such as 2027-01-31T12:00:00Z.
    #[arg(long)]
    since: Option<prost_types::Timestamp>,
    /// Show only records of this namespace.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Keep streaming new records.
    #[arg(long)]
    follow: bool,
    /// Save the position in this file and resume from it. After a crash, the last records may be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Send the records to this syslog server over TCP, without TLS.
    #[arg(long, value_name = "HOST:PORT")]
    syslog: Option<String>,
    /// Print one JSON object per record. This is the default.
    #[arg(long = "json")]
    _json: bool,
}

pub(super) fn run(options: Options) -> Result<()> {
    let address = options.node.address()?;
    let runtime = runtime()?;
    let since = Time(options.since.map_or(0, |since| since.seconds.saturating_mul(1_000_000_000)));
    let saved = cursor_file::load(options.cursor.as_deref())?;
    let mut cursor = saved.unwrap_or(AuditCursor { since, ..AuditCursor::default() });

    let mut syslog = options
        .syslog
        .map(TcpStream::connect)
        .transpose()
        .context("cannot connect to the syslog server")?;
    if !options.follow {
        // A wrong address is not worth retrying.
        runtime.block_on(fetch_status(&address))?;
    }

    let mut failures = 0;
    loop {
        let request = ReadAuditLogRequest {
            since_unix_nanos: cursor.since.0,
            read_until: cursor.read.iter().map(|(slot, time)| (u32::from(*slot), time.0)).collect(),
        };
        let page =
            runtime.block_on(call(&address, async |mut it| it.read_audit_log(request).await));
        let ReadAuditLogReply { records, has_more } = match page {
            Ok(page) => page,
            Err(error) if !options.follow && failures == FAILURES_MAX => return Err(error),
            Err(error) => {
                print_error(&format!("{error:#}"));
                failures += 1;
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };

        for record in
            records.iter().filter(|it| options.namespace.iter().all(|only| *only == it.namespace))
        {
            match &mut syslog {
                Some(syslog) => syslog.write_all(
                    format!("<{SYSLOG_PRIORITY}>1 - - everlog - audit - {}\n", line(record))
                        .as_bytes(),
                )?,
                None => writeln!(io::stdout(), "{}", printable(&line(record).to_string()))?,
            }
        }

        for record in &records {
            cursor.read.insert(SlotId::try_from(record.slot)?, Time(record.unix_nanos));
        }
        if !records.is_empty() {
            cursor_file::save(options.cursor.as_deref(), &cursor)?;
        }

        if !has_more {
            if !options.follow {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn line(it: &AuditRecord) -> serde_json::Value {
    json!({
        "time": Time(it.unix_nanos).proto().to_string(), "principal": it.principal, "from": it.address,
        "operation": it.operation, "namespace": it.namespace, "entity": it.entity, "outcome": it.outcome,
        "shard": it.shard, "index": it.index,
    })
}
