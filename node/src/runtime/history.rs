//! History reads. Histories are append-only, so any replica that has applied the requested events can serve them.

use bytes::Bytes;
use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::{
    base::{key::RunKey, reject::Reject, rows},
    workflow::{execution::Execution, record::Event, run_rows},
};
use everlog_raft_store::Tables;
use serde::{Deserialize, Serialize};

use super::{
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
    scan::CountingReader,
};

#[derive(Debug, Serialize, Deserialize)]
struct ReadHistory {
    run: RunKey,
    read: HistoryRead,
}

rpcs! { ReadHistory => Vec<Bytes>, batched = true; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReadHistory { run, read }| {
        // Batched requests share one task, which a read from disk would block.
        let reading = tokio::spawn(async move { read_local(&context, &run, read) });
        reading.await.map_err(|error| Reject::Unavailable(error.to_string()))?
    });
}

/// Reads rows of a run's history. Each row is an encoded `History` message with the events of one commit.
///
/// Falls back to the leader if this replica lags, or if this node holds no replica of the shard. The read may block the
/// calling task on the disk, so that task must serve nothing else.
pub async fn read(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    if read.to < read.from {
        return Ok(Vec::new());
    }
    let attempt = || async move {
        if let Ok(rows) = read_local(context, run, read) {
            return Ok(rows);
        }
        let shard = context.router.shard_of_slot(run.workflow.slot());
        context.rpc.call_leader(shard, ReadHistory { run: run.clone(), read }).await.map_err(|_| lagging())
    };
    Retry::LEADER_CHANGE.run(attempt).await
}

/// Reads one committed event, like [`read`].
pub async fn event(context: &NodeContext, run: &RunKey, id: i64) -> Result<Event, Reject> {
    let only = HistoryRead { from: id, to: id, order: Order::Forward, rows_max: 1, bytes_max: 1 };
    let row = read(context, run, only).await?.pop().unwrap_or_default();
    let events = run_rows::events_of(&row, id).map_err(|error| Reject::Internal(error.to_string()))?;
    events.into_iter().next().ok_or_else(Reject::execution_not_found)
}

fn read_local(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    let tables = &context.tables;
    if !has_applied(tables, run, read.to) {
        return Err(lagging());
    }
    let (start, number) = (rows::history_start(run), |event_id: i64| event_id.max(0) as u64);
    let end = number(read.to.saturating_add(1));
    // The row that holds the first event may begin before it.
    let before = tables.scan_numbered_back(&start, 0..number(read.from.saturating_add(1))).keys().next();
    let first = before.and_then(|key| rows::history_first_event(&key)).unwrap_or(read.from);
    let rows = match read.order {
        Order::Forward => tables.scan_numbered(&start, number(first)..end),
        Order::Backward => tables.scan_numbered_back(&start, number(first)..end),
    };
    let mut found = Vec::new();
    let mut bytes = 0;
    for (_, value) in rows {
        let value = value.to_bytes();
        bytes += value.len();
        found.push(value);
        if found.len() >= read.rows_max || bytes >= read.bytes_max {
            break;
        }
    }
    // This node's replica may have been removed during the scan.
    if context.group(context.router.shard_of_slot(run.workflow.slot()))?.is_observer() {
        Err(lagging())
    } else {
        Ok(found)
    }
}

fn has_applied(tables: &Tables, run: &RunKey, event_id: i64) -> bool {
    Execution::read(&CountingReader::new(tables), run, Execution::decode_core)
        .is_some_and(|run| run.history_length() >= event_id)
}

fn lagging() -> Reject {
    Reject::Unavailable("this node has not caught up yet, please retry".into())
}
