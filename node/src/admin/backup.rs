//! Backups: a consistent snapshot of all shards, in one file.
//!
//! The coordinator finds a consistent [`cut`], and then reads it from each shard's [`source`] node into a [`mod@file`].
//! A full backup contains the rows; an incremental one contains the log entries since an earlier backup.

mod blocks;
#[cfg(feature = "object-store")]
mod bucket;
mod cut;
pub mod file;
#[cfg(not(feature = "object-store"))]
mod no_bucket;
pub mod restore;
pub mod schedule;
mod sealed;
pub mod source;
pub mod target;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, BufWriter, Write},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use everlog_engine::base::reject::Reject;
use everlog_raft_store::threads::{block_on, spawn_blocking};
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, try_join_all},
    stream::{self, BoxStream},
};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{OwnedMutexGuard, mpsc},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::{
    cut::{Action, CutFinder, Input},
    file::{End, Header},
    source::{Cursor, HoldProposals, Page, PinTables, ReadBackupPage, UnpinTables},
};
use super::membership::NO_QUORUM;
use crate::{
    runtime::{barrier, context::NodeContext, rpc::Handlers},
    services::audit,
};
use everlog_api::status::of_reject;
use everlog_common::config::Config;
use everlog_common::encryption::Encryption;
use everlog_common::memory::MemoryBudget;
use everlog_raft::data_dir::FORMAT_VERSION;

const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Abort if the client reads nothing for this long, because pinned tables hold memory and disk space.
const READER_TIMEOUT: Duration = Duration::from_secs(120);
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_AHEAD: usize = 4;

/// The coordinator of the backups that this node takes, one at a time.
pub struct Backups {
    context: NodeContext,
    config: Arc<Config>,
    in_progress: Arc<tokio::sync::Mutex<()>>,
    status: Mutex<BackupStatus>,
    newest: Gauge,
}

/// The scheduled backups, as one node sees them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupStatus {
    /// Empty if there are none.
    pub target: String,
    pub every_seconds: u64,
    /// The time of the newest one, in seconds since the Unix epoch.
    pub newest: Option<i64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

impl Backups {
    /// Creates the coordinator, and registers this node as a source for the backups of any node.
    pub fn new(context: NodeContext, config: Arc<Config>, handlers: &mut Handlers) -> Backups {
        source::register(handlers, &context, MemoryBudget::new(config.memory_limit).backup_bytes());
        Backups {
            context,
            config,
            in_progress: Arc::default(),
            status: Mutex::default(),
            newest: Gauge::default(),
        }
    }

    /// Takes a backup and streams its file. `base` is a header as JSON; anything else requests a full backup.
    pub async fn stream(&self, base: &str) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        audit::record(&self.context, "Backup", String::new()).await;
        let found = Cut::find(self, serde_json::from_str(base).ok().as_ref()).await;
        let (cut, guard) = found.map_err(|error| Status::unavailable(error.to_string()))?;
        let ((sender, chunks), config) = (mpsc::channel(CHUNKS_AHEAD), self.config.clone());
        let writing = spawn_blocking(move || {
            let _guard = guard;
            cut.write(BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender)), &config.encryption)
        });
        // The stream must end with an error if the writer failed, or the file would look complete.
        let end = async { writing.await?.map(|()| Bytes::new()) };
        let end = stream::once(end).map_err(|error| Status::internal(error.to_string()));
        Ok(ReceiverStream::new(chunks).map(Ok).chain(end).boxed())
    }

    fn set_newest(&self, header: Option<&Header>) {
        let seconds = header.map(|header| header.time.proto().seconds);
        self.status().newest = seconds;
        self.newest.set(seconds.unwrap_or_default());
    }

    pub fn status(&self) -> std::sync::MutexGuard<'_, BackupStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state of the whole cluster at one moment.
struct Cut {
    header: Header,
    pinned: Pinned,
    /// The first page of each stream of records, with the node that serves it.
    cursors: VecDeque<(u64, Cursor)>,
}

/// Table snapshots that stay pinned on their nodes until this is dropped.
struct Pinned {
    context: NodeContext,
    id: u64,
    /// By shard.
    nodes: Vec<u64>,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        for node in BTreeSet::from_iter(self.nodes.drain(..)) {
            let (context, id) = (self.context.clone(), self.id);
            // If this is lost, the node unpins after `READER_TIMEOUT`.
            tokio::spawn(async move { context.rpc.call(node, UnpinTables { id }).await });
        }
    }
}

impl Cut {
    /// Finds a cut, which is incremental if the logs reach back to `base`. The guard blocks other backups on this node.
    async fn find(backups: &Backups, base: Option<&Header>) -> anyhow::Result<(Cut, OwnedMutexGuard<()>)> {
        let context = &backups.context;
        let guard = timeout(READER_TIMEOUT, backups.in_progress.clone().lock_owned());
        let guard = guard.await.context("this node is still busy with another backup")?;
        let (started, mut finder, mut input, mut pinned) =
            (Instant::now(), CutFinder::default(), Input::Done, None);
        loop {
            input = match finder.step(started.elapsed(), input) {
                Action::ReadCommitIndexes { timeout: limit } => {
                    let reads = context.router.shards().map(|shard| barrier::commit_index(context, shard));
                    let indexes = timeout(limit, try_join_all(reads)).await;
                    indexes.ok().and_then(Result::ok).map_or(Input::Failed, Input::Indexes)
                }
                Action::Hold { timeout: limit } => {
                    timeout(limit, hold(context, cut::HOLD)).await.map_or(Input::Failed, |()| Input::Done)
                }
                Action::Pin { timeout: limit } => {
                    pinned = timeout(limit, Cut::pin(context, base)).await.ok().and_then(Result::ok);
                    let ends =
                        |cut: &Cut| Input::Indexes(cut.header.ends.iter().map(|end| end.index).collect());
                    pinned.as_ref().map_or(Input::Failed, ends)
                }
                Action::Release => {
                    hold(context, Duration::ZERO).await;
                    Input::Done
                }
                Action::Pause(pause) => {
                    pinned = None;
                    ensure!(timeout(pause, context.peers.cut_off()).await.is_err(), NO_QUORUM);
                    Input::Done
                }
                Action::Succeed { held } => {
                    tracing::info!(held_ms = held.as_millis() as u64, "backup started");
                    return Ok((pinned.context("no shard is pinned")?, guard));
                }
                Action::GiveUp => bail!("a shard has no leader; `everlog cluster status` shows which"),
            };
        }
    }

    /// Pins each shard on its leader.
    async fn pin(context: &NodeContext, base: Option<&Header>) -> Result<Cut, Reject> {
        let node = |shard| context.router.leader(shard).unwrap_or(context.me());
        let id = everlog_common::random::seed();
        let pinned =
            Pinned { context: context.clone(), id, nodes: context.router.shards().map(node).collect() };
        let mut header = Header {
            format_version: FORMAT_VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: 0,
            cluster_id: context.peers.identity().cluster_id().unwrap_or_default().to_owned(),
            time: context.clock.time(),
            ends: Vec::new(),
            base: None,
        };
        let base = base.filter(|it| it.cluster_id == header.cluster_id && it.time < header.time);
        let since = &base.map(|base| base.ends.clone()).unwrap_or_default();
        let pins = BTreeSet::from_iter(pinned.nodes.clone()).into_iter().map(|node| async move {
            let reply =
                context.rpc.call_within(node, PinTables { id, since: since.clone() }, PAGE_TIMEOUT).await;
            reply.map(|reply| (node, reply))
        });
        let replies = BTreeMap::from_iter(try_join_all(pins).await?);
        let mut is_incremental = true;
        for (shard, node) in context.router.shards().zip(&pinned.nodes) {
            let missing = || Reject::Unavailable(format!("node {node} has no replica of shard {shard}"));
            let (end, continues) = replies[node].shards.get(&shard).ok_or_else(missing)?;
            header.ends.push(*end);
            header.feature_level = header.feature_level.max(replies[node].feature_level);
            is_incremental &= continues;
        }
        header.base = base.filter(|_| is_incremental).map(Header::name);
        let sources = || context.router.shards().zip(pinned.nodes.iter().copied());
        let cursors = if is_incremental {
            let after =
                |((shard, node), end): (_, &End)| (node, Cursor::Entries { shard, index: end.index + 1 });
            sources().zip(since).map(after).collect()
        } else {
            let shards = |of| sources().filter(|(_, node)| *node == of).map(|(shard, _)| shard).collect();
            replies.keys().map(|&node| (node, Cursor::Rows { shards: shards(node), read: 0 })).collect()
        };
        Ok(Cut { header, pinned, cursors })
    }

    /// Reads the cut and writes its file; blocks. The streams are read round-robin, so that no pin expires from
    /// idleness, and the next page is read while one is compressed.
    fn write(mut self, to: impl Write, encryption: &Encryption) -> io::Result<()> {
        let to = sealed::writer(to, encryption).map_err(|error| io::Error::other(format!("{error:#}")))?;
        let mut writer = file::Writer::new(to, &self.header)?;
        let read = |(node, from)| {
            let (context, request) =
                (self.pinned.context.clone(), ReadBackupPage { id: self.pinned.id, from });
            (node, tokio::spawn(async move { context.rpc.call_within(node, request, PAGE_TIMEOUT).await }))
        };
        let mut in_flight = self.cursors.pop_front().map(read);
        while let Some((node, page)) = in_flight {
            let failed = |reject| io::Error::other(format!("node {node}: {}", of_reject(reject).message()));
            let Page { records, next } = block_on(page)?.map_err(failed)?;
            self.cursors.extend(next.map(|next| (node, next)));
            in_flight = self.cursors.pop_front().map(read);
            records.iter().try_for_each(|(key, value)| writer.record(key, value))?;
        }
        writer.finish()
    }
}

async fn hold(context: &NodeContext, length: Duration) {
    let hold =
        |shard| context.rpc.call_leader(shard, HoldProposals { shard, millis: length.as_millis() as u16 });
    join_all(context.router.shards().map(hold)).await;
}

/// Adapts the blocking writer of a backup to a stream.
struct Chunks(mpsc::Sender<Bytes>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.send_timeout(Bytes::copy_from_slice(bytes), READER_TIMEOUT);
        block_on(sent).map_err(|_| io::Error::other("the client stopped reading the backup"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
