//! The archiver of a namespace. It runs on the leader of the shard to which the namespace hashes.
//!
//! It keeps no state. A *round* reads the [waiting](super::waiting) runs from all shards, a batch at
//! a time, and releases each once it is durable, or removed.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, Value},
};
use everlog_engine::{
    cluster::{Dataset, Datasets, Namespace},
    visibility::Row,
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_runtime::drivers::{cluster, rpc::Handlers};
use everlog_types::{id::NamespaceId, key::RunKey, time::Time};
use everlog_util::backoff::Backoff;
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    batch, deletion,
    histories::StoredHistories,
    stores::{Archives, HurryArchiver, Location},
    turn::Turn,
    waiting::{Batch, Waiting, error_of, key_of},
};

const TICK: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(TICK, Duration::from_secs(60));
const BATCH_RUNS: usize = 8_192;
/// A new archiver repeats its deletions after this time, because its predecessor may have died
/// between a late write and [asking for that](super::turn).
const REPEAT_AFTER: Duration = Duration::from_mins(10);

pub(super) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    handlers.add(archives, async |archives, HurryArchiver(namespace_id)| {
        archives.hurried.lock().insert(namespace_id);
        Ok(())
    });
}

/// The start of the first round that has not archived all that was waiting.
type BehindSince = Arc<Mutex<Option<Instant>>>;

/// Runs the archivers that belong on this node. Runs forever.
pub(crate) async fn supervise(archives: Arc<Archives>, metrics: Metrics) {
    let delays = metrics.add(
        "everlog_archival_delay_seconds",
        "Time for which a namespace's archiver has been failing or catching up, on the node that runs it",
        LimitedFamily::<Gauge>::default(),
    );
    let archived = metrics.add(
        "everlog_archived_runs",
        "Runs that this node has archived",
        <Counter>::default(),
    );

    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<NamespaceId, BehindSince>::new();
    loop {
        sleep(TICK).await;
        while let Some(ended) = tasks.try_join_next() {
            running.remove(&ended.unwrap_or_else(|error: tokio::task::JoinError| {
                std::panic::resume_unwind(error.into_panic())
            }));
        }

        let cluster = archives.context.cluster.borrow().clone();
        let own: Vec<_> = cluster.namespaces.values().filter(|it| is_own(&archives, it)).collect();
        for namespace in &own {
            running.entry(namespace.id.clone()).or_insert_with(|| {
                let archiver = Archiver {
                    archives: archives.clone(),
                    namespace_id: namespace.id.clone(),
                    archived: archived.clone(),
                    behind_since: BehindSince::default(),
                };
                let behind_since = archiver.behind_since.clone();
                tasks.spawn(archiver.run());
                behind_since
            });
        }

        delays.replace(|delays| {
            for namespace in &own {
                let since = *running[&namespace.id].lock();
                let seconds = since.map_or(0, |since| since.elapsed().as_secs() as i64);
                delays.with(&namespace.name, &[("namespace", Value::Namespace)], |it| {
                    it.set(seconds)
                });
            }
        });
    }
}

/// Whether this node runs the archiver of a namespace. One that has disabled archival still needs
/// it, for deletions and for the runs that were waiting then.
fn is_own(archives: &Archives, namespace: &Namespace) -> bool {
    let has_wanted = namespace.has_wanted_archival || namespace.wants_archival.contains(&true);
    (has_wanted || namespace.has_archive())
        && !namespace.is_suspended()
        && !namespace.is_deleted()
        && archives.context.router.is_leader(archives.archiver_shard(&namespace.id))
}

/// The result of a batch whose stores have worked.
struct Written {
    /// The runs that may expire.
    complete: Vec<RunKey>,
    /// The error of a run that could not be read.
    outcome: Result<()>,
}

struct Archiver {
    archives: Arc<Archives>,
    namespace_id: NamespaceId,
    archived: Counter,
    behind_since: BehindSince,
}

impl Archiver {
    /// Returns the namespace's id once its archiver no longer belongs on this node.
    async fn run(self) -> NamespaceId {
        let mut ended: Option<Instant> = None;
        let mut backoff = BACKOFF;
        let mut retry_after = None;
        let mut unrepeated = Some((Instant::now(), self.archives.context.clock.time()));
        while let Some(namespace) = self.namespace() {
            if let Some((_, since)) = unrepeated.take_if(|it| it.0.elapsed() >= REPEAT_AFTER) {
                self.archives.repeat_deletions(&self.namespace_id, since);
            }

            let delay = self.archives.context.dynamic.api(&namespace.name).archival_delay;
            let is_due = ended.is_none_or(|ended| ended.elapsed() >= retry_after.unwrap_or(delay));
            let is_hurried = self.archives.hurried.lock().remove(&self.namespace_id);
            if is_due || is_hurried {
                self.behind_since.lock().get_or_insert_with(Instant::now);
                self.repeat_deletions(&namespace).await;
                match self.round().await {
                    Ok(()) => {
                        *self.behind_since.lock() = None;
                        backoff.reset();
                        retry_after = None;
                    }
                    Err(error) => {
                        tracing::error!(
                            namespace = namespace.name,
                            "cannot archive closed workflows, so they neither expire nor are deleted; will retry: {error:#}"
                        );
                        retry_after = Some(backoff.next_delay());
                    }
                }
                ended = Some(Instant::now());
            }
            sleep(TICK).await;
        }
        self.namespace_id
    }

    fn namespace(&self) -> Option<Arc<Namespace>> {
        let context = &self.archives.context;
        let namespace = context.cluster.borrow().namespaces.get(&self.namespace_id).cloned();
        namespace.filter(|namespace| is_own(&self.archives, namespace))
    }

    /// No run waits for this, so a failure does not count as a delay.
    async fn repeat_deletions(&self, namespace: &Namespace) {
        let Some(since) = self.archives.repeats.lock().remove(&self.namespace_id) else { return };
        // A copy has deleted nothing.
        if self.archives.context.cluster.borrow().ownership.is_copy() {
            return;
        }
        if let Err(reject) = deletion::repeat(&self.archives, namespace, since).await {
            let error = error_of(reject);
            tracing::warn!(
                namespace = namespace.name,
                "cannot check that deleted workflows have stayed out of the archive; will retry: {error}"
            );
            self.archives.repeat_deletions(&self.namespace_id, since);
        }
    }

    /// Archives or removes what is waiting. A shard, a run or a removal that fails holds up nothing
    /// else, and fails the round at its end.
    async fn round(&self) -> Result<()> {
        let context = &self.archives.context;
        let turn = Turn::begin(&self.archives, &self.namespace_id);
        let mut waiting = Waiting::new(context, &self.namespace_id);
        let mut outcome = Ok(());

        while let Some(Batch { closed, deleted, outcome: read }) = waiting.next(BATCH_RUNS).await {
            outcome = outcome.and(read);
            if closed.is_empty() && deleted.is_empty() {
                continue;
            }

            // With stale metadata, these runs could be taken for those of a disabled archive.
            cluster::refresh(context).await.map_err(error_of)?;
            let Some(namespace) = self.namespace() else { break };

            if !deleted.is_empty() {
                outcome = outcome.and(self.delete(&namespace, &waiting, deleted).await);
            }

            if !closed.is_empty() {
                let Written { complete, outcome: read } =
                    self.write(&namespace, turn.clone(), closed).await?;
                let (count, datasets) = (complete.len(), namespace.archived_datasets());
                let ended = waiting.end_archival(complete, datasets).await;
                if ended.is_ok() && datasets != Datasets::NONE {
                    self.archived.inc_by(count as u64);
                }
                outcome = outcome.and(read).and(ended);
            }
        }
        outcome
    }

    async fn delete(
        &self,
        namespace: &Namespace,
        waiting: &Waiting<'_>,
        rows: Vec<Row>,
    ) -> Result<()> {
        let count = rows.len();
        let gone =
            deletion::delete_stored(&self.archives, namespace, rows).await.map_err(error_of)?;
        waiting.end_deletion(gone.iter().map(key_of).collect()).await?;
        ensure!(gone.len() == count, "a damaged file may have {} deleted runs", count - gone.len());

        // More may follow from a batch, which does not hurry the archiver.
        self.archives.hurried.lock().insert(self.namespace_id.clone());
        Ok(())
    }

    /// Fails if a store does.
    async fn write(&self, namespace: &Namespace, turn: Turn, rows: Vec<Row>) -> Result<Written> {
        let locate = |dataset: Dataset| {
            let location = namespace.wants_archival[dataset as usize].then(|| {
                self.archives.check_consent(&namespace.name)?;
                self.archives.locate_for_archiver(namespace, dataset)
            });
            location.transpose().map_err(error_of)
        };
        let locations = [locate(Dataset::History)?, locate(Dataset::Visibility)?];
        let _permit = match locations.iter().flatten().next() {
            Some(location) => Some(location.open.batches.clone().acquire_owned().await?),
            None => None,
        };

        let context = self.archives.context.clone();
        let write = move |now: Time| -> io::Result<Written> {
            locations.iter().flatten().try_for_each(Location::own_and_probe)?;

            let files = locations.each_ref().map(|it| it.as_ref().map(|it| &it.files));
            let mut histories = StoredHistories::new(&context, &rows);
            let is_complete = batch::write(&rows, &mut histories, files, now)?;
            let complete = rows.iter().zip(is_complete).filter(|(_, is_complete)| *is_complete);
            let complete: Vec<&Row> = complete.map(|(row, _)| row).collect();

            if let [_, Some(visibility)] = &locations {
                let ownership = context.cluster.borrow().ownership.clone();
                deletion::unlist_earlier_closes(visibility, &complete, &ownership)?;
            }

            // The store may have been replaced or taken over meanwhile.
            locations.iter().flatten().try_for_each(Location::own)?;
            let complete = complete.into_iter().map(key_of).collect();
            Ok(Written { complete, outcome: histories.outcome })
        };
        Ok(spawn_blocking(move || turn.change(write)).await??)
    }
}
