//! Backups: all shards at one moment.
//!
//! Shards send each other messages, so a backup must have no effect without its cause. For each shard a node pins its
//! tables. Then every leader is asked for its commit index. If no shard has come further than its pinned rows, these
//! were the state of the whole cluster after the last pin: the state that a power cut of all nodes would have left.
//!
//! On a busy cluster that would never happen, so the leaders hold their proposals back for some milliseconds. Only
//! progress depends on that. A hold that is lost, or ends early, costs another attempt.
//!
//! A full backup has the rows. An incremental one has the entries since an earlier backup.

pub mod file;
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

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use everlog_engine::base::reject::Reject;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{join_all, try_join_all},
    stream::{self, BoxStream},
};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Handle,
    sync::{OwnedMutexGuard, mpsc},
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    admin::membership::NO_QUORUM,
    runtime::{
        barrier,
        context::NodeContext,
        router::Place,
        rpc::{self, NodeMessage, NodeReply, misfit},
    },
};
use everlog_api::status::of_reject;
use everlog_common::encryption::Encryption;
use everlog_raft::data_dir::FORMAT_VERSION;
use file::Header;
use source::{Cursor, Pins, SourceReply, SourceRequest};

/// Proposals are held back for so long at most.
const HOLD_MILLIS: u16 = 1_000;
const ATTEMPTS: usize = 30;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);
/// A leader that needs longer to answer would hold the others for long.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// An operator who takes nothing for so long is given up: the pinned rows take memory and disk.
const READER_TIMEOUT: Duration = Duration::from_secs(120);
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_AHEAD: usize = 4;

/// The part of one node in backups.
#[derive(Default)]
pub struct Backups {
    pins: Pins,
    one_at_a_time: Arc<tokio::sync::Mutex<()>>,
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
    /// By shard: where the reading begins.
    cursors: Vec<Cursor>,
}

/// Rows that nodes keep as they are until this is dropped.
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
            // A node that does not hear this lets go after a while.
            tokio::spawn(async move { ask(&context, node, SourceRequest::Unpin { id }).await });
        }
    }
}

impl Cut {
    /// It is incremental if the logs reach back to `base`. This node makes no other one while the guard lives.
    async fn make(
        context: &NodeContext,
        base: Option<&Header>,
    ) -> anyhow::Result<(Cut, OwnedMutexGuard<()>)> {
        let turn = timeout(READER_TIMEOUT, context.backups.one_at_a_time.clone().lock_owned());
        let turn = turn.await.context("this node is still busy with another backup")?;
        for _ in 0..ATTEMPTS {
            // Nobody is held up while a shard has no leader.
            if let Ok(Ok(_)) = timeout(LEADER_TIMEOUT, committed(context)).await {
                let began = Instant::now();
                let held = async {
                    hold(context, HOLD_MILLIS).await;
                    Cut::find(context, base).await
                };
                let found = timeout(Duration::from_millis(HOLD_MILLIS.into()), held).await;
                hold(context, 0).await;
                if let Ok(Ok(cut)) = found {
                    tracing::info!(held_ms = began.elapsed().as_millis() as u64, "a backup begins");
                    return Ok((cut, turn));
                }
            }
            ensure!(timeout(ATTEMPT_PAUSE, context.peers.cut_off()).await.is_err(), NO_QUORUM);
        }
        Err(anyhow!("a shard has no leader; `everlog cluster status` shows which"))
    }

    async fn find(context: &NodeContext, base: Option<&Header>) -> Result<Cut, Reject> {
        let mut before = committed(context).await?;
        loop {
            // Entries that were proposed before the hold are still being committed.
            let now = committed(context).await?;
            if now == before {
                let cut = Cut::pin(context, base).await?;
                if committed(context)
                    .await?
                    .iter()
                    .zip(&cut.header.ends)
                    .all(|(index, end)| *index <= end.index)
                {
                    return Ok(cut);
                }
            }
            before = now;
        }
    }

    /// Pins each shard on its leader.
    async fn pin(context: &NodeContext, base: Option<&Header>) -> Result<Cut, Reject> {
        let node = |shard| {
            if let Place::There { node, .. } = context.router.place(shard) { node } else { context.me }
        };
        let id = context.clock.seed();
        let pinned =
            Pinned { context: context.clone(), id, nodes: context.router.shards().map(node).collect() };
        let mut header = Header {
            form: FORMAT_VERSION,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: 0,
            cluster_id: context.peers.identity().cluster_id().unwrap_or_default().to_owned(),
            time: context.clock.time(),
            ends: Vec::new(),
            base: None,
        };
        let base = base.filter(|it| it.cluster_id == header.cluster_id && it.time < header.time);
        let since = &base.map(|base| base.ends.clone()).unwrap_or_default();
        let asked = BTreeSet::from_iter(pinned.nodes.clone()).into_iter().map(|node| async move {
            ask(context, node, SourceRequest::Pin { id, since: since.clone() })
                .await
                .map(|reply| (node, reply))
        });
        let replies = BTreeMap::from_iter(try_join_all(asked).await?);
        let mut is_incremental = true;
        for (shard, node) in context.router.shards().zip(&pinned.nodes) {
            let SourceReply::Pinned { shards, feature_level } = &replies[node] else { return Err(misfit()) };
            let (end, continues) = shards.get(&shard).ok_or_else(misfit)?;
            header.ends.push(*end);
            header.feature_level = header.feature_level.max(*feature_level);
            is_incremental &= continues;
        }
        header.base = base.filter(|_| is_incremental).map(Header::name);
        let cursors = match is_incremental {
            true => since.iter().map(|end| Cursor::Entry(end.index + 1)).collect(),
            false => context.router.shards().map(|_| Cursor::Row(Vec::new())).collect(),
        };
        Ok(Cut { header, pinned, cursors })
    }

    /// Blocks for as long as it takes to read everything. The shards take turns, so that no pin is idle.
    fn write(self, to: impl Write, encryption: &Encryption) -> io::Result<()> {
        let Pinned { context, id, nodes } = &self.pinned;
        let to = sealed::writer(to, encryption).map_err(|error| io::Error::other(format!("{error:#}")))?;
        let mut writer = file::Writer::new(to, &self.header)?;
        let mut left: VecDeque<(u16, Cursor)> = context.router.shards().zip(self.cursors).collect();
        while let Some((shard, from)) = left.pop_front() {
            let node = nodes[usize::from(shard)];
            let failed = |reject| {
                io::Error::other(format!("shard {shard} on node {node}: {}", of_reject(reject).message()))
            };
            let page =
                Handle::current().block_on(ask(context, node, SourceRequest::Read { id: *id, shard, from }));
            let SourceReply::Page { records, next } = page.map_err(failed)? else {
                return Err(failed(misfit()));
            };
            records.iter().try_for_each(|(key, value)| writer.record(key, value))?;
            left.extend(next.map(|next| (shard, next)));
        }
        writer.finish()
    }
}

async fn ask(context: &NodeContext, node: u64, request: SourceRequest) -> Result<SourceReply, Reject> {
    match rpc::send_to_within(context, node, NodeMessage::Backup(request), PAGE_TIMEOUT).await? {
        NodeReply::Backup(reply) => Ok(reply),
        _ => Err(misfit()),
    }
}

async fn committed(context: &NodeContext) -> Result<Vec<u64>, Reject> {
    try_join_all(context.router.shards().map(|shard| barrier::committed(context, shard))).await
}

async fn hold(context: &NodeContext, millis: u16) {
    let tell = |shard| rpc::send(context, shard, NodeMessage::Hold { shard, millis });
    join_all(context.router.shards().map(tell)).await;
}

/// The bytes of a backup file, for an operator. `base` is a header as JSON; anything else asks for a full backup.
pub async fn stream(
    context: &NodeContext,
    base: &str,
    encryption: Encryption,
) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
    crate::services::audit::note(context, "Backup", String::new()).await;
    let made = Cut::make(context, serde_json::from_str(base).ok().as_ref()).await;
    let (cut, turn) = made.map_err(|error| Status::unavailable(error.to_string()))?;
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let writing = spawn_blocking(move || {
        let _turn = turn;
        cut.write(BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender)), &encryption)
    });
    // The stream ends well only if the writing did.
    let end = async { writing.await?.map(|()| Bytes::new()) };
    let end = stream::once(end).map_err(|error| Status::internal(error.to_string()));
    Ok(ReceiverStream::new(chunks).map(Ok).chain(end).boxed())
}

struct Chunks(mpsc::Sender<Bytes>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.send_timeout(Bytes::copy_from_slice(bytes), READER_TIMEOUT);
        Handle::current().block_on(sent).map_err(|_| io::Error::other("nobody reads the backup"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
