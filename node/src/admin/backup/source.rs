//! A node as the source of some shards of a backup: it pins its rows, and hands out rows or entries page by page.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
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
use crate::runtime::{context::NodeContext, state_machine};

/// A page ends with the record that crosses this.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub enum SourceRequest {
    /// `since` are the ends of an earlier backup, or empty.
    Pin {
        id: u64,
        since: Vec<End>,
    },
    Read {
        id: u64,
        shard: u16,
        from: Cursor,
    },
    Unpin {
        id: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum SourceReply {
    /// For each shard of this node: its end, and whether the log has all entries since the earlier backup.
    Pinned {
        shards: BTreeMap<u16, (End, bool)>,
        feature_level: u32,
    },
    Page {
        records: Vec<(Bytes, Bytes)>,
        next: Option<Cursor>,
    },
    Unpinned,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Cursor {
    Row(Vec<u8>),
    Entry(u64),
}

/// By their ids, each with the time of its last use.
#[derive(Default)]
pub(super) struct Pins(Mutex<BTreeMap<u64, (Arc<View>, Instant)>>);

fn pins(context: &NodeContext) -> MutexGuard<'_, BTreeMap<u64, (Arc<View>, Instant)>> {
    context.backups.pins.0.lock().unwrap_or_else(PoisonError::into_inner)
}

pub async fn answer(context: &NodeContext, request: SourceRequest) -> Result<SourceReply, Reject> {
    match request {
        SourceRequest::Pin { id, since } => pin(context, id, &since).await,
        SourceRequest::Read { id, shard, from } => {
            read(context, id, shard, from).await.map_err(|error| Reject::Unavailable(format!("{error:#}")))
        }
        SourceRequest::Unpin { id } => {
            pins(context).remove(&id);
            Ok(SourceReply::Unpinned)
        }
    }
}

async fn pin(context: &NodeContext, id: u64, since: &[End]) -> Result<SourceReply, Reject> {
    let (view, mut shards) = (Arc::new(context.tables.pin()), BTreeMap::new());
    for (shard, index) in
        context.router.shards().filter_map(|shard| Some((shard, view.applied(shard.into())?)))
    {
        let mut continues = false;
        if let Some(since) = since.get(usize::from(shard)) {
            // A single node that was put back to an old copy has other entries at the same indexes.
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
    pins(context).insert(id, (view, Instant::now()));
    tokio::spawn(unpin_when_idle(context.clone(), id));
    Ok(SourceReply::Pinned { shards, feature_level: context.cluster.borrow().feature_level })
}

async fn hash(context: &NodeContext, shard: u16, index: u64) -> Option<u64> {
    let (term, bytes) = context.groups.store().entry(shard.into(), index).await.ok()?;
    Some(xxh3_64_with_seed(&bytes.unwrap_or_default(), term))
}

async fn unpin_when_idle(context: NodeContext, id: u64) {
    while pins(&context).get(&id).is_some_and(|(_, used)| used.elapsed() < READER_TIMEOUT) {
        tokio::time::sleep(READER_TIMEOUT / 10).await;
    }
    pins(&context).remove(&id);
}

async fn read(context: &NodeContext, id: u64, shard: u16, from: Cursor) -> anyhow::Result<SourceReply> {
    let view = pins(context).get_mut(&id).map(|(view, used)| {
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
            let ranges = state_machine::ranges(&context.register, shard);
            spawn_blocking(move || rows(&view, ranges, &first)).await?
        }
    }
}

async fn entries(context: &NodeContext, shard: u16, first: u64, last: u64) -> anyhow::Result<SourceReply> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for index in first..=last {
        if bytes >= PAGE_BYTES {
            return Ok(SourceReply::Page { records, next: Some(Cursor::Entry(index)) });
        }
        let entry = context.groups.store().entry(shard.into(), index).await;
        if let (term, Some(entry)) =
            anyhow::Context::context(entry, "an entry has left the log meanwhile; try again")?
        {
            bytes += entry.len();
            records.push((bincode::serialize(&EntryKey { shard, index, term })?.into(), entry));
        }
    }
    Ok(SourceReply::Page { records, next: None })
}

fn rows(view: &View, ranges: Vec<KeyRange>, first: &[u8]) -> anyhow::Result<SourceReply> {
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, None);
    for KeyRange { from, to } in ranges.into_iter().filter(|range| *first < *range.to) {
        // No error at all ends the reading of a page that is full.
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
    Ok(SourceReply::Page { records, next })
}
