//! The implementation of openraft's `RaftStateMachine`: applies a group's committed entries to the
//! tables, and builds and installs its snapshots.

mod suspension;

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
};

use crate::{
    group::LogStore,
    lsm::{Batch, Tables, Watermark, checkpoint::Flusher},
    machine::Machine,
    running_hash::RunningHash,
    snapshot::{Installation, SnapshotData, SnapshotMetrics, Source},
    types::Types,
};

/// A long series of applies yields at this interval, because heartbeats run on the same threads.
const YIELD_EVERY: Duration = Duration::from_millis(2);

/// The Raft state machine of one group.
pub struct StateMachine {
    pub(crate) group: u64,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) log: LogStore,
    pub(crate) tables: Tables,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) metrics: Arc<SnapshotMetrics>,
    pub(crate) watermark: Watermark,
    /// Set while the group is suspended: the position that Raft has reached. The rows stay at
    /// `watermark`.
    pub(crate) skipped: Option<SnapshotMetaOf<Types>>,
    pub(crate) running_hash: RunningHash,
    /// The index of the last snapshot.
    pub(crate) snapshot: Arc<AtomicU64>,
}

impl StateMachine {
    /// Replaces the rows with those of a snapshot. Later entries are applied, even if the group was
    /// suspended.
    async fn install(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let watermark = Watermark {
            applied: meta.last_log_id,
            membership: Arc::new(meta.last_membership.clone()),
            installed: meta.last_log_id.map(|log_id| log_id.index),
            is_metadata_only: snapshot.is_metadata_only(),
            ..Watermark::default()
        };

        let tables = self.tables.clone();
        let flusher = self.flusher.clone();
        let metrics = self.metrics.clone();
        let group = self.group;
        let ranges = self.machine.ranges(group);
        let work = move || {
            Installation {
                tables: &tables,
                flusher: &flusher,
                metrics: &metrics,
                group,
                ranges,
                watermark,
            }
            .run(&snapshot)
        };
        let installed = crate::threads::spawn_blocking(work).await.map_err(io::Error::other)??;

        self.snapshot.store(installed.index().unwrap_or_default(), Ordering::Relaxed);
        self.watermark = installed;
        self.skipped = None;
        self.running_hash.restart(self.watermark.migrated_at);
        self.machine.restored(self.group);
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>), io::Error> {
        let position = self.skipped.clone().unwrap_or_else(|| self.watermark.meta());
        Ok((position.last_log_id, position.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut yielded = Instant::now();
        while let Some(next) = entries.next().await {
            if yielded.elapsed() >= YIELD_EVERY {
                tokio::task::yield_now().await;
                yielded = Instant::now();
            }

            let (entry, responder) = next?;
            self.tables.wait_for_capacity().await?;
            let entry = self.log.resolve(entry).await?;
            let log_id = entry.log_id;

            if let Some(skipped) = &mut self.skipped {
                skipped.last_log_id = Some(log_id);
                if let EntryPayload::Membership(membership) = entry.payload {
                    skipped.last_membership = StoredMembership::new(Some(log_id), membership);
                }
                if let Some(responder) = responder {
                    responder.send(Bytes::new());
                }
                continue;
            }

            let mut batch = Batch::new(self.tables.clone());
            let reply = match entry.payload {
                EntryPayload::Blank => Bytes::new(),
                EntryPayload::Normal(_) if self.watermark.is_metadata_only => Bytes::new(),
                EntryPayload::Normal(payload) => {
                    let term = log_id.leader_id.term;
                    // A panic would silently end openraft's task, and the group would still appear
                    // healthy.
                    let apply =
                        || self.machine.apply(self.group, log_id.index, term, &payload, &mut batch);
                    catch_unwind(AssertUnwindSafe(apply)).map_err(|_| {
                        io::Error::other(format!("cannot apply entry {}", log_id.index))
                    })?
                }
                EntryPayload::Membership(membership) => {
                    self.watermark.membership =
                        Arc::new(StoredMembership::new(Some(log_id), membership));
                    Bytes::new()
                }
            };

            self.running_hash
                .take(log_id.index, || batch.hash().wrapping_add(self.watermark.sequence));
            self.watermark.advance(log_id);
            self.tables.commit(self.group, batch, &mut self.watermark);
            self.machine.applied(self.group, log_id.index);
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }

        if let Some(applied) =
            self.skipped.as_ref().map_or(self.watermark.applied, |it| it.last_log_id)
        {
            self.log.release(applied.index);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            group: self.group,
            tables: self.tables.clone(),
            watermark: self.watermark.clone(),
            snapshot: self.snapshot.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        self.install(meta, snapshot).await?;
        self.tables.resume(self.group);
        Ok(())
    }

    /// Pins the current rows; they are read only if the snapshot is streamed. No entry of this
    /// group is applied during the call, so the rows reflect exactly one index.
    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<Types, SnapshotData>>, io::Error> {
        if self.watermark.applied.is_none() {
            return Ok(None);
        }
        if self.watermark.is_metadata_only {
            return Ok(Some(SnapshotOf::<Types, _> {
                meta: self.watermark.meta(),
                snapshot: SnapshotData::metadata_only(),
            }));
        }

        if self.skipped.is_some() {
            let snapshot = SnapshotData::unreadable();
            return Ok(Some(SnapshotOf::<Types, _> { meta: self.watermark.meta(), snapshot }));
        }

        let snapshot = SnapshotData::pinned(Source {
            group: self.group,
            view: self.tables.pin(),
            ranges: self.machine.ranges(self.group),
            metrics: self.metrics.clone(),
        });
        Ok(Some(SnapshotOf::<Types, _> { meta: self.watermark.meta(), snapshot }))
    }
}

/// Builds a snapshot by making the tables durable up to the index at which it was requested. Reuses
/// the last checkpoint if that covers more than half of the entries since the previous snapshot.
pub struct SnapshotBuilder {
    group: u64,
    tables: Tables,
    watermark: Watermark,
    snapshot: Arc<AtomicU64>,
}

impl SnapshotBuilder {
    fn last_checkpoint(&self) -> Option<Watermark> {
        let durable = self.tables.durable_watermark(self.group)?;
        let watermark =
            if durable.index() < self.watermark.index() { durable } else { self.watermark.clone() };

        let previous = self.snapshot.load(Ordering::Relaxed);
        let covered = watermark.index()?.checked_sub(previous)?;
        let applied = self.watermark.index()? - previous;
        (covered == applied || 2 * covered > applied).then_some(watermark)
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, SnapshotData>, io::Error> {
        let watermark = match self.last_checkpoint() {
            Some(watermark) => watermark,
            None => {
                let tables = self.tables.clone();
                crate::threads::spawn_blocking(move || tables.checkpoint())
                    .await
                    .map_err(io::Error::other)??;
                self.watermark.clone()
            }
        };
        self.snapshot.store(watermark.index().unwrap_or_default(), Ordering::Relaxed);
        Ok(SnapshotOf::<Types, _> { meta: watermark.meta(), snapshot: SnapshotData::unreadable() })
    }
}
