//! Backups: a consistent snapshot of all shards, in one file.
//!
//! The coordinator finds a consistent [`cut`], and then reads it from each shard's [`source`] node
//! into a [`mod@file`]. A full backup contains all rows; an incremental one contains those that
//! were written since an earlier backup.

mod cut;
mod expiry;
pub mod file;
pub mod restore;
pub mod schedule;
mod sealed;
pub mod source;
pub mod target;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, BufWriter, Write},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use everlog_api::status::of_reject;
use everlog_common::{config::Config, encryption::Encryption};
use everlog_raft::data_dir::FORMAT_VERSION;
use everlog_raft_store::threads::{block_on, spawn_blocking};
use everlog_runtime::{
    admin::membership::NO_QUORUM,
    drivers::{barrier, context::NodeContext, retry::Retry, rpc::Handlers},
    services::audit,
};
use everlog_state::base::{backup_mark::MARKS_MAX, reject::Reject};
use everlog_types::{
    id::{NodeId, ShardId},
    time::Time,
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, try_join_all},
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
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
    file::{Base, Header},
    source::{HoldProposals, MarkBackup, Page, PinTables, ReadBackupPage, UnpinTables},
};

const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Abort if the client reads nothing for this long, because pinned tables hold memory and disk
/// space.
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
    /// The reason for which this node has not found the target of the schedule.
    missing_target: Mutex<Option<String>>,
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
        source::register(handlers, &context);
        Backups {
            context,
            config,
            in_progress: Arc::default(),
            status: Mutex::default(),
            newest: Gauge::default(),
            missing_target: Mutex::default(),
        }
    }

    /// Takes a backup and streams its file. `base` is a [`Base`] as JSON; anything else requests a
    /// full backup.
    pub async fn stream(
        &self,
        base: &str,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        audit::record(&self.context, "Backup", String::new()).await;
        let found = Cut::find(self, serde_json::from_str(base).ok().as_ref()).await;
        let (cut, guard) = found.map_err(|error| Status::unavailable(error.to_string()))?;

        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let config = self.config.clone();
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

    /// The health check of the schedule's target.
    pub fn check_target(&self) -> Result<(), String> {
        self.missing_target.lock().clone().map_or(Ok(()), Err)
    }

    pub fn status(&self) -> parking_lot::MutexGuard<'_, BackupStatus> {
        self.status.lock()
    }
}

/// The state of the whole cluster at one moment.
struct Cut {
    header: Header,
    pinned: Pinned,
    /// The first page of each stream, with the node that serves it.
    streams: Vec<(NodeId, ReadBackupPage)>,
}

/// Table snapshots that stay pinned on their nodes until this is dropped.
struct Pinned {
    context: NodeContext,
    id: u64,
    /// By shard.
    nodes: Vec<NodeId>,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        for node in BTreeSet::from_iter(self.nodes.drain(..)) {
            let context = self.context.clone();
            let id = self.id;
            // If this is lost, the node unpins after `READER_TIMEOUT`.
            tokio::spawn(async move { context.rpc.call(node, UnpinTables { id }).await });
        }
    }
}

impl Cut {
    /// Finds a cut, which is incremental if the shards continue `base`. The guard blocks other
    /// backups on this node.
    async fn find(
        backups: &Backups,
        base: Option<&Base>,
    ) -> anyhow::Result<(Cut, OwnedMutexGuard<()>)> {
        let context = &backups.context;
        let guard = timeout(READER_TIMEOUT, backups.in_progress.clone().lock_owned());
        let guard = guard.await.context("this node is still busy with another backup")?;

        let started = Instant::now();
        let mut finder = CutFinder::default();
        let mut input = Input::Done;
        let mut pinned = None;

        loop {
            input = match finder.step(started.elapsed(), input) {
                Action::ReadCommitIndexes { timeout: limit } => {
                    let reads =
                        context.router.shards().map(|shard| barrier::commit_index(context, shard));
                    let indexes = timeout(limit, try_join_all(reads)).await;
                    indexes.ok().and_then(Result::ok).map_or(Input::Failed, Input::Indexes)
                }
                Action::Hold { timeout: limit } => timeout(limit, hold(context, cut::HOLD))
                    .await
                    .map_or(Input::Failed, |()| Input::Done),
                Action::Pin { timeout: limit } => {
                    pinned =
                        timeout(limit, Cut::pin(context, base)).await.ok().and_then(Result::ok);
                    let ends = |cut: &Cut| {
                        Input::Indexes(cut.header.ends.iter().map(|end| end.index).collect())
                    };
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
                    let cut = pinned.context("no shard is pinned")?;
                    if let Some(why) = &cut.header.full_because {
                        tracing::info!("the backup is full, because {why}");
                    }
                    cut.mark().await?;
                    return Ok((cut, guard));
                }
                Action::GiveUp => {
                    bail!("a shard has no leader; `everlog cluster status` shows which")
                }
            };
        }
    }

    /// Pins each shard on its leader.
    async fn pin(context: &NodeContext, base: Option<&Base>) -> Result<Cut, Reject> {
        let node = |shard| context.router.leader(shard).unwrap_or(context.me());
        let id = everlog_common::random::seed();
        let pinned = Pinned {
            context: context.clone(),
            id,
            nodes: context.router.shards().map(node).collect(),
        };
        let mut header = Header {
            format_version: FORMAT_VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: 0,
            cluster_id: context.peers.identity().cluster_id().unwrap_or_default().to_owned(),
            time: context.clock.time(),
            ends: Vec::new(),
            base: None,
            full_because: None,
            id,
            stored_bytes: 0,
            is_scheduled: false,
            follows_deletion: Time::default(),
        };

        let mark = if let Some(Base::Backup(base)) = base { Some(base.mark()) } else { None };
        let time = header.time;
        let pins = BTreeSet::from_iter(pinned.nodes.clone()).into_iter().map(|node| async move {
            let request = PinTables { id, base: mark, time };
            let reply = context.rpc.call_within(node, request, PAGE_TIMEOUT).await;
            reply.map(|reply| (node, reply))
        });
        let replies = BTreeMap::from_iter(try_join_all(pins).await?);

        let mut unmarked = None;
        for (shard, node) in context.router.shards().zip(&pinned.nodes) {
            let missing =
                || Reject::Unavailable(format!("node {node} has no replica of shard {shard}"));
            let found = replies[node].shards.get(&shard).ok_or_else(missing)?;
            header.ends.push(found.end);
            header.stored_bytes += found.stored_bytes;
            header.feature_level = header.feature_level.max(replies[node].feature_level);
            header.follows_deletion = header.follows_deletion.max(replies[node].follows_deletion);
            if !found.continues_base {
                unmarked.get_or_insert(shard);
            }
        }

        let mut base_ends = vec![None; header.ends.len()];
        match base.map(|base| check_base(base, &header, unmarked)) {
            Some(Ok(base)) => {
                header.base = Some(base.name());
                header.follows_deletion = header.follows_deletion.max(base.follows_deletion);
                base_ends = base.ends.iter().copied().map(Some).collect();
            }
            Some(Err(why)) => header.full_because = Some(why.to_string()),
            None => {}
        }

        let mut streams = BTreeMap::new();
        for ((shard, node), end) in context.router.shards().zip(&pinned.nodes).zip(base_ends) {
            let first_page = ReadBackupPage { id, shards: BTreeMap::new(), page: 0 };
            streams.entry(*node).or_insert(first_page).shards.insert(shard, end);
        }
        Ok(Cut { header, pinned, streams: streams.into_iter().collect() })
    }

    /// Commits the backup's mark in every shard, so that a later backup can build on this one.
    async fn mark(&self) -> anyhow::Result<()> {
        let context = &self.pinned.context;
        let mark = self.header.mark();
        let commit = |shard| {
            Retry::LEADER_CHANGE
                .run(move || context.rpc.call_leader(shard, MarkBackup { shard, mark }))
        };
        let marked = try_join_all(context.router.shards().map(commit)).await;
        marked
            .map(drop)
            .map_err(|reject| anyhow!("cannot record the backup: {}", of_reject(reject).message()))
    }

    /// Reads the cut and writes its file; blocks. The streams are read round-robin, so that no pin
    /// expires from idleness, and the next page is read while one is written.
    fn write(self, to: impl Write, encryption: &Encryption) -> io::Result<()> {
        let to = sealed::writer(to, encryption)
            .map_err(|error| io::Error::other(format!("{error:#}")))?;
        let mut writer = file::Writer::new(to, &self.header)?;

        let read = |(node, request): (NodeId, ReadBackupPage)| {
            let context = self.pinned.context.clone();
            let next = ReadBackupPage { page: request.page + 1, ..request.clone() };
            let page =
                tokio::spawn(
                    async move { context.rpc.call_within(node, request, PAGE_TIMEOUT).await },
                );
            (node, next, page)
        };

        let mut in_flight: VecDeque<_> = self.streams.into_iter().map(read).collect();
        while let Some((node, next, page)) = in_flight.pop_front() {
            let failed =
                |reject| io::Error::other(format!("node {node}: {}", of_reject(reject).message()));
            let Page { chunks, is_last } = block_on(page)?.map_err(failed)?;
            if !is_last {
                in_flight.push_back(read((node, next)));
            }
            for chunk in &chunks {
                writer.chunk(node.get(), chunk)?;
            }
        }
        writer.finish()
    }
}

/// Returns the base if the backup `next` can build on it. `unmarked` is a shard that lacks its
/// mark.
fn check_base<'a>(
    base: &'a Base,
    next: &Header,
    unmarked: Option<ShardId>,
) -> anyhow::Result<&'a Header> {
    let base = match base {
        Base::Backup(base) => base,
        Base::Missing(why) => bail!("{why}"),
    };

    let name = base.name();
    ensure!(
        base.cluster_id == next.cluster_id && base.ends.len() == next.ends.len(),
        "{name} is of another cluster"
    );
    ensure!(base.format_version == next.format_version, "{name} has another format version");
    ensure!(
        base.ends.iter().zip(&next.ends).all(|(base, next)| base.migrated_at == next.migrated_at),
        "{name} was taken while the replicas still differed after an upgrade"
    );
    ensure!(base.time < next.time, "{name} has a time in the future");
    if let Some(shard) = unmarked {
        bail!(
            "shard {shard} has no record of {name}: its data was rolled back, or {MARKS_MAX} backups were taken since"
        );
    }
    Ok(base)
}

async fn hold(context: &NodeContext, length: Duration) {
    let hold = |shard| {
        context.rpc.call_leader(shard, HoldProposals { shard, millis: length.as_millis() as u16 })
    };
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
