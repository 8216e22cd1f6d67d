//! A node as the source of some shards of a backup: it pins its tables, and serves rows or log entries page by page.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use everlog_engine::base::reject::Reject;
use everlog_raft_store::{KeyRange, View};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::Instant};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    READER_TIMEOUT,
    file::{End, EntryKey},
};
use crate::runtime::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// A page ends with the record that exceeds this size.
const PAGE_BYTES: usize = 1 << 20;

/// Suspends a shard's proposals, replacing any earlier hold. Zero releases it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HoldProposals {
    pub shard: u16,
    pub millis: u16,
}

/// Pins a snapshot of the node's tables under `id`. `since` has the ends of an earlier backup, or is empty.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PinTables {
    pub id: u64,
    pub since: Vec<End>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PinnedShards {
    /// For each shard of the node: its last applied entry, and whether the log has all entries after `since`.
    pub shards: BTreeMap<u16, (End, bool)>,
    pub feature_level: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReadBackupPage {
    pub id: u64,
    pub shard: u16,
    pub from: Cursor,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Page {
    pub records: Vec<(Bytes, Bytes)>,
    /// `None` on the last page of the shard.
    pub next: Option<Cursor>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Cursor {
    /// A key, in a full backup.
    Row(Vec<u8>),
    /// A log index, in an incremental backup.
    Entry(u64),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UnpinTables {
    pub id: u64,
}

rpcs! {
    HoldProposals => ();
    PinTables => PinnedShards;
    ReadBackupPage => Page;
    UnpinTables => ();
}

/// Pinned snapshots by id, each with the time of its last use.
#[derive(Clone, Default)]
struct Pins(Arc<Mutex<BTreeMap<u64, (Arc<View>, Instant)>>>);

impl Pins {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (Arc<View>, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    let state = (context.clone(), Pins::default());
    handlers.add(context, async |context, HoldProposals { shard, millis }| {
        if let Some(shard) = context.shard(shard) {
            shard.hold(Duration::from_millis(millis.into()));
        }
        Ok(())
    });
    handlers
        .add(&state, async |(context, pins), PinTables { id, since }| pin(&context, pins, id, &since).await);
    handlers.add(&state, async |(context, pins), ReadBackupPage { id, shard, from }| {
        read(&context, &pins, id, shard, from)
            .await
            .map_err(|error| Reject::Unavailable(format!("{error:#}")))
    });
    handlers.add(&state.1, async |pins, UnpinTables { id }| {
        pins.lock().remove(&id);
        Ok(())
    });
}

async fn pin(context: &NodeContext, pins: Pins, id: u64, since: &[End]) -> Result<PinnedShards, Reject> {
    let (view, mut shards) = (Arc::new(context.tables.pin()), BTreeMap::new());
    for (shard, index) in
        context.router.shards().filter_map(|shard| Some((shard, view.applied(shard.into())?)))
    {
        let mut continues = false;
        if let Some(since) = since.get(usize::from(shard)) {
            // A single node that was restored from an old copy of its directory has other entries at the same indexes.
            // Without a hash, only a shard that has not moved is known to be the same.
            let is_same = since.index == index && since.hash.is_none()
                || hash(context, shard, since.index)
                    .await
                    .map_or(since.index == index, |is| since.hash == Some(is));
            continues =
                is_same && (context.group(shard)?.status().purged_index..=index).contains(&since.index);
        }
        shards.insert(shard, (End { index, hash: hash(context, shard, index).await }, continues));
    }
    pins.lock().insert(id, (view, Instant::now()));
    tokio::spawn(unpin_when_idle(pins, id));
    Ok(PinnedShards { shards, feature_level: context.cluster.borrow().feature_level })
}

async fn hash(context: &NodeContext, shard: u16, index: u64) -> Option<u64> {
    let (term, bytes) = context.groups.store().entry(shard.into(), index).await.ok()?;
    Some(xxh3_64_with_seed(&bytes.unwrap_or_default(), term))
}

async fn unpin_when_idle(pins: Pins, id: u64) {
    while pins.lock().get(&id).is_some_and(|(_, used)| used.elapsed() < READER_TIMEOUT) {
        tokio::time::sleep(READER_TIMEOUT / 10).await;
    }
    pins.lock().remove(&id);
}

async fn read(context: &NodeContext, pins: &Pins, id: u64, shard: u16, from: Cursor) -> anyhow::Result<Page> {
    let view = pins.lock().get_mut(&id).map(|(view, used)| {
        *used = Instant::now();
        view.clone()
    });
    let view =
        view.ok_or_else(|| anyhow::anyhow!("the node has restarted, or the backup is read too slowly"))?;
    match from {
        Cursor::Entry(first) => {
            entries(context, shard, first, view.applied(shard.into()).unwrap_or_default()).await
        }
        Cursor::Row(first) => {
            let ranges = context.slots().ranges(shard);
            spawn_blocking(move || rows(&view, ranges, &first)).await?
        }
    }
}

async fn entries(context: &NodeContext, shard: u16, first: u64, last: u64) -> anyhow::Result<Page> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for index in first..=last {
        if bytes >= PAGE_BYTES {
            return Ok(Page { records, next: Some(Cursor::Entry(index)) });
        }
        let entry = context.groups.store().entry(shard.into(), index).await;
        if let (term, Some(entry)) =
            anyhow::Context::context(entry, "the log was truncated during the backup; try again")?
        {
            bytes += entry.len();
            records.push((bincode::serialize(&EntryKey { shard, index, term })?.into(), entry));
        }
    }
    Ok(Page { records, next: None })
}

fn rows(view: &View, ranges: Vec<KeyRange>, first: &[u8]) -> anyhow::Result<Page> {
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, None);
    for KeyRange { from, to } in ranges.into_iter().filter(|range| *first < *range.to) {
        // `Err(None)` stops the scan when the page is full.
        let read = view.read(&KeyRange { from: from.max(first.to_vec()), to }, |key, value| {
            if bytes >= PAGE_BYTES {
                next = Some(Cursor::Row(key));
                return Err(None::<everlog_raft_store::Error>);
            }
            let value = value.to_bytes();
            bytes += key.len() + value.len();
            records.push((key.into(), value));
            Ok(())
        });
        match read {
            Ok(()) => {}
            Err(None) => break,
            Err(Some(error)) => return Err(error.into()),
        }
    }
    Ok(Page { records, next })
}
