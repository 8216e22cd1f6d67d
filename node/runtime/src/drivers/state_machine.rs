//! The replicated state machine: applies committed entries to the tables.
//!
//! Applying is deterministic, so all replicas write the same rows. The leader attaches the decoded
//! entry to its proposal and skips decoding. If an entity's part of an entry cannot be applied,
//! every replica [quarantines](everlog_engine::entity::quarantine) that entity and continues with
//! the rest.
//!
//! The submodules cache the applied state that the request path needs.

mod deliveries;
mod deployments;
mod quarantine_index;
mod written;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use everlog_common::metrics::Metrics;
use everlog_engine::{
    cluster::Cluster,
    derived::rebuild::{self, RebuildStep},
    entity::{
        Entity, event_log,
        quarantine::{self, LogPosition, Outcome, QuarantineCommand},
    },
};
use everlog_raft_store::{Batch, KeyRange, Machine, Payload, Tables, Value};
use everlog_state::{
    base::{
        audit::{ENVELOPE_KIND, Envelope},
        backup_mark::{self, BackupMark},
        codec::CodecError,
        overflow,
        rows::{self, Rows, StoredState},
    },
    cluster,
    entity::entry::{ENTRY_KIND, Entry},
    workflow::{
        draft::{self, DraftCommand},
        import_marks::{self, ImportMark},
    },
};
use everlog_types::{
    id::{BlockId, NodeId, ShardId},
    time::Time,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    decoded::{Decoded, state_row},
    scan::CountingReader,
    slots::ShardSlots,
    time_skipping::TestClock,
};
use written::Written;

pub use self::{
    deliveries::{Deliveries, Started},
    deployments::Deployments,
    quarantine_index::QuarantineIndex,
};

/// The cluster metadata, as applied on this node.
pub type ClusterView = watch::Receiver<Arc<Cluster>>;

pub struct StateMachine {
    shards: u16,
    cluster: watch::Sender<Arc<Cluster>>,
    on_cluster_change: Box<dyn Fn(&Cluster) + Send + Sync>,
    /// Whether `cluster` has been loaded from the tables.
    is_loaded: Mutex<bool>,
    tables: OnceLock<Tables>,
    deployments: Deployments,
    slots: ShardSlots,
    quarantine: QuarantineIndex,
    deliveries: Deliveries,
    /// By shard.
    event_logs: Vec<EventLogFlag>,
    written: Written,
    /// Set on a time-skipping test server.
    test_clock: Option<TestClock>,
}

impl StateMachine {
    pub fn new(me: NodeId, shards: u16, test_clock: Option<TestClock>) -> StateMachine {
        let (cluster, _) = watch::channel(Arc::new(Cluster::initial(shards)));
        StateMachine {
            shards,
            cluster,
            on_cluster_change: Box::new(|_| {}),
            is_loaded: Mutex::default(),
            tables: OnceLock::new(),
            deployments: Deployments::default(),
            slots: ShardSlots::new(shards),
            quarantine: QuarantineIndex::new(shards),
            deliveries: Deliveries::new(me),
            event_logs: (0..shards).map(|_| EventLogFlag::default()).collect(),
            written: Written::new(),
            test_clock,
        }
    }

    /// Calls `listener` with each version of the cluster metadata, before any [`ClusterView`] shows
    /// it.
    pub fn with_cluster_listener(
        self,
        listener: impl Fn(&Cluster) + Send + Sync + 'static,
    ) -> StateMachine {
        StateMachine { on_cluster_change: Box::new(listener), ..self }
    }

    pub fn report(&self, metrics: &Metrics) {
        self.quarantine.report(metrics);
        self.written.report(metrics);
    }

    pub fn cluster(&self) -> ClusterView {
        self.cluster.subscribe()
    }

    pub fn slots(&self) -> &ShardSlots {
        &self.slots
    }

    pub fn deployments(&self) -> &Deployments {
        &self.deployments
    }

    pub fn quarantine(&self) -> &QuarantineIndex {
        &self.quarantine
    }

    pub fn deliveries(&self) -> &Deliveries {
        &self.deliveries
    }

    /// Loads the in-memory state from the tables, at startup.
    pub fn load(&self, tables: &Tables) -> Result<(), CodecError> {
        let _ = self.tables.set(tables.clone());
        self.loaded(tables)?;
        for shard in ShardId::all(self.shards.into()) {
            self.quarantine.load(shard, self.slots.of(shard), tables);
        }
        self.deployments.load(tables)
    }

    /// The cluster metadata, loaded on first use: the log may be replayed before [`Self::load`] is
    /// called.
    fn loaded(&self, tables: &Tables) -> Result<Arc<Cluster>, CodecError> {
        let mut is_loaded = self.is_loaded.lock();
        if !*is_loaded {
            let rows = cluster::rows::range();
            let rows = tables.scan(rows.start, rows.end).map(|(_, value)| value.to_bytes());
            self.publish(Arc::new(Cluster::of_rows(self.shards, rows)?));
            *is_loaded = true;
        }
        Ok(self.cluster.borrow().clone())
    }

    /// Calls the listener first, so that settings are in force when their change becomes visible.
    fn publish(&self, cluster: Arc<Cluster>) {
        (self.on_cluster_change)(&cluster);
        self.cluster.send_replace(cluster);
    }
}

fn shard_of(group: u64) -> ShardId {
    ShardId::from_group(group).expect("a node opens only the groups of its shards")
}

impl Machine for StateMachine {
    fn apply(
        &self,
        group: u64,
        index: u64,
        term: u64,
        payload: &Payload,
        batch: &mut Batch,
    ) -> Bytes {
        let shard = shard_of(group);
        self.quarantine.load(shard, self.slots.of(shard), batch.tables());
        let slot = self.slots.of(shard).first().copied().unwrap_or_default();
        let event_logs = &self.event_logs[shard.index()];
        let has_event_log = event_logs.get(batch.tables(), self.slots.blocks(shard));
        let position = LogPosition { slot, index, term, has_event_log };

        // An envelope adds audit records to an entry, or carries them alone.
        let mut bytes = &payload.bytes[..];
        if bytes.first() == Some(&ENVELOPE_KIND)
            && let Ok((envelope, entry)) = Envelope::open(bytes)
        {
            envelope.apply(&mut self.rows(batch), slot, shard, index);
            if entry.is_empty() {
                return Bytes::new();
            }
            bytes = entry;
        }

        let outcome = match bytes.first() {
            Some(&ENTRY_KIND) => {
                let prepared =
                    payload.prepared.clone().and_then(|prepared| prepared.downcast::<Entry>().ok());
                let is_quarantined = |entity: &Entity| self.quarantine.get(shard, entity).is_some();
                let outcome = quarantine::apply(
                    &mut self.rows(batch),
                    position,
                    bytes,
                    prepared.as_deref(),
                    is_quarantined,
                );
                if let Some(clock) = &self.test_clock
                    && let Some(entry) =
                        prepared.or_else(|| Entry::decode(bytes).ok().map(Arc::new))
                {
                    clock.applied(shard, index, &entry, &self.rows(batch));
                }
                outcome
            }
            Some(&cluster::RECORDS_KIND) => self.apply_cluster(position, bytes, batch),
            Some(&quarantine::COMMAND_KIND) => match QuarantineCommand::decode(bytes) {
                Ok(command) => quarantine::apply_command(&mut self.rows(batch), position, &command),
                Err(error) => self.unreadable(position, error.to_string(), bytes, batch),
            },
            Some(&event_log::COMMAND_KIND) => {
                event_logs.set(Some(true));
                let blocks: Vec<BlockId> = self.slots.blocks(shard).collect();
                self.apply_command(position, bytes, batch, |rows| {
                    event_log::EventLogCommand::decode(bytes)?.apply(rows, &blocks)
                })
            }
            Some(&draft::COMMAND_KIND) => self.apply_command(position, bytes, batch, |rows| {
                DraftCommand::decode(bytes)?.apply(rows)
            }),
            Some(&rebuild::COMMAND_KIND) => self.apply_command(position, bytes, batch, |rows| {
                RebuildStep::decode(bytes)?.apply(rows)
            }),
            Some(&backup_mark::COMMAND_KIND) => {
                self.apply_command(position, bytes, batch, |rows| {
                    BackupMark::decode(bytes).map(|mark| mark.apply(rows, slot))
                })
            }
            Some(&import_marks::COMMAND_KIND) => {
                self.apply_command(position, bytes, batch, |rows| {
                    ImportMark::decode(bytes).map(|mark| mark.remove(rows))
                })
            }
            _ => self.unreadable(position, "an entry of an unknown kind".to_owned(), bytes, batch),
        };

        for state in &outcome.deployments {
            self.deployments.put(state);
        }
        self.deliveries.hold_applied(outcome.started);
        self.quarantine.update(shard, outcome.quarantined, &outcome.cleared);
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        self.slots.ranges(shard_of(group))
    }

    fn restored(&self, group: u64) {
        let shard = shard_of(group);
        self.event_logs[shard.index()].set(None);
        let Some(tables) = self.tables.get() else { return };
        self.quarantine.invalidate(shard);
        self.quarantine.load(shard, self.slots.of(shard), tables);

        if shard != ShardId::METADATA {
            return;
        }
        *self.is_loaded.lock() = false;
        let loaded = self.loaded(tables).map(drop);
        if let Err(error) = loaded.and_then(|()| self.deployments.load(tables)) {
            panic!("the state in a snapshot is unreadable: {error}");
        }
    }
}

impl StateMachine {
    fn rows<'a>(&'a self, batch: &'a mut Batch) -> BatchRows<'a> {
        BatchRows { batch, written: &self.written }
    }

    /// Applies an entry that belongs to no entity, atomically. If that fails, the entry is
    /// quarantined.
    fn apply_command(
        &self,
        position: LogPosition,
        bytes: &[u8],
        batch: &mut Batch,
        apply: impl FnOnce(&mut BatchRows<'_>) -> Result<(), CodecError>,
    ) -> Outcome {
        match self.rows(batch).attempt(|rows| quarantine::catch_panic(|| apply(rows))) {
            Ok(()) => Outcome::default(),
            Err(reason) => self.unreadable(position, reason, bytes, batch),
        }
    }

    /// Quarantines an entry that cannot be attributed to any entity.
    fn unreadable(
        &self,
        position: LogPosition,
        reason: String,
        bytes: &[u8],
        batch: &mut Batch,
    ) -> Outcome {
        let entry = position.unreadable(Time(0), reason, bytes);
        quarantine::write_quarantine(&mut self.rows(batch), &entry);
        Outcome { quarantined: vec![entry], ..Outcome::default() }
    }

    /// Applies records of the cluster metadata. One that fails is quarantined, and the others still
    /// apply.
    fn apply_cluster(&self, position: LogPosition, bytes: &[u8], batch: &mut Batch) -> Outcome {
        let known = self.loaded(batch.tables());
        let mut known =
            known.unwrap_or_else(|error| panic!("the cluster's rows are unreadable: {error}"));
        let frames = match cluster::record_frames(bytes) {
            Ok(frames) => frames,
            Err(error) => return self.unreadable(position, error.to_string(), bytes, batch),
        };

        let mut outcome = Outcome::default();
        for frame in frames {
            // On a copy, so that a record that fails halfway changes nothing.
            let mut cluster = (*known).clone();
            let applied = quarantine::catch_panic(|| {
                cluster::Record::decode(frame).map(|record| {
                    let is_expiry = matches!(record, cluster::Record::BatchDeleted { .. });
                    (cluster::rows::apply(&mut cluster, &record), is_expiry)
                })
            });
            match applied {
                Ok((rows, is_expiry)) => {
                    for (key, value) in rows {
                        if value.is_none() && !is_expiry {
                            let to = [&key[..], &[0]].concat();
                            batch.erase(KeyRange { from: key.clone(), to });
                        }
                        match value {
                            Some(value) => batch.put(key, Value::Bytes(value.into())),
                            None => batch.delete(key),
                        }
                    }
                    known = Arc::new(cluster);
                }
                Err(reason) => outcome
                    .quarantined
                    .extend(self.unreadable(position, reason, frame, batch).quarantined),
            }
        }

        self.publish(known);
        outcome
    }
}

/// Caches whether any namespace may have its event log enabled in a shard. If none has, applying
/// skips the lookups.
#[derive(Default)]
struct EventLogFlag(Mutex<Option<bool>>);

impl EventLogFlag {
    fn get(&self, tables: &Tables, mut blocks: impl Iterator<Item = BlockId>) -> bool {
        let heads = |block| event_log::read::heads(&CountingReader::new(tables), block);
        let is_on = |block| heads(block).map_or(true, |all| all.iter().any(event_log::Head::is_on));
        *self.0.lock().get_or_insert_with(|| blocks.any(is_on))
    }

    /// `None` invalidates the cache.
    fn set(&self, is_enabled: Option<bool>) {
        *self.0.lock() = is_enabled;
    }
}

struct BatchRows<'a> {
    batch: &'a mut Batch,
    written: &'a Written,
}

impl BatchRows<'_> {
    fn deferred<S: StoredState>(&self, key: &[u8], state: Arc<S>) -> Value {
        let heap_bytes = state.heap_bytes();
        self.written.count(key, heap_bytes);
        Value::Deferred(Arc::new(Decoded { state, heap_bytes }))
    }

    /// The memtable counts the length of a value, so it must not keep spare capacity.
    fn encoded(&self, key: &[u8], value: Vec<u8>) -> Value {
        self.written.count(key, value.len());
        Value::Bytes(value.into_boxed_slice().into())
    }
}

impl Rows for BatchRows<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.batch.get(key).map(|value| value.to_bytes().to_vec())
    }

    fn state<S: StoredState>(&self, key: &[u8]) -> Result<Option<Arc<S>>, CodecError> {
        // A state that this entry has written is decoded, so the scan need not see the entry's
        // writes.
        overflow::read(key, || self.batch.get(key).map(state_row), |from, to| self.scan(from, to))
    }

    fn put_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        let value = self.deferred(&key, state);
        self.batch.put(key, value);
    }

    fn put_new_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        let value = self.deferred(&key, state);
        self.batch.put_new(key, value);
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        let value = self.encoded(&key, value);
        self.batch.put(key, value);
    }

    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) {
        let value = self.encoded(&key, value);
        self.batch.put_new(key, value);
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.batch.delete(key);
    }

    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        self.batch.delete_range(from, to);
    }

    fn delete_numbered(&mut self, beginning: Vec<u8>) {
        self.batch.delete_numbered(&beginning);
    }

    fn erase(&mut self, prefix: Vec<u8>) {
        self.batch.erase(KeyRange { to: rows::end_of(&prefix), from: prefix });
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Vec<rows::Row> {
        let rows = self.batch.tables().scan(from, to);
        rows.map(|(key, value)| (key, value.to_bytes().to_vec())).collect()
    }

    fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        self.batch.keep();
        let done = work(self);
        if done.is_err() {
            // A local read error must not quarantine anything: the other replicas would diverge.
            if self.batch.tables().has_failed() {
                // This is no bug, so it bypasses the panic hook. The node reports the fault when it
                // exits.
                std::panic::resume_unwind(Box::new("the tables cannot be read"));
            }
            self.batch.undo();
        }
        done
    }
}
