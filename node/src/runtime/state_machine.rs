//! What committed entries do: the fold, into the tables.
//!
//! The same code runs on every member. The leader attaches to a proposal what it has already computed,
//! so its own apply needs no decoding; replicas fold the bytes. Both write the same rows. What does not fit is
//! [set apart](everlog_engine::entity::quarantine), by all of them.

mod written;

use std::{
    any::Any,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use bytes::Bytes;
use everlog_engine::{
    base::{
        audit::{ENVELOPE_KIND, Envelope},
        codec::{self, CodecError},
        rows::{self, Rows, StoredState},
        time::Time,
    },
    cluster::{self, Cluster},
    entity::{
        Entity,
        entry::{ENTRY_KIND, Entry},
        event_log,
        quarantine::{self, Order, Outcome, Place},
    },
};
use everlog_raft_store::{Batch, Deferred, KeyRange, Machine, Payload, Tables, Value};
use tokio::sync::watch;

use crate::{
    admin::quarantine::Register,
    runtime::{deployments::Deployments, forwarded_polls::ForwardedPolls},
    services::{event_log::InUse, time_skipping::TestClock},
};
use everlog_common::metrics::Metrics;
use written::Written;

/// The cluster's state, as this node has applied it.
pub type ClusterView = watch::Receiver<Arc<Cluster>>;

pub struct StateMachine {
    shards: u16,
    cluster: watch::Sender<Arc<Cluster>>,
    /// Whether the cluster's state was taken from the tables.
    is_loaded: Mutex<bool>,
    tables: OnceLock<Tables>,
    deployments: Deployments,
    register: Register,
    forwarded_polls: ForwardedPolls,
    /// By shard.
    event_logs: Vec<InUse>,
    written: Written,
    /// For a server whose clock skips time.
    test_clock: Option<TestClock>,
}

impl StateMachine {
    pub fn new(shards: u16, test_clock: Option<TestClock>) -> StateMachine {
        let (cluster, _) = watch::channel(Arc::new(Cluster::initial(shards)));
        StateMachine {
            shards,
            cluster,
            is_loaded: Mutex::default(),
            tables: OnceLock::new(),
            deployments: Deployments::default(),
            register: Register::new(shards),
            forwarded_polls: ForwardedPolls::default(),
            event_logs: (0..shards).map(|_| InUse::default()).collect(),
            written: Written::new(),
            test_clock,
        }
    }

    pub fn report(&self, metrics: &Metrics) {
        self.register.report(metrics);
        self.written.report(metrics);
    }

    pub fn cluster(&self) -> ClusterView {
        self.cluster.subscribe()
    }

    /// The deployments, as this node has applied them.
    pub fn deployments(&self) -> Deployments {
        self.deployments.clone()
    }

    /// What is set apart, as this node has applied it.
    pub fn register(&self) -> Register {
        self.register.clone()
    }

    /// The polls that hear which activities this node's entries start.
    pub fn forwarded_polls(&self) -> ForwardedPolls {
        self.forwarded_polls.clone()
    }

    /// Takes what everybody needs from the tables, after a start.
    pub fn load(&self, tables: &Tables) -> Result<(), CodecError> {
        let _ = self.tables.set(tables.clone());
        self.loaded(tables)?;
        (0..self.shards).for_each(|shard| self.register.load(shard, tables));
        self.deployments.load(tables)
    }

    /// The cluster's state as the rows have it. After a start, entries may be applied before anybody has asked for it.
    fn loaded(&self, tables: &Tables) -> Result<Arc<Cluster>, CodecError> {
        let mut is_loaded = self.is_loaded();
        if !*is_loaded {
            let rows = cluster::rows::range();
            let rows = tables.scan(rows.start, rows.end).map(|(_, value)| value.to_bytes());
            self.cluster.send_replace(Arc::new(Cluster::of_rows(self.shards, rows)?));
            *is_loaded = true;
        }
        Ok(self.cluster.borrow().clone())
    }

    fn is_loaded(&self) -> MutexGuard<'_, bool> {
        self.is_loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Machine for StateMachine {
    fn apply(&self, group: u64, index: u64, term: u64, payload: &Payload, batch: &mut Batch) -> Bytes {
        let shard = group as u16;
        self.register.load(shard, batch.tables());
        let slot = self.register.slots(shard).first().copied().unwrap_or_default();
        let event_logs = &self.event_logs[usize::from(shard)];
        let has_event_log = event_logs.get(batch.tables(), self.register.blocks(shard));
        let place = Place { slot, index, term, has_event_log };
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
                let is_quarantined = |entity: &Entity| self.register.get(shard, entity).is_some();
                let outcome = quarantine::apply(
                    &mut self.rows(batch),
                    place,
                    bytes,
                    prepared.as_deref(),
                    is_quarantined,
                );
                if let Some(clock) = &self.test_clock
                    && let Some(entry) = prepared.or_else(|| Entry::decode(bytes).ok().map(Arc::new))
                {
                    clock.applied(group, index, &entry, &self.rows(batch));
                }
                outcome
            }
            Some(&cluster::RECORDS_KIND) => self.apply_cluster(place, bytes, batch),
            Some(&quarantine::ORDER_KIND) => match Order::decode(bytes) {
                Ok(order) => quarantine::obey(&mut self.rows(batch), place, &order),
                Err(error) => self.unreadable(place, error.to_string(), bytes, batch),
            },
            Some(&event_log::ORDER_KIND) => {
                event_logs.set(Some(true));
                let blocks: Vec<u16> = self.register.blocks(shard).collect();
                match self.rows(batch).attempt(|rows| event_log::Order::decode(bytes)?.apply(rows, &blocks)) {
                    Ok(()) => Outcome::default(),
                    Err(error) => self.unreadable(place, error.to_string(), bytes, batch),
                }
            }
            _ => self.unreadable(place, "an entry of an unknown kind".to_owned(), bytes, batch),
        };
        for state in &outcome.deployments {
            self.deployments.put(state);
        }
        self.forwarded_polls.started(outcome.started);
        self.register.take(shard, outcome.quarantined, &outcome.back);
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        ranges(&self.register, group as u16)
    }

    fn restored(&self, group: u64) {
        self.event_logs[group as usize].set(None);
        let Some(tables) = self.tables.get() else { return };
        let shard = group as u16;
        self.register.forget(shard);
        self.register.load(shard, tables);
        if group != 0 {
            return;
        }
        *self.is_loaded() = false;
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

    /// Notes an entry of which nobody can tell whom it is about.
    fn unreadable(&self, place: Place, reason: String, bytes: &[u8], batch: &mut Batch) -> Outcome {
        let apart = place.unreadable(Time(0), reason, bytes);
        quarantine::quarantined(&mut self.rows(batch), &apart);
        Outcome { quarantined: vec![apart], ..Outcome::default() }
    }

    /// A record that does not fit is passed over; the others are applied.
    fn apply_cluster(&self, place: Place, bytes: &[u8], batch: &mut Batch) -> Outcome {
        let known = self.loaded(batch.tables());
        let mut known = known.unwrap_or_else(|error| panic!("the cluster's rows are unreadable: {error}"));
        let frames = match cluster::record_frames(bytes) {
            Ok(frames) => frames,
            Err(error) => return self.unreadable(place, error.to_string(), bytes, batch),
        };
        let mut outcome = Outcome::default();
        for frame in frames {
            let mut cluster = (*known).clone();
            let folded = quarantine::guarded(|| {
                codec::decode_body(frame).map(|record| cluster::rows::apply(&mut cluster, &record))
            });
            match folded {
                Ok(rows) => {
                    for (key, value) in rows {
                        match value {
                            Some(value) => batch.put(key, Value::Bytes(value.into())),
                            None => batch.delete(key),
                        }
                    }
                    known = Arc::new(cluster);
                }
                Err(reason) => {
                    outcome.quarantined.extend(self.unreadable(place, reason, frame, batch).quarantined)
                }
            }
        }
        self.cluster.send_replace(known);
        outcome
    }
}

/// The keys of a shard's rows, in order.
pub fn ranges(register: &Register, shard: u16) -> Vec<KeyRange> {
    let (slots, mut ranges) = (register.slots(shard), Vec::new());
    if let (Some(first), Some(last)) = (slots.first(), slots.last()) {
        ranges.push(KeyRange { from: rows::slot_start(*first), to: rows::slot_start(last + 1) });
    }
    if shard == 0 {
        let cluster = cluster::rows::range();
        ranges.push(KeyRange { from: cluster.start, to: cluster.end });
    }
    ranges
}

/// A state in the tables' memory.
struct Fresh<S>(Arc<S>);

impl<S: StoredState> Deferred for Fresh<S> {
    fn to_bytes(&self) -> Vec<u8> {
        self.0.encode()
    }

    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn approximate_bytes(&self) -> usize {
        self.0.approximate_bytes()
    }
}

struct BatchRows<'a> {
    batch: &'a mut Batch,
    written: &'a Written,
}

impl Rows for BatchRows<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.batch.get(key).map(|value| value.to_bytes().to_vec())
    }

    fn state<S: StoredState>(&self, key: &[u8]) -> Result<Option<Arc<S>>, CodecError> {
        self.batch.get(key).map(state_of).transpose()
    }

    fn put_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        self.written.count(&key, state.approximate_bytes());
        self.batch.put(key, Value::Deferred(Arc::new(Fresh(state))));
    }

    fn put_new_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        self.written.count(&key, state.approximate_bytes());
        self.batch.put_new(key, Value::Deferred(Arc::new(Fresh(state))));
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.written.count(&key, value.len());
        self.batch.put(key, Value::Bytes(value.into()));
    }

    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.written.count(&key, value.len());
        self.batch.put_new(key, Value::Bytes(value.into()));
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

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Vec<rows::Row> {
        let rows = self.batch.tables().scan(from, to);
        rows.map(|(key, value)| (key, value.to_bytes().to_vec())).collect()
    }

    fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E> {
        self.batch.keep();
        let done = work(self);
        if done.is_err() {
            // Rows that this node alone has lost say nothing about the entry.
            assert!(!self.batch.tables().is_lost(), "the tables can't be read");
            self.batch.undo();
        }
        done
    }
}

/// A state of the tables, without decoding it if it is fresh.
pub fn state_of<S: StoredState>(value: Value) -> Result<Arc<S>, CodecError> {
    match value {
        Value::Deferred(deferred) => match deferred.clone().as_any().downcast::<Fresh<S>>() {
            Ok(fresh) => Ok(fresh.0.clone()),
            Err(_) => S::decode(&deferred.to_bytes()).map(Arc::new),
        },
        Value::Bytes(bytes) => S::decode(&bytes).map(Arc::new),
    }
}
