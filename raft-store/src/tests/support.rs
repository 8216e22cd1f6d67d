//! Shared test support: a state machine whose rows reveal any wrong apply, and a store on a
//! simulated disk.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    BackupEnd, Batch, CheckpointOptions, ChunkReader, Error, Export, KeyRange, LogStore, Machine,
    Options, Payload, Restore, StateMachine, Store, Types, Value, Verifier, View, WalOptions,
    disk::sim::SimDisk,
};
use bytes::Bytes;
use futures::stream;
use openraft::{
    EntryPayload, RaftLogReader,
    impls::leader_id_adv::LeaderId,
    storage::{IOFlushed, RaftLogStorage, RaftStateMachine},
    type_config::{
        TypeConfigExt,
        alias::{EntryOf, LogIdOf, OneshotReceiverOf, VoteOf},
    },
};

/// Turns a hang into a failure. The longest scenario takes less than a minute.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) type Entry = EntryOf<Types>;

/// Resolves when an append is durable.
pub(crate) type Durable = OneshotReceiverOf<Types, io::Result<()>>;

/// Options with small segments, and checkpoints only on request. The row of each entry is
/// separated.
pub(crate) fn options() -> Options {
    Options {
        wal: WalOptions {
            segment_bytes: 24 << 10,
            batch_bytes_max: 1 << 20,
            cached_bytes_max: 4 << 10,
            log_bytes_max: u64::MAX,
            segments_min: 3,
        },
        checkpoint: CheckpointOptions {
            memtable_bytes_max: 64 << 20,
            every: Duration::from_secs(3600),
            compaction_fan_in: 3,
        },
        cache_bytes: 1 << 20,
        is_separated: |key| key.windows(6).any(|part| part == b"entry/"),
        is_boundary: |_, _| true,
        is_filtered: |_| true,
        meta_bytes_max: usize::MAX,
        separated_rows: |_| Vec::new(),
        partition: |_| KeyRange::all(),
        has_replicas: false,
        first_address: 0,
        allow_tail_loss: false,
        key: None,
        scrub_period: Duration::from_secs(3600),
        scrub_bytes_per_second: 1 << 30,
    }
}

/// Bytes that do not compress.
pub(crate) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = Vec::with_capacity(bytes + size_of::<u128>());
    while noise.len() < bytes {
        let word = xxhash_rust::xxh3::xxh3_128_with_seed(&seed.to_le_bytes(), noise.len() as u64);
        noise.extend_from_slice(&word.to_le_bytes());
    }
    noise.truncate(bytes);
    noise
}

/// A simulated disk for a store.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) disk: SimDisk,
}

impl World {
    pub(crate) fn new(seed: u64) -> World {
        World { disk: SimDisk::new(seed) }
    }

    pub(crate) fn open(&self) -> Result<Store, Error> {
        self.open_with(options())
    }

    pub(crate) fn open_with(&self, options: Options) -> Result<Store, Error> {
        Store::over(Arc::new(self.disk.clone()), options)
    }

    /// Cuts the power, and returns the state after it is restored.
    pub(crate) fn cut(self) -> World {
        self.disk.cut();
        World { disk: self.disk.survivor() }
    }
}

/// Writes rows that depend on all earlier entries, so that a repeated, skipped or reordered apply
/// is detected.
#[derive(Clone, Default)]
pub(crate) struct TestMachine;

/// The target of an apply: the store's rows or a model.
pub(crate) trait Rows {
    fn get(&self, key: &[u8]) -> Option<Bytes>;
    fn put(&mut self, key: Vec<u8>, value: Bytes);
    fn delete(&mut self, key: Vec<u8>);
    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>);
}

impl Rows for Batch {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        Batch::get(self, key).map(|value| value.to_bytes())
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        Batch::put(self, key, Value::Bytes(value));
    }

    fn delete(&mut self, key: Vec<u8>) {
        Batch::delete(self, key);
    }

    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        Batch::delete_range(self, from, to);
    }
}

pub(crate) type Model = BTreeMap<Vec<u8>, Bytes>;

impl Rows for Model {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        Model::get(self, key).cloned()
    }

    fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.insert(key, value);
    }

    fn delete(&mut self, key: Vec<u8>) {
        self.remove(&key);
    }

    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        self.retain(|key, _| *key < from || *key >= to);
    }
}

fn apply_entry(rows: &mut impl Rows, group: u64, index: u64, payload: &[u8]) -> Bytes {
    let before = rows.get(&key(group, "chain")).unwrap_or_default();
    let chain = xxhash_rust::xxh3::xxh3_64(&[&before[..], payload, &index.to_be_bytes()].concat());
    let chain = Bytes::copy_from_slice(&chain.to_be_bytes());
    rows.put(key(group, "chain"), chain.clone());
    // Each entry has a row of its own for a while, and shares one with others.
    rows.put(key(group, &format!("entry/{index:08}")), Bytes::copy_from_slice(payload));
    if index >= 20 {
        rows.delete(key(group, &format!("entry/{:08}", index - 20)));
    }
    rows.put(key(group, &format!("shared/{}", index % 7)), chain.clone());
    if index % 50 == 49 {
        rows.delete_range(key(group, "shared/"), key(group, "shared0"));
    }
    chain
}

/// The expected rows of a group after applying these entries to an empty state.
pub(crate) fn expected_rows<'a>(group: u64, payloads: impl IntoIterator<Item = &'a [u8]>) -> Model {
    let mut model = Model::new();
    for (index, payload) in (0..).zip(payloads) {
        apply_entry(&mut model, group, index, payload);
    }
    model
}

pub(crate) fn prefix(group: u64) -> Vec<u8> {
    format!("{group:04}/").into_bytes()
}

pub(crate) fn key(group: u64, name: &str) -> Vec<u8> {
    [prefix(group), name.as_bytes().to_vec()].concat()
}

impl Machine for TestMachine {
    fn apply(
        &self,
        group: u64,
        index: u64,
        _term: u64,
        payload: &Payload,
        batch: &mut Batch,
    ) -> Bytes {
        apply_entry(batch, group, index, &payload.bytes)
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

/// One group of an open store, driven without Raft.
pub(crate) struct Group {
    pub(crate) number: u64,
    pub(crate) log: LogStore,
    pub(crate) state: StateMachine,
}

impl Group {
    pub(crate) fn open(store: &Store, number: u64) -> Result<Group, Error> {
        let (log, state) = store.group(number, Arc::new(TestMachine))?;
        Ok(Group { number, log, state })
    }

    /// Appends an entry of term 1, without waiting for it to become durable.
    pub(crate) async fn append(&mut self, index: u64, payload: &[u8]) -> Durable {
        self.append_all(vec![entry(1, index, payload)]).await
    }

    pub(crate) async fn append_all(&mut self, entries: Vec<Entry>) -> Durable {
        let (sender, durable) = Types::oneshot();
        // A failed append also reports through its callback.
        let _ = self.log.append(entries, IOFlushed::signal(sender)).await;
        durable
    }

    pub(crate) async fn append_durably(&mut self, index: u64, payload: &[u8]) {
        self.append(index, payload)
            .await
            .await
            .expect("the callback is called")
            .expect("it is durable");
    }

    pub(crate) async fn read(&mut self, from: u64, to: u64) -> Vec<Entry> {
        self.log.try_get_log_entries(from..to).await.expect("entries are readable")
    }

    /// Applies entries of the log.
    pub(crate) async fn apply(&mut self, from: u64, to: u64) -> Result<(), std::io::Error> {
        let entries = self.log.try_get_log_entries(from..to).await?;
        assert_eq!(entries.len() as u64, to - from, "entries {from} to {to} are there");
        self.state.apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))).await
    }

    pub(crate) async fn applied(&mut self) -> Option<u64> {
        let (applied, _) = self.state.applied_state().await.expect("it is known");
        applied.map(|applied| applied.index)
    }

    pub(crate) async fn last(&mut self) -> Option<u64> {
        let state = self.log.get_log_state().await.expect("it is known");
        state.last_log_id.map(|last| last.index)
    }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogIdOf<Types> {
    LogIdOf::<Types> { leader_id: LeaderId { term, node_id: 1 }, index }
}

pub(crate) fn entry(term: u64, index: u64, payload: &[u8]) -> Entry {
    let payload = EntryPayload::Normal(Payload::new(Bytes::copy_from_slice(payload)));
    Entry { log_id: log_id(term, index), payload }
}

pub(crate) fn payload(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Normal(payload) => payload.bytes.clone(),
        other => panic!("{other:?} is no payload"),
    }
}

pub(crate) fn vote(term: u64) -> VoteOf<Types> {
    VoteOf::<Types>::new(term, 1)
}

/// All rows of a group.
pub(crate) fn rows(store: &Store, group: u64) -> Model {
    let rows = store.tables().scan(prefix(group), prefix(group + 1));
    rows.map(|(key, value)| (key, value.to_bytes())).collect()
}

/// The rows of a view, as a backup delivers them.
pub(crate) fn viewed(view: &View, group: u64, ranges: Vec<KeyRange>) -> Model {
    restored(&[back_up(view, group, ranges, None).0], group)
}

/// The chunks of a backup, and its end.
pub(crate) fn back_up(
    view: &View,
    group: u64,
    ranges: Vec<KeyRange>,
    base: Option<BackupEnd>,
) -> (Vec<Bytes>, BackupEnd) {
    let mut chunks = Vec::new();
    let send = |chunk| {
        chunks.push(chunk);
        Ok(())
    };
    view.back_up(&[Export { group, ranges, base }], send).expect("a backup");

    (chunks, BackupEnd::of(view, group).unwrap_or_default())
}

/// Verifies a chain of backups, given oldest first, and restores it.
pub(crate) fn restore(chain: &[Vec<Bytes>], state: &mut StateMachine) -> io::Result<()> {
    let mut verifier = Verifier::default();
    for backup in chain.iter().rev() {
        let mut stream = ChunkReader::default();
        backup.iter().try_for_each(|chunk| verifier.read(&mut stream, chunk).map(drop))?;
        stream.finish()?;
    }

    let inventory = verifier.finish([state.group])?;
    let mut restore = Restore::new(std::slice::from_mut(state), inventory);
    for backup in chain {
        backup.iter().try_for_each(|chunk| restore.write(0, chunk))?;
        restore.end_backup()?;
    }
    Ok(())
}

/// The rows that a chain of backups restores.
pub(crate) fn restored(chain: &[Vec<Bytes>], group: u64) -> Model {
    let store = World::new(0).open().expect("it opens");
    restore(chain, &mut Group::open(&store, group).expect("a group").state).expect("a restore");
    let rows = store.tables().scan(Vec::new(), vec![u8::MAX; 16]);
    rows.map(|(key, value)| (key, value.to_bytes())).collect()
}

pub(crate) async fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Runs a test's scenario, and fails if it hangs.
pub(crate) fn run<T>(scenario: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let limited = async { tokio::time::timeout(SCENARIO_TIMEOUT, scenario).await };
    runtime.expect("a runtime").block_on(limited).expect("the scenario hangs")
}
