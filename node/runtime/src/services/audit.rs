//! The audit log: reading, retention, and writing the records that have no log entry of their own.
//!
//! Each shard stores the records of its own entries, ordered by time within a slot. A reader merges
//! the shards.

use std::{collections::BTreeMap, time::Duration};

use everlog_raft_store::threads::spawn_blocking;
use everlog_state::base::{
    audit::{AuditEvent, AuditRecord, Envelope, row_key},
    reject::Reject,
};
use everlog_types::{
    id::{BlockId, ShardId, SlotId},
    time::Time,
};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::drivers::{
    barrier,
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of records in a page. A shorter page is the last one.
pub const PAGE_RECORDS: usize = 1_000;
const EXPIRE_EVERY: Duration = Duration::from_secs(600);

/// A reader's position in the audit log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AuditCursor {
    /// The start for slots that are not in `read`.
    pub since: Time,
    /// The time of the last record read, by slot.
    pub read: BTreeMap<SlotId, Time>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ReadAuditLog {
    shard: ShardId,
    cursor: AuditCursor,
}

/// Appends records to shard 0.
#[derive(Debug, Serialize, Deserialize)]
struct AppendAuditLog(Vec<AuditEvent>);

rpcs! {
    ReadAuditLog => Vec<AuditRecord>;
    AppendAuditLog => ();
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReadAuditLog { shard, cursor }| {
        barrier::read_index(&context, shard).await?;
        page(&context, shard, cursor, Time::NEVER).await
    });
    handlers.add(context, async |context, AppendAuditLog(events)| {
        write(&context, ShardId::METADATA, events, Vec::new()).await
    });
}

/// Records an operation of the current call that no shard decides, such as a backup.
pub async fn record(context: &NodeContext, operation: &str, entity: String) {
    let Some(audited) = everlog_common::audit::current_call() else { return };
    let event = AuditEvent { operation: operation.to_owned(), entity, ..audited.event }
        .decided(false, None::<&Reject>);
    // An operator must be able to act even while shard 0 is unavailable, so fall back to the
    // buffer.
    if timeout(RECORD_TIMEOUT, Box::pin(append(context, vec![event.clone()]))).await != Ok(true) {
        context.audit.add(event);
    }
}

/// Writes buffered records. A page that is in flight during a leader change may be written twice.
pub async fn write_buffered(context: NodeContext) {
    context.audit.keep_writing(|events| append(&context, events)).await;
}

/// Writes all buffered records, on shutdown. The caller sets the timeout.
pub async fn flush(context: NodeContext) {
    context.audit.flush(|events| append(&context, events)).await;
}

async fn append(context: &NodeContext, events: Vec<AuditEvent>) -> bool {
    context.rpc.call_leader(ShardId::METADATA, AppendAuditLog(events)).await.is_ok()
}

/// Commits an envelope without an entry. Fails unless this node is the leader.
async fn write(
    context: &NodeContext,
    shard: ShardId,
    events: Vec<AuditEvent>,
    expired: Vec<(SlotId, Time)>,
) -> Result<(), Reject> {
    context.propose(shard, Envelope { at: context.clock.time(), events, expired }.wrap(&[])).await
}

/// Reads the next page of all shards, ordered by time.
pub async fn read(context: &NodeContext, cursor: &AuditCursor) -> Result<Vec<AuditRecord>, Reject> {
    let read =
        |shard| context.rpc.call_leader(shard, ReadAuditLog { shard, cursor: cursor.clone() });
    Ok(earliest(try_join_all(context.router.shards().map(read)).await?.concat()))
}

async fn page(
    context: &NodeContext,
    shard: ShardId,
    cursor: AuditCursor,
    before: Time,
) -> Result<Vec<AuditRecord>, Reject> {
    let context = context.clone();
    let read = spawn_blocking(move || {
        // Before a restore with another shard count, any block may have been the first of a shard.
        let rows = context.slots().blocks(shard).map(BlockId::first_slot).flat_map(|slot| {
            let from =
                cursor.read.get(&slot).map_or(cursor.since, |last| Time(last.0.saturating_add(1)));
            context
                .tables
                .scan(row_key(slot, from.min(before)), row_key(slot, before))
                .take(PAGE_RECORDS)
        });
        rows.map(|(_, value)| AuditRecord::decode(&value.to_bytes())).collect::<Result<_, _>>()
    });
    let records = read.await.map_err(|error| Reject::Internal(error.to_string()))?;
    records.map(earliest).map_err(|error| Reject::Internal(error.to_string()))
}

fn earliest(mut records: Vec<AuditRecord>) -> Vec<AuditRecord> {
    records.sort_by_key(|record| record.at);
    records.truncate(PAGE_RECORDS);
    records
}

/// Periodically deletes expired records from the shards led by this node. A `retention` of zero
/// keeps them forever.
pub async fn expire(context: NodeContext, retention: Duration) {
    while !retention.is_zero() {
        sleep(EXPIRE_EVERY).await;
        for shard in context.router.shards() {
            if let Err(reject) =
                expire_in(&context, shard, context.clock.certain_time() - retention).await
            {
                tracing::warn!(
                    shard = shard.get(),
                    ?reject,
                    "cannot delete expired audit records; will retry"
                );
            }
        }
    }
}

async fn expire_in(context: &NodeContext, shard: ShardId, before: Time) -> Result<(), Reject> {
    let mut cursor = AuditCursor::default();
    while context.router.is_leader(shard) {
        let expired: Vec<_> = page(context, shard, cursor.clone(), before)
            .await?
            .iter()
            .map(|it| (it.slot, it.at))
            .collect();
        if expired.is_empty() {
            break;
        }

        cursor.read.extend(expired.clone());
        write(context, shard, Vec::new(), expired).await?;
    }
    Ok(())
}
