//! History reads. Histories are append-only, so any replica that has applied the requested events can serve them.

use std::time::Duration;

use bytes::Bytes;
use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::workflow::read::execution_core;
use everlog_raft_store::Tables;
use everlog_state::{
    base::{reject::Reject, rows},
    workflow::{history_rows, record::Event},
};
use everlog_types::key::RunKey;
use serde::{Deserialize, Serialize};

use super::{
    context::NodeContext,
    readers::{Caller, Class},
    retry::Retry,
    rpc::{Handlers, rpcs},
    scan::CountingReader,
};

/// A read for another node is dropped after this time.
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
struct ReadHistory {
    run: RunKey,
    read: HistoryRead,
}

rpcs! { ReadHistory => Vec<Bytes>, batched = true; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReadHistory { run, read }| {
        // The cancellation of a batched request does not reach this node.
        let reading = tokio::time::timeout(REMOTE_READ_TIMEOUT, read_local(&context, &run, read));
        reading.await.unwrap_or_else(|_| Err(Reject::Unavailable("the history was not read in time".into())))
    });
}

/// Reads rows of a run's history. Each row is an encoded `History` message with the events of one commit.
///
/// Falls back to the leader if this replica lags or cannot be read, or if this node holds no replica of the shard.
pub async fn read(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    if read.to < read.from {
        return Ok(Vec::new());
    }

    let attempt = || async move {
        let reject = match read_local(context, run, read).await {
            Ok(rows) => return Ok(rows),
            Err(reject) => reject,
        };
        let shard = context.router.shard_of_slot(run.workflow.slot());
        context.rpc.call_leader(shard, ReadHistory { run: run.clone(), read }).await.map_err(|_| reject)
    };
    Retry::LEADER_CHANGE.run(attempt).await
}

/// Reads one committed event, like [`read`].
pub async fn event(context: &NodeContext, run: &RunKey, id: i64) -> Result<Event, Reject> {
    let row = read(context, run, HistoryRead::event(id)).await?.pop().unwrap_or_default();
    let events = history_rows::events_of(&row, id).map_err(|error| Reject::Internal(error.to_string()))?;
    events.into_iter().next().ok_or_else(Reject::execution_not_found)
}

async fn read_local(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    if let Some(rows) = read_recent(&context.tables, run, read) {
        return Ok(rows);
    }

    let class = if read.is_urgent { Class::Urgent } else { Class::Bulk };
    let owned = run.clone();
    let reading = context.readers.run(class, &run.workflow.namespace_id, move |tables, caller| {
        read_stored(tables, &owned, read, caller)
    });
    // Boxed, so that the common case above has a small future.
    let rows = Box::pin(reading).await?;

    // This node's replica may have been removed during the scan.
    let is_observer = context.group(context.router.shard_of_slot(run.workflow.slot()))?.is_observer();
    if is_observer {
        return Err(lagging());
    }
    rows.ok_or_else(lagging)
}

/// Reads events that fit into one page, if they are all in the memtables. Never blocks.
fn read_recent(tables: &Tables, run: &RunKey, read: HistoryRead) -> Option<Vec<Bytes>> {
    let numbers = number(read.from)..number(read.to.saturating_add(1));
    let mut rows = tables.recent_numbered(&rows::history_start(run), numbers, read.rows_max)?;
    let fits = rows.len() == 1 || rows.iter().map(Bytes::len).sum::<usize>() <= read.bytes_max;
    if !fits || history_rows::last_event_id(rows.last()?)? < read.to {
        return None;
    }

    if read.order == Order::Backward {
        rows.reverse();
    }
    Some(rows)
}

/// `None` if this replica lacks some of the events.
fn read_stored(tables: &Tables, run: &RunKey, read: HistoryRead, caller: &Caller) -> Option<Vec<Bytes>> {
    if execution_core(&CountingReader::new(tables), run)?.history_length() < read.to {
        return None;
    }

    let start = rows::history_start(run);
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
        if found.len() >= read.rows_max || bytes >= read.bytes_max || caller.has_gone() {
            break;
        }
    }
    Some(found)
}

/// The end of the key of the row that begins with an event.
fn number(event_id: i64) -> u64 {
    event_id.max(0) as u64
}

fn lagging() -> Reject {
    Reject::Unavailable("this node has not caught up yet, please retry".into())
}
