//! The audit log: its reading, its retention, and the records of calls that reached no shard.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::base::{
    audit::{Act, AuditRecord, Envelope, row_key},
    reject::Reject,
    time::Time,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::runtime::{
    barrier,
    cluster::CLUSTER_SHARD,
    context::NodeContext,
    rpc::{self, NodeMessage, NodeReply, misfit},
};

const NOTE_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_RETRY_EVERY: Duration = Duration::from_millis(50);
/// A page with fewer has all that there were.
pub const PAGE_RECORDS: usize = 1_000;
/// Strangers must not fill the disks. A node records so many rejections at once, and so many a second in the long run.
const REJECTIONS_BURST: usize = 5_000;
const REJECTIONS_PER_SECOND: usize = 10;
const EXPIRE_EVERY: Duration = Duration::from_secs(600);

/// How far a reader has come.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AuditCursor {
    pub since: Time,
    /// By slot: the time of the last record that it has.
    pub read: BTreeMap<u16, Time>,
}

/// Acts that have no entry of their own, on their way to shard 0.
#[derive(Default)]
pub struct Unrecorded {
    waiting: Mutex<Waiting>,
    /// Taken from those that wait, and not known to be written. Whoever writes holds the lock.
    page: tokio::sync::Mutex<Vec<Act>>,
}

#[derive(Default)]
struct Waiting {
    acts: VecDeque<Act>,
    /// Of the burst.
    used: usize,
    dropped: u64,
}

impl Unrecorded {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, act: Act) {
        let mut waiting = self.lock();
        // A flood of strangers leaves room for those who are known.
        let room = if act.principal.kind.is_empty() { REJECTIONS_BURST } else { 2 * REJECTIONS_BURST };
        if waiting.used < room {
            waiting.used += 1;
            waiting.acts.push_back(act.shortened());
        } else {
            waiting.dropped += 1;
        }
    }

    fn of_one_second(&self) -> Vec<Act> {
        let mut waiting = self.lock();
        waiting.used = waiting.used.saturating_sub(REJECTIONS_PER_SECOND);
        let (dropped, count) = (std::mem::take(&mut waiting.dropped), waiting.acts.len().min(PAGE_RECORDS));
        let rest = (dropped > 0)
            .then(|| Act { outcome: format!("{dropped} more calls have no record"), ..Act::default() });
        waiting.acts.drain(..count).chain(rest).collect()
    }

    /// Tries to write one page, and says whether it did. None if nothing waits.
    async fn write_page<F: Future<Output = bool>>(&self, write: impl FnOnce(Vec<Act>) -> F) -> Option<bool> {
        let mut page = self.page.lock().await;
        if page.is_empty() {
            *page = self.of_one_second();
        }
        if page.is_empty() {
            return None;
        }
        let is_written = write(page.clone()).await;
        if is_written {
            page.clear();
        }
        Some(is_written)
    }

    async fn flush<F: Future<Output = bool>>(&self, write: impl Fn(Vec<Act>) -> F + Copy) {
        while let Some(is_written) = self.write_page(write).await {
            if !is_written {
                sleep(FLUSH_RETRY_EVERY).await;
            }
        }
    }
}

/// Records that the present call has asked for something that is no decision of a shard.
pub async fn note(context: &NodeContext, operation: &str, entity: String) {
    let Some(attempt) = everlog_common::audit::attempt() else { return };
    let act = Act { operation: operation.to_owned(), entity, ..attempt.act }.decided(false, None);
    // An operator must be able to act also while shard 0 cannot write.
    let written = Box::pin(rpc::send(context, CLUSTER_SHARD, NodeMessage::Record(vec![act.clone()])));
    if !matches!(timeout(NOTE_TIMEOUT, written).await, Ok(Ok(_))) {
        context.unrecorded.add(act);
    }
}

/// Writes them for ever. Those that a change of the leader leaves in doubt may be written twice.
pub async fn keep_recording(context: NodeContext) {
    loop {
        sleep(Duration::from_secs(1)).await;
        context.unrecorded.write_page(|acts| record(context.clone(), acts)).await;
    }
}

/// Writes all that wait, before a stop. The caller bounds the time.
pub async fn flush(context: NodeContext) {
    context.unrecorded.flush(|acts| record(context.clone(), acts)).await;
}

async fn record(context: NodeContext, acts: Vec<Act>) -> bool {
    rpc::send(&context, CLUSTER_SHARD, NodeMessage::Record(acts)).await.is_ok()
}

/// Writes an envelope without an entry, as the leader of a shard.
pub async fn write(
    context: &NodeContext,
    shard: u16,
    acts: Vec<Act>,
    expired: Vec<(u16, Time)>,
) -> Result<(), Reject> {
    context.propose(shard, Envelope { at: context.clock.time(), acts, expired }.around(&[])).await
}

/// The next records in the order of time: of a shard that this node leads, or of all.
pub async fn read(
    context: &NodeContext,
    shard: Option<u16>,
    cursor: AuditCursor,
) -> Result<Vec<AuditRecord>, Reject> {
    if let Some(shard) = shard {
        barrier::committed_here(context, shard).await?;
        return page(context, shard, cursor, Time::NEVER).await;
    }
    let read_shard =
        |shard| rpc::send(context, shard, NodeMessage::Audit { shard: Some(shard), cursor: cursor.clone() });
    let mut all = Vec::new();
    for reply in futures::future::try_join_all(context.router.shards().map(read_shard)).await? {
        let NodeReply::Audit(records) = reply else { return Err(misfit()) };
        all.extend(records);
    }
    Ok(earliest(all))
}

async fn page(
    context: &NodeContext,
    shard: u16,
    cursor: AuditCursor,
    before: Time,
) -> Result<Vec<AuditRecord>, Reject> {
    let context = context.clone();
    let read = tokio::task::spawn_blocking(move || {
        // Any block may have been the first of a shard, before a restore.
        let rows = context.register.blocks(shard).flat_map(|slot| {
            let from = cursor.read.get(&slot).map_or(cursor.since, |last| Time(last.0.saturating_add(1)));
            context.tables.scan(row_key(slot, from.min(before)), row_key(slot, before)).take(PAGE_RECORDS)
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

/// Removes old records of the shards that this node leads, for ever. None if `retention` is zero.
pub async fn expire(context: NodeContext, retention: Duration) {
    while !retention.is_zero() {
        sleep(EXPIRE_EVERY).await;
        for shard in context.router.shards() {
            if let Err(reject) = expire_in(&context, shard, context.clock.time() - retention).await {
                tracing::warn!(shard, ?reject, "old records of the audit log stay for now");
            }
        }
    }
}

async fn expire_in(context: &NodeContext, shard: u16, before: Time) -> Result<(), Reject> {
    let mut cursor = AuditCursor::default();
    while context.router.leads(shard) && context.clock.is_certain() {
        let expired: Vec<_> =
            page(context, shard, cursor.clone(), before).await?.iter().map(|it| (it.slot, it.at)).collect();
        if expired.is_empty() {
            break;
        }
        cursor.read.extend(expired.clone());
        write(context, shard, Vec::new(), expired).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flush_writes_all_that_waits_and_a_page_that_had_failed() {
        let unrecorded = Unrecorded::default();
        (0..=2 * PAGE_RECORDS).for_each(|_| unrecorded.add(Act::default()));
        assert_eq!(unrecorded.write_page(|_| ready(false)).await, Some(false));
        let (has_leader, written) = (Cell::new(false), Cell::new(0));
        let write = |acts: Vec<Act>| {
            let is_written = has_leader.replace(true);
            written.set(written.get() + if is_written { acts.len() } else { 0 });
            ready(is_written)
        };
        unrecorded.flush(write).await;
        assert_eq!(written.get(), 2 * PAGE_RECORDS + 1);
    }
}
