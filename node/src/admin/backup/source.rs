//! A node as the source of some shards of a backup: it pins its tables, and serves rows or log entries page by page.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use everlog_engine::base::reject::Reject;
use everlog_raft_store::{KeyRange, View, ViewRows, threads::spawn_blocking};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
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
    pub from: Cursor,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Page {
    pub records: Vec<(Bytes, Bytes)>,
    /// `None` on the last page of the stream.
    pub next: Option<Cursor>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Cursor {
    /// The rows of some shards after the first `read`, in a full backup. Pages must be read in order, each once.
    ///
    /// All shards of a node form one stream, because each generation of the value log has rows of all of them.
    Rows { shards: Vec<u16>, read: u64 },
    /// The log of a shard from an index on, in an incremental backup.
    Entries { shard: u16, index: u64 },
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

struct Pinned {
    view: View,
    /// Memory for sorting rows by address; see [`View::rows`].
    window_bytes: usize,
    /// Between two pages of rows: the number that were read, and the rest.
    reader: Mutex<Option<(u64, ViewRows)>>,
}

/// Pinned snapshots by id, each with the time of its last use.
#[derive(Clone, Default)]
struct Pins(Arc<Mutex<BTreeMap<u64, (Arc<Pinned>, Instant)>>>);

impl Pins {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (Arc<Pinned>, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext, window_bytes: usize) {
    let state = (context.clone(), Pins::default());
    handlers.add(context, async |context, HoldProposals { shard, millis }| {
        if let Some(shard) = context.shard(shard) {
            shard.hold(Duration::from_millis(millis.into()));
        }
        Ok(())
    });
    handlers.add(&state, move |(context, pins), PinTables { id, since }| async move {
        pin(&context, pins, id, &since, window_bytes).await
    });
    handlers.add(&state, async |(context, pins), ReadBackupPage { id, from }| {
        read(&context, &pins, id, from).await.map_err(|error| Reject::Unavailable(format!("{error:#}")))
    });
    handlers.add(&state.1, async |pins, UnpinTables { id }| {
        pins.lock().remove(&id);
        Ok(())
    });
}

async fn pin(
    context: &NodeContext,
    pins: Pins,
    id: u64,
    since: &[End],
    window_bytes: usize,
) -> Result<PinnedShards, Reject> {
    let (view, mut shards) = (context.tables.pin(), BTreeMap::new());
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
    pins.lock()
        .insert(id, (Arc::new(Pinned { view, window_bytes, reader: Mutex::default() }), Instant::now()));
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

async fn read(context: &NodeContext, pins: &Pins, id: u64, from: Cursor) -> anyhow::Result<Page> {
    let pinned = pins.lock().get_mut(&id).map(|(pinned, used)| {
        *used = Instant::now();
        pinned.clone()
    });
    let pinned = pinned.context("the node has restarted, or the backup is read too slowly")?;
    match from {
        Cursor::Entries { shard, index } => {
            entries(context, shard, index, pinned.view.applied(shard.into()).unwrap_or_default()).await
        }
        Cursor::Rows { shards, read } => {
            let ranges = shards.iter().flat_map(|shard| context.slots().ranges(*shard)).collect();
            spawn_blocking(move || pinned.rows(shards, ranges, read)).await?
        }
    }
}

async fn entries(context: &NodeContext, shard: u16, first: u64, last: u64) -> anyhow::Result<Page> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for index in first..=last {
        if bytes >= PAGE_BYTES {
            return Ok(Page { records, next: Some(Cursor::Entries { shard, index }) });
        }
        let entry = context.groups.store().entry(shard.into(), index).await;
        if let (term, Some(entry)) = entry.context("the log was truncated during the backup; try again")? {
            bytes += entry.len();
            records.push((bincode::serialize(&EntryKey { shard, index, term })?.into(), entry));
        }
    }
    Ok(Page { records, next: None })
}

impl Pinned {
    /// The page that follows the first `read` rows. Rows come in no particular order.
    fn rows(&self, shards: Vec<u16>, ranges: Vec<KeyRange>, read: u64) -> anyhow::Result<Page> {
        let reader = || self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        let continued = reader().take().filter(|(before, _)| *before == read).map(|(_, rows)| rows);
        let rows = continued.or_else(|| (read == 0).then(|| self.view.rows(ranges, self.window_bytes)));
        let mut rows = rows.context("a page of the backup was requested out of order; try again")?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES {
            let Some((key, value)) = rows.next().transpose()? else {
                return Ok(Page { records, next: None });
            };
            bytes += key.len() + value.len();
            records.push((key.into(), value));
        }
        let read = read + records.len() as u64;
        *reader() = Some((read, rows));
        Ok(Page { records, next: Some(Cursor::Rows { shards, read }) })
    }
}
