//! Backups: the rows of all shards at one moment.
//!
//! Shards send each other messages, so a backup must have no effect without its cause. A node pins its tables, and
//! then asks every leader for its commit index. If no shard has come further than the pinned rows, these were the state
//! of the whole cluster at the moment of the pin: the state that a power cut of all nodes would have left.
//!
//! On a busy cluster that would never happen, so the leaders hold their proposals back for some milliseconds. Only
//! progress depends on that. A hold that is lost, or ends early, costs another attempt.

pub mod file;
pub mod folder;
pub mod restore;

use std::{
    io::{self, BufWriter, Write},
    time::Duration,
};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use everlog_engine::base::{reject::Reject, time::Time};
use everlog_raft_store::{KeyRange, View};
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    base::config,
    consensus::folder::FORM,
    host::Node,
    shells::{
        barrier::{catch_up, committed, has_all, shards},
        cluster::CLUSTER_SHARD,
        members::NO_MAJORITY,
        messages::{self, NodeMessage},
        router::Router,
    },
};
use file::Header;

/// Proposals are held back for so long at most.
const HOLD_MILLIS: u16 = 1_000;
const ATTEMPTS: usize = 30;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);
/// A node that needs longer to catch up would hold the others for long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);
/// An operator who takes nothing for so long is given up: the pinned rows take memory and disk.
const READER_PATIENCE: Duration = Duration::from_secs(120);
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_AHEAD: usize = 4;
/// How often the folder of backups is looked at, at least.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A backup that failed is tried again after so long, at the latest.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// The state of the whole cluster at one moment.
struct Cut {
    header: Header,
    view: View,
}

impl Cut {
    async fn make(router: &Router) -> anyhow::Result<Cut> {
        for _ in 0..ATTEMPTS {
            // Nobody is held up for a node that is behind, or while a shard has no leader.
            if let Ok(Ok(_)) = timeout(CATCH_UP_TIMEOUT, catch_up(router)).await {
                let began = Instant::now();
                let held = async {
                    hold(router, HOLD_MILLIS).await;
                    pin(router).await
                };
                let pinned = timeout(Duration::from_millis(HOLD_MILLIS.into()), held).await;
                hold(router, 0).await;
                if let Ok(Ok(view)) = pinned {
                    tracing::info!(held_ms = began.elapsed().as_millis() as u64, "a backup begins");
                    return Ok(Cut { header: header(router), view });
                }
            }
            ensure!(timeout(ATTEMPT_PAUSE, router.peers().cut_off()).await.is_err(), NO_MAJORITY);
        }
        Err(anyhow!("a shard has no leader, or this node is behind; `everlog cluster status` shows which"))
    }

    /// Blocks for as long as it takes to read all rows.
    fn write(self, to: impl Write) -> io::Result<()> {
        let mut writer = file::Writer::new(to, &self.header)?;
        let all = KeyRange { from: Vec::new(), to: vec![u8::MAX; 3] };
        self.view.read(&all, |key, value| writer.row(&key, &value.to_bytes()))?;
        writer.finish()
    }
}

fn header(router: &Router) -> Header {
    Header {
        form: FORM,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: router.peers().identity().cluster_id().unwrap_or_default().to_owned(),
        shards: router.groups().iter().count() as u64,
        time: router.clock().time(),
    }
}

async fn pin(router: &Router) -> Result<View, Reject> {
    let mut before = catch_up(router).await?;
    loop {
        // Entries that were proposed before the hold are still being committed.
        let now = catch_up(router).await?;
        if now == before {
            let view = router.tables().pin();
            if has_all(&committed(router).await?, |group| view.applied(group)) {
                return Ok(view);
            }
        }
        before = now;
    }
}

async fn hold(router: &Router, millis: u16) {
    join_all(shards(router).map(|shard| messages::send(router, shard, NodeMessage::Hold { shard, millis })))
        .await;
}

/// The bytes of a backup file, for an operator.
pub async fn stream(router: &Router) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
    let cut = Cut::make(router).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let writing = spawn_blocking(move || cut.write(BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender))));
    // The stream ends well only if the writing did.
    let end = async { writing.await?.map(|()| Bytes::new()) };
    let end = stream::once(end).map_err(|error| Status::internal(error.to_string()));
    Ok(ReceiverStream::new(chunks).map(Ok).chain(end).boxed())
}

struct Chunks(mpsc::Sender<Bytes>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.send_timeout(Bytes::copy_from_slice(bytes), READER_PATIENCE);
        futures::executor::block_on(sent).map_err(|_| io::Error::other("nobody reads the backup"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes the configured backups, whenever this node leads shard 0. The folder says when the next one is due.
pub async fn keep_making(router: Router, node: Node) {
    let config = &node.config.backup;
    if config.folder.as_os_str().is_empty() {
        return;
    }
    let (last, interval, failures) = (<Gauge>::default(), <Gauge>::default(), <Counter>::default());
    interval.set(config.every_seconds as i64);
    node.metrics.register(|registry| {
        registry.register("backup_last_success_timestamp_seconds", "Time of the newest backup", last.clone());
        registry.register("backup_interval_seconds", "Configured time between two backups", interval);
        registry.register("everlog_backups_failed", "Scheduled backups that failed", failures.clone());
    });
    let every = Duration::from_secs(config.every_seconds);
    loop {
        sleep(LOOK_EVERY.min(every)).await;
        match make_if_due(&router, config).await {
            Ok(newest) => {
                last.set(newest.proto().seconds);
            }
            Err(error) => {
                failures.inc();
                tracing::error!(folder = %config.folder.display(), "no backup was made: {error:#}");
                sleep(RETRY_AFTER.min(every)).await;
            }
        }
    }
}

/// Returns the time of the newest backup.
async fn make_if_due(router: &Router, config: &config::Backup) -> anyhow::Result<Time> {
    let (Header { cluster_id, time: now, .. }, path) = (header(router), config.folder.clone());
    let mut ours = spawn_blocking(move || folder::of_cluster(&path, &cluster_id)).await??;
    // A backup from the future, made under a wrong clock, must neither put off nor push out the others.
    ours.retain(|(_, header)| header.time <= now + Duration::from_secs(1));
    let newest = ours.last().map(|(_, header)| header.time).unwrap_or_default();
    if now.since(newest).as_secs() < config.every_seconds || !router.leads(CLUSTER_SHARD) {
        return Ok(newest);
    }
    let (cut, config) = (Cut::make(router).await?, config.clone());
    spawn_blocking(move || {
        let (path, summary) = folder::save(&config.folder, |file| Ok(cut.write(file)?))?;
        tracing::info!(file = %path.display(), rows = summary.rows, "a backup was made");
        for (old, _) in ours.iter().rev().skip(config.keep - 1) {
            std::fs::remove_file(old)?;
        }
        Ok(summary.header.time)
    })
    .await?
}
