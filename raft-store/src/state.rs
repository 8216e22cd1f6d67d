//! One group's state machine: committed entries into rows, rows into snapshots and back.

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
    running_hash::RunningHash,
    snapshot::{Installation, SnapshotData, SnapshotMetrics, Source},
    table::{Batch, Mark, Tables, checkpoint::Flusher},
    types::{Machine, Types},
};

/// A long run of applies yields so often: heartbeats run on the same threads.
const YIELD_EVERY: Duration = Duration::from_millis(2);

pub struct StateMachine {
    pub(crate) group: u64,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) log: LogStore,
    pub(crate) tables: Tables,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) metrics: Arc<SnapshotMetrics>,
    pub(crate) mark: Mark,
    pub(crate) running_hash: RunningHash,
    /// The index of the last snapshot.
    pub(crate) snapshot: Arc<AtomicU64>,
}

impl StateMachine {
    pub(crate) fn meta(&self) -> SnapshotMetaOf<Types> {
        meta(&self.mark)
    }
}

pub(crate) fn meta(mark: &Mark) -> SnapshotMetaOf<Types> {
    SnapshotMetaOf::<Types> { last_log_id: mark.applied, last_membership: (*mark.membership).clone() }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>), io::Error> {
        Ok((self.mark.applied, (*self.mark.membership).clone()))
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
            self.tables.room().await?;
            let log_id = entry.log_id;
            let mut batch = Batch::new(self.tables.clone());
            let reply = match entry.payload {
                EntryPayload::Blank => Bytes::new(),
                EntryPayload::Normal(_) if self.mark.is_hollow => Bytes::new(),
                EntryPayload::Normal(payload) => {
                    let term = log_id.leader_id.term;
                    // A panic would end the library's task in silence: the group would look alive.
                    let apply = || self.machine.apply(self.group, log_id.index, term, &payload, &mut batch);
                    catch_unwind(AssertUnwindSafe(apply))
                        .map_err(|_| io::Error::other(format!("entry {} does not apply", log_id.index)))?
                }
                EntryPayload::Membership(membership) => {
                    self.mark.membership = Arc::new(StoredMembership::new(Some(log_id), membership));
                    Bytes::new()
                }
            };
            self.running_hash.take(log_id.index, || batch.hash());
            self.mark.applied = Some(log_id);
            self.tables.commit(self.group, batch, self.mark.clone());
            self.machine.applied(self.group, log_id.index);
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        if let Some(applied) = self.mark.index() {
            self.log.release(applied);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (tables, snapshot) = (self.tables.clone(), self.snapshot.clone());
        SnapshotBuilder { group: self.group, tables, mark: self.mark.clone(), snapshot }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let mark = Mark {
            applied: meta.last_log_id,
            membership: Arc::new(meta.last_membership.clone()),
            installed: meta.last_log_id.map(|log_id| log_id.index),
            is_hollow: snapshot.is_hollow(),
        };
        let (tables, flusher, metrics) = (self.tables.clone(), self.flusher.clone(), self.metrics.clone());
        let (group, ranges, installed) = (self.group, self.machine.ranges(self.group), mark.clone());
        let work = move || {
            let (tables, flusher, metrics) = (&tables, &*flusher, &*metrics);
            Installation { tables, flusher, metrics, group, ranges, mark }.run(&snapshot)
        };
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??;
        self.snapshot.store(installed.index().unwrap_or_default(), Ordering::Relaxed);
        self.mark = installed;
        self.running_hash.interrupt();
        self.machine.restored(self.group);
        Ok(())
    }

    /// The rows as they are now. They are read only if they are streamed; nothing of this group is
    /// applied before this returns, so they are those of one index.
    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<Types, SnapshotData>>, io::Error> {
        if self.mark.applied.is_none() {
            return Ok(None);
        }
        if self.mark.is_hollow {
            return Ok(Some(SnapshotOf::<Types, _> { meta: self.meta(), snapshot: SnapshotData::hollow() }));
        }
        let snapshot = SnapshotData::pinned(Source {
            group: self.group,
            view: self.tables.pin(),
            ranges: self.machine.ranges(self.group),
            metrics: self.metrics.clone(),
        });
        Ok(Some(SnapshotOf::<Types, _> { meta: self.meta(), snapshot }))
    }
}

/// "Builds" a snapshot by making the tables durable, at least up to the index at which it was asked for. If the last
/// checkpoint has most of what came since the last snapshot, it is good enough.
pub struct SnapshotBuilder {
    group: u64,
    tables: Tables,
    mark: Mark,
    snapshot: Arc<AtomicU64>,
}

impl SnapshotBuilder {
    fn last_checkpoint(&self) -> Option<Mark> {
        let durable = self.tables.durable_mark(self.group)?;
        let mark = if durable.index() < self.mark.index() { durable } else { self.mark.clone() };
        let before = self.snapshot.load(Ordering::Relaxed);
        let is_most = 2 * mark.index()?.checked_sub(before)? > self.mark.index()? - before;
        is_most.then_some(mark)
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, SnapshotData>, io::Error> {
        let mark = match self.last_checkpoint() {
            Some(mark) => mark,
            None => {
                let tables = self.tables.clone();
                tokio::task::spawn_blocking(move || tables.checkpoint())
                    .await
                    .map_err(io::Error::other)??;
                self.mark.clone()
            }
        };
        self.snapshot.store(mark.index().unwrap_or_default(), Ordering::Relaxed);
        Ok(SnapshotOf::<Types, _> { meta: meta(&mark), snapshot: SnapshotData::unreadable() })
    }
}
