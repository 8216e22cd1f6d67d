//! Reading histories: rows of events, as they are stored and served.

use std::time::Duration;

use bytes::Bytes;
use everlog_engine::{
    base::{key::RunKey, reject::Reject, rows},
    workflow::execution::Execution,
};
use everlog_raft_store::Tables;

use crate::runtime::{
    context::NodeContext,
    router::Place,
    rpc::{self, NodeMessage, NodeReply},
    state_machine,
};
use everlog_api::backend::{HistoryRead, Order};

/// How long this node may take to apply what another one has told it of.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);

/// Rows of a run's history: each a `History` message with the events of one commit.
pub async fn read(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    if read.to < read.from {
        return Ok(Vec::new());
    }
    let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        if let Ok(rows) = read_here(context, run, read) {
            return Ok(rows);
        }
        // A follower hears late what is committed, and an observer never.
        if let Place::There { node, .. } =
            context.router.locate(&run.workflow.namespace_id, &run.workflow.workflow_id)
            && let Ok(NodeReply::History(rows)) =
                rpc::send_to(context, node, NodeMessage::History { run: run.clone(), read }).await
        {
            return Ok(rows);
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(behind());
        }
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}

/// The same from the tables of this node alone.
pub fn read_here(context: &NodeContext, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, Reject> {
    let tables = &context.tables;
    if !has_applied(tables, run, read.to) {
        return Err(behind());
    }
    let (start, number) = (rows::history_start(run), |event_id: i64| event_id.max(0) as u64);
    let end = number(read.to.saturating_add(1));
    // The row that holds the first event may begin before it.
    let before = tables.scan_numbered_back(&start, 0..number(read.from.saturating_add(1))).next();
    let first = before.and_then(|(key, _)| rows::history_first_event(&key)).unwrap_or(read.from);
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
    // The shard may have left this node meanwhile.
    if context.group(context.router.shard_of_slot(run.workflow.slot()))?.is_observer() {
        Err(behind())
    } else {
        Ok(found)
    }
}

fn has_applied(tables: &Tables, run: &RunKey, event_id: i64) -> bool {
    let execution = tables
        .get(&rows::execution_key(run))
        .and_then(|value| state_machine::state_of::<Execution>(value).ok());
    execution.is_some_and(|execution| execution.history_length() >= event_id)
}

fn behind() -> Reject {
    Reject::Unavailable("this node is behind, please retry".into())
}
