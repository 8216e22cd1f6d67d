//! History reads. Histories are append-only, so any replica that has applied the requested events
//! can serve them.
//!
//! A row that is damaged here comes from another [replica](super::replicas). A read never returns
//! events with a gap.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::workflow::read::execution_core;
use everlog_raft_store::{Pointer, Tables};
use everlog_state::{
    base::{reject::Reject, rows},
    workflow::{history_rows, record::Event},
};
use everlog_types::{
    id::ShardId,
    key::RunKey,
    mutant::{self, Mutant},
};
use serde::{Deserialize, Serialize};

use super::{
    context::NodeContext,
    readers::{Caller, Class},
    replicas::{self, Fetched},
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
        reading
            .await
            .unwrap_or_else(|_| Err(Reject::Unavailable("the history was not read in time".into())))
    });
}

/// Reads rows of a run's history. Each row is an encoded `History` message with the events of one
/// commit.
///
/// Falls back to the leader if this replica lags or cannot be read, or if this node holds no
/// replica of the shard.
pub async fn read(
    context: &NodeContext,
    run: &RunKey,
    read: HistoryRead,
) -> Result<Vec<Bytes>, Reject> {
    if read.to < read.from.max(1) {
        return Ok(Vec::new());
    }

    let attempt = || async move {
        let reject = match read_local(context, run, read).await {
            Err(reject @ Reject::Unavailable(_)) => reject,
            read => return read,
        };
        let shard = context.router.shard_of_slot(run.workflow.slot());
        match context.rpc.call_leader(shard, ReadHistory { run: run.clone(), read }).await {
            Err(Reject::Unavailable(_)) => Err(reject),
            read => read,
        }
    };
    Retry::LEADER_CHANGE.run(attempt).await
}

/// Reads one committed event, like [`read`].
pub async fn event(context: &NodeContext, run: &RunKey, id: i64) -> Result<Event, Reject> {
    let row = read(context, run, HistoryRead::event(id)).await?.pop().unwrap_or_default();
    let events =
        history_rows::events_of(&row, id).map_err(|error| Reject::Internal(error.to_string()))?;
    events.into_iter().next().ok_or_else(Reject::execution_not_found)
}

async fn read_local(
    context: &NodeContext,
    run: &RunKey,
    read: HistoryRead,
) -> Result<Vec<Bytes>, Reject> {
    if let Some(rows) = read_recent(&context.tables, run, read) {
        return Ok(rows);
    }

    // Boxed, so that the common case above has a small future.
    Box::pin(read_from_disk(context, run, read)).await
}

async fn read_from_disk(
    context: &NodeContext,
    run: &RunKey,
    read: HistoryRead,
) -> Result<Vec<Bytes>, Reject> {
    let class = if read.is_urgent { Class::Urgent } else { Class::Bulk };
    let namespace_id = &run.workflow.namespace_id;
    let owned = run.clone();
    let reading = context
        .readers
        .run(class, namespace_id, move |tables, caller| read_stored(tables, &owned, read, caller));
    let stored = reading.await?;

    // This node's replica may have been removed during the scan.
    let shard = context.router.shard_of_slot(run.workflow.slot());
    let group = context.group(shard)?;
    let stored = stored.filter(|_| group.has_rows()).ok_or_else(lagging)?;

    let first_ids: Vec<_> =
        stored.iter().filter_map(|(key, _)| rows::history_first_event(key)).collect();
    let has_gap = match replace_damaged(context, shard, stored).await? {
        Some(rows) if is_contiguous(&first_ids, &rows, read) => return Ok(rows),
        Some(rows) if mutant::is(Mutant::HistoryGapServed) => return Ok(rows),
        rows => rows.is_some(),
    };

    // A deletion also removes rows, and may have begun during the read.
    let owned = run.clone();
    let is_stored = move |tables: &Tables, _: &Caller| {
        execution_core(&CountingReader::new(tables), &owned)
            .is_some_and(|execution| !execution.deleted)
    };
    if !context.readers.run(class, namespace_id, is_stored).await? {
        return Err(if group.has_rows() { Reject::execution_not_found() } else { lagging() });
    }

    if has_gap {
        context.lost_runs.add_gap(run);
    }
    Err(Reject::history_lost(run))
}

/// The values of some rows, with those of other replicas for the damaged ones. `None` if one is
/// lost.
async fn replace_damaged(
    context: &NodeContext,
    shard: ShardId,
    stored: Vec<StoredRow>,
) -> Result<Option<Vec<Bytes>>, Reject> {
    let damaged: BTreeMap<_, _> = stored
        .iter()
        .filter_map(|(key, value)| Some((key.clone(), *value.as_ref().err()?)))
        .collect();
    let mut fetched = if damaged.is_empty() {
        BTreeMap::new()
    } else {
        replicas::fetch(context, shard, &damaged).await?
    };

    let mut rows = Vec::with_capacity(stored.len());
    for (key, value) in stored {
        match value.map_err(|_| fetched.remove(&key).expect("each damaged row has an outcome")) {
            Ok(value) | Err(Fetched::Found(value)) => rows.push(value),
            Err(Fetched::Lost) if mutant::is(Mutant::HistoryGapServed) => {}
            Err(Fetched::Lost) => return Ok(None),
            Err(Fetched::Undecided) => {
                return Err(Reject::Unavailable(
                    "the history is damaged, and a replica that may have it is unavailable".into(),
                ));
            }
        }
    }
    Ok(Some(rows))
}

/// Whether rows, with the ids of their first events, begin where a read does and have no gap. A
/// later page finds a gap after them.
fn is_contiguous(first_ids: &[i64], rows: &[Bytes], read: HistoryRead) -> bool {
    let last_ids = rows.iter().map(|row| history_rows::last_event_id(row));
    let Some(last_ids) = last_ids.collect::<Option<Vec<_>>>() else { return false };
    let mut spans: Vec<_> =
        first_ids.iter().zip(last_ids).map(|(first, last)| *first..=last).collect();
    let begin = if read.order == Order::Forward { read.from.max(1) } else { read.to };
    let has_begin = spans.first().is_some_and(|span| span.contains(&begin));

    if read.order == Order::Backward {
        spans.reverse();
    }
    has_begin && spans.windows(2).all(|pair| *pair[0].end() + 1 == *pair[1].start())
}

/// Reads events that fit into one page, if they are all in the memtables. Never blocks.
pub(super) fn read_recent(tables: &Tables, run: &RunKey, read: HistoryRead) -> Option<Vec<Bytes>> {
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

/// The key of a row, and its value or, if that is damaged, its pointer.
type StoredRow = (Vec<u8>, Result<Bytes, Pointer>);

/// `None` if this replica lacks some of the events.
fn read_stored(
    tables: &Tables,
    run: &RunKey,
    read: HistoryRead,
    caller: &Caller,
) -> Option<Vec<StoredRow>> {
    if execution_core(&CountingReader::new(tables), run)?.history_length() < read.to {
        return None;
    }

    let start = rows::history_start(run);
    let end = number(read.to.saturating_add(1));
    // The row that holds the first event may begin before it.
    let before =
        tables.scan_numbered_back(&start, 0..number(read.from.saturating_add(1))).keys().next();
    let first = before.and_then(|key| rows::history_first_event(&key)).unwrap_or(read.from);
    let rows = match read.order {
        Order::Forward => tables.scan_numbered(&start, number(first)..end),
        Order::Backward => tables.scan_numbered_back(&start, number(first)..end),
    };

    let mut found = Vec::new();
    let mut bytes = 0;
    for (key, value) in rows.checked() {
        let value = value.map(|value| value.to_bytes());
        bytes += value.as_ref().map_or_else(Pointer::value_bytes, Bytes::len);
        found.push((key, value));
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

#[cfg(test)]
mod tests {
    use everlog_proto::api::history::v1::{History, HistoryEvent};
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_last_row_without_a_readable_event_is_a_gap() {
        let row = |event_id| {
            let events = vec![HistoryEvent { event_id, ..HistoryEvent::default() }];
            Bytes::from(History { events }.encode_to_vec())
        };
        let read = HistoryRead { to: 2, ..HistoryRead::event(1) };

        assert!(is_contiguous(&[1, 2], &[row(1), row(2)], read));
        assert!(!is_contiguous(&[1, 2], &[row(1), Bytes::new()], read));
    }
}
