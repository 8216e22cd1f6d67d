//! A node as the source of some shards of a backup: it pins its tables, and serves their rows page
//! by page.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use everlog_raft_store::{
    BackupEnd, Export, View,
    threads::{block_on, spawn_blocking},
};
use everlog_runtime::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};
use everlog_state::base::{backup_mark::BackupMark, codec, reject::Reject};
use everlog_types::{id::ShardId, time::Time};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

use super::{CHUNKS_AHEAD, READER_TIMEOUT};

/// A page ends with the chunk that exceeds this size, or after this time: an increment may scan for
/// long between two.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_WAIT: Duration = Duration::from_secs(1);

/// Suspends a shard's proposals, replacing any earlier hold. Zero releases it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HoldProposals {
    pub shard: ShardId,
    pub millis: u16,
}

/// Pins a snapshot of the node's tables under `id`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PinTables {
    pub id: u64,
    /// The mark of an earlier backup.
    pub base: Option<BackupMark>,
    #[serde(rename = "+time", default, skip_serializing_if = "codec::is_default")]
    pub time: Time,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PinnedShards {
    /// The shards of which the node has a replica.
    pub shards: BTreeMap<ShardId, PinnedShard>,
    pub feature_level: u32,
    /// See [`Deletions`].
    #[serde(rename = "+follows_deletion", default, skip_serializing_if = "codec::is_default")]
    pub follows_deletion: Time,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PinnedShard {
    pub end: BackupEnd,
    /// Whether the shard has the mark of the earlier backup.
    pub continues_base: bool,
    pub stored_bytes: u64,
}

/// Commits the mark of a backup whose cut has been found. Idempotent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MarkBackup {
    pub shard: ShardId,
    pub mark: BackupMark,
}

/// Requests the next page of a node's stream. Pages must be read in order, each once.
///
/// All shards of a node form one stream, because each generation of the value log has rows of all
/// of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ReadBackupPage {
    pub id: u64,
    /// The shards, each with its end in the base of an incremental backup.
    pub shards: BTreeMap<ShardId, Option<BackupEnd>>,
    pub page: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Page {
    pub chunks: Vec<Bytes>,
    pub is_last: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UnpinTables {
    pub id: u64,
}

rpcs! {
    HoldProposals => ();
    PinTables => PinnedShards;
    MarkBackup => ();
    ReadBackupPage => Page;
    UnpinTables => ();
}

struct Pinned {
    view: View,
    /// Present between two pages.
    stream: Mutex<Option<Stream>>,
}

/// The thread that exports the rows, and its output. The thread ends when this is dropped.
struct Stream {
    exporting: JoinHandle<io::Result<()>>,
    chunks: mpsc::Receiver<Bytes>,
    next_page: u64,
}

/// Pinned snapshots by id, each with the time of its last use.
#[derive(Clone, Default)]
struct Pins(Arc<Mutex<BTreeMap<u64, (Arc<Pinned>, Instant)>>>);

/// The store's count of deletions on request, and the time of the first backup that has seen it.
/// The count is not stored, so the first backup after a start is taken to follow a deletion.
#[derive(Clone, Default)]
struct Deletions(Arc<Mutex<Option<(u64, Time)>>>);

impl Deletions {
    fn first_backup_after_last(&self, count: u64, backup: Time) -> Time {
        let mut seen = self.0.lock();
        seen.take_if(|(known, _)| *known != count);
        seen.get_or_insert((count, backup)).1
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
    let pinning = (state.clone(), Deletions::default());
    handlers.add(&pinning, async |((context, pins), deletions), PinTables { id, base, time }| {
        // Read first, so that a deletion which the snapshot lacks counts for the next backup.
        let follows_deletion = deletions.first_backup_after_last(context.tables.marks(), time);
        let shards = pin(&context, pins, id, base);
        let feature_level = context.cluster.borrow().feature_level;
        Ok(PinnedShards { shards, feature_level, follows_deletion })
    });
    handlers.add(context, async |context, MarkBackup { shard, mark }| {
        context.propose(shard, mark.encode()).await
    });
    handlers.add(&state, async |(context, pins), request: ReadBackupPage| {
        read(&context, &pins, request)
            .await
            .map_err(|error| Reject::Unavailable(format!("{error:#}")))
    });
    handlers.add(&state.1, async |pins, UnpinTables { id }| {
        pins.0.lock().remove(&id);
        Ok(())
    });
}

fn pin(
    context: &NodeContext,
    pins: Pins,
    id: u64,
    base: Option<BackupMark>,
) -> BTreeMap<ShardId, PinnedShard> {
    let view = context.tables.pin();
    let mut shards = BTreeMap::new();
    for shard in context.router.shards() {
        let Some(end) = BackupEnd::of(&view, shard.group()) else { continue };
        if context.groups.store().is_damaged(shard.group()) {
            continue;
        }

        let slot = context.slots().of(shard).first().copied().unwrap_or_default();
        let pinned = PinnedShard {
            end,
            continues_base: base.is_some_and(|mark| context.tables.get(&mark.key(slot)).is_some()),
            stored_bytes: context.tables.estimated_bytes(&context.slots().ranges(shard)),
        };
        shards.insert(shard, pinned);
    }

    pins.0.lock().insert(id, (Arc::new(Pinned { view, stream: Mutex::default() }), Instant::now()));
    tokio::spawn(unpin_when_idle(pins, id));
    shards
}

async fn unpin_when_idle(pins: Pins, id: u64) {
    while pins.0.lock().get(&id).is_some_and(|(_, used)| used.elapsed() < READER_TIMEOUT) {
        tokio::time::sleep(READER_TIMEOUT / 10).await;
    }
    pins.0.lock().remove(&id);
}

async fn read(context: &NodeContext, pins: &Pins, request: ReadBackupPage) -> anyhow::Result<Page> {
    let pinned = pins.0.lock().get_mut(&request.id).map(|(pinned, used)| {
        *used = Instant::now();
        pinned.clone()
    });
    let pinned = pinned.context("the node has restarted, or the backup is read too slowly")?;

    let idle_stream = || pinned.stream.lock();
    let mut stream = idle_stream()
        .take()
        .unwrap_or_else(|| Stream::start(context, &pinned.view, &request.shards));
    ensure!(
        stream.next_page == request.page,
        "a page of the backup was requested out of order; try again"
    );

    let page = stream.next_page().await?;
    if !page.is_last {
        *idle_stream() = Some(stream);
    }
    Ok(page)
}

impl Stream {
    fn start(
        context: &NodeContext,
        view: &View,
        shards: &BTreeMap<ShardId, Option<BackupEnd>>,
    ) -> Stream {
        let export = |(&shard, &base): (&ShardId, &Option<BackupEnd>)| Export {
            group: shard.group(),
            ranges: context.slots().ranges(shard),
            base,
        };
        let exports: Vec<Export> = shards.iter().map(export).collect();

        let view = view.clone();
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let exporting = spawn_blocking(move || {
            view.back_up(&exports, |chunk| block_on(sender.send(chunk)).map_err(io::Error::other))
        });
        Stream { exporting, chunks, next_page: 0 }
    }

    async fn next_page(&mut self) -> anyhow::Result<Page> {
        self.next_page += 1;
        let deadline = Instant::now() + PAGE_WAIT;
        let mut page = Page::default();
        while page.chunks.iter().map(Bytes::len).sum::<usize>() < PAGE_BYTES
            && let Ok(received) = timeout_at(deadline, self.chunks.recv()).await
        {
            let Some(chunk) = received else {
                (&mut self.exporting).await??;
                return Ok(Page { is_last: true, ..page });
            };
            page.chunks.push(chunk);
        }
        Ok(page)
    }
}
