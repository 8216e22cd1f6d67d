//! The LSM tree: reads across all layers, and checkpoints.

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::stream;
use openraft::storage::RaftStateMachine;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::support::{
    Group, Model, TestMachine, World, back_up, entry, expected_rows, noise, options, payload,
    restored, rows, run,
};
use crate::{Batch, Deferred, KeyRange, Machine, Options, Payload, StateMachine, Store, Value};

/// A closure to run in the next apply.
type Work = Box<dyn FnOnce(&mut Batch) + Send>;

/// A state machine that runs the queued closures in order.
#[derive(Default)]
struct Scripted {
    work: parking_lot::Mutex<Vec<Work>>,
}

impl Machine for Scripted {
    fn apply(
        &self,
        _group: u64,
        _index: u64,
        _term: u64,
        _payload: &Payload,
        batch: &mut Batch,
    ) -> Bytes {
        for work in self.work.lock().drain(..) {
            work(batch);
        }
        Bytes::new()
    }

    fn ranges(&self, _group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: vec![0], to: vec![255] }]
    }
}

struct Driver {
    machine: Arc<Scripted>,
    state: StateMachine,
    next: u64,
}

impl Driver {
    fn open(store: &Store) -> Driver {
        let machine = Arc::new(Scripted::default());
        let (_log, state) = store.group(1, machine.clone()).expect("a group");
        Driver { machine, state, next: 0 }
    }

    async fn apply(&mut self, work: impl FnOnce(&mut Batch) + Send + 'static) {
        self.machine.work.lock().push(Box::new(work));
        let entries = [Ok((entry(1, self.next, b""), None))];
        self.state.apply(stream::iter(entries)).await.expect("it applies");
        self.next += 1;
    }
}

/// A new row that is deleted before the next checkpoint leaves no tombstone, and resurrects no
/// older value.
async fn new_rows_leave_no_trace(store: &Store) {
    let mut driver = Driver::open(store);
    let tables = store.tables();
    let one = || Value::Bytes(Bytes::from_static(b"1"));
    driver.apply(move |batch| batch.put_new(b"k".to_vec(), one())).await;
    assert!(tables.memtable_bytes() > 0);
    driver.apply(|batch| batch.delete(b"k".to_vec())).await;
    assert_eq!(tables.memtable_bytes(), 0);
    driver.apply(move |batch| batch.put_new(b"k".to_vec(), one())).await;
    tables.checkpoint().expect("a checkpoint");
    // From here on, deleting the row needs a tombstone.
    driver.apply(|batch| batch.delete(b"k".to_vec())).await;
    driver.apply(move |batch| batch.put_new(b"k".to_vec(), one())).await;
    driver.apply(|batch| batch.delete(b"k".to_vec())).await;
    assert!(tables.get(b"k").is_none() && tables.memtable_bytes() > 0);
    tables.checkpoint().expect("a checkpoint");
    assert!(tables.get(b"k").is_none() && tables.memtable_bytes() == 0);
}

#[test]
fn short_lived_rows_leave_no_trace() {
    let world = World::new(1);
    run(new_rows_leave_no_trace(&world.open().expect("it opens")));
}

enum Change {
    Put(Vec<u8>, Bytes),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Vec<u8>),
}

fn random_key(random: &mut StdRng) -> Vec<u8> {
    let bytes = random.random_range(0..3);
    [vec![b'k'], (0..bytes).map(|_| random.random_range(0..6u8) * 50).collect()].concat()
}

fn random_change(random: &mut StdRng) -> Change {
    match random.random_range(0..10) {
        0..6 => {
            let bytes =
                if random.random_ratio(1, 30) { 70_000 } else { random.random_range(0..40) };
            Change::Put(random_key(random), vec![random.random(); bytes].into())
        }
        6..9 => Change::Delete(random_key(random)),
        _ => Change::DeleteRange(random_key(random), random_key(random)),
    }
}

/// Options that separate about half of the random keys.
fn separating() -> Options {
    Options {
        is_separated: |key| key.last().is_some_and(|last| last % 100 == 0),
        is_boundary: |key, _| key.len() % 2 == 0,
        is_filtered: |key| key.get(1) != Some(&150),
        ..options()
    }
}

/// After any writes, deletions and checkpoints, every scan matches a sorted map. That of an
/// isolated reader matches the map as it was when the reader began. A chain of backups restores it.
async fn reads_like_a_sorted_map(seed: u64, store: &Store) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut driver = Driver::open(store);
    let mut model = Model::new();
    let tables = store.tables();
    let mut isolated = Vec::new();
    let mut chain = Vec::new();
    let mut base = None;
    for _ in 0..random.random_range(10..40) {
        isolated.retain(|_| random.random_ratio(3, 4));
        isolated.push((tables.isolated(1), model.clone()));

        let changes: Vec<Change> =
            (0..random.random_range(1..30)).map(|_| random_change(&mut random)).collect();
        for change in &changes {
            match change {
                Change::Put(key, value) => drop(model.insert(key.clone(), value.clone())),
                Change::Delete(key) => drop(model.remove(key)),
                Change::DeleteRange(from, to) => model.retain(|key, _| key < from || key >= to),
            }
        }
        let expected_in_batch = model.clone();
        driver
            .apply(move |batch| {
                for change in changes {
                    match change {
                        Change::Put(key, value) => match batch.get(&key) {
                            None if value.len() % 3 > 0 => batch.put_new(key, Value::Bytes(value)),
                            _ => batch.put(key, Value::Bytes(value)),
                        },
                        Change::Delete(key) => batch.delete(key),
                        Change::DeleteRange(from, to) => batch.delete_range(from, to),
                    }
                }
                for (key, value) in &expected_in_batch {
                    assert_eq!(batch.get(key).map(|value| value.to_bytes()).as_ref(), Some(value));
                }
            })
            .await;
        match random.random_range(0..6) {
            0 => tables.checkpoint().expect("a checkpoint"),
            // A dropped view leaves an extra frozen memtable.
            1 => drop(driver.state.get_current_snapshot().await.expect("a snapshot")),
            _ => {}
        }
        if random.random_ratio(1, 3) {
            let (backup, end) = back_up(&tables.pin(), 1, driver.machine.ranges(1), base);
            chain.push(backup);
            base = Some(end);
        }
        store.check_invariants();
        let readers = isolated.iter().map(|(tables, model)| (tables, model));
        for (tables, model) in readers.chain([(&tables, &model); 4]) {
            let (from, to) = (random_key(&mut random), random_key(&mut random));
            let expected: Vec<_> = if from < to {
                model.range(from.clone()..to.clone()).map(|(k, v)| (k.clone(), v.clone())).collect()
            } else {
                Vec::new()
            };
            let plain = |(key, value): (Vec<u8>, Value)| (key, value.to_bytes());
            let forward: Vec<_> = tables.scan(from.clone(), to.clone()).map(plain).collect();
            assert_eq!(forward, expected, "seed {seed}");
            let mut backward: Vec<_> = tables.scan_back(from.clone(), to).map(plain).collect();
            backward.reverse();
            assert_eq!(backward, expected, "seed {seed}");
            let found = tables.get(&from).map(|value| value.to_bytes());
            assert_eq!(found.as_ref(), model.get(&from), "seed {seed}");
        }
    }

    chain.push(back_up(&tables.pin(), 1, driver.machine.ranges(1), base).0);
    assert_eq!(restored(&chain, 1), model, "seed {seed}");
}

#[test]
fn scans_read_like_a_sorted_map_over_rows_in_memory() {
    run(async {
        for seed in 0..150 {
            let store = World::new(seed).open_with(separating()).expect("it opens");
            reads_like_a_sorted_map(seed, &store).await;
        }
    });
}

#[test]
fn scans_read_like_a_sorted_map_over_sled() {
    run(async {
        for seed in 0..8 {
            let dir = tempfile::tempdir().expect("a directory");
            let store = Store::open(dir.path(), separating()).expect("it opens");
            reads_like_a_sorted_map(seed, &store).await;
        }
    });
}

/// The row that replaces the first is created and deleted between two checkpoints, so the second
/// increment has no tombstone for it.
#[test]
fn a_row_that_an_increment_has_replaced_does_not_return() {
    run(async {
        let mut options = options();
        options.checkpoint.compaction_fan_in = 1_000;
        let store = World::new(1).open_with(options).expect("it opens");
        let tables = store.tables();
        let mut driver = Driver::open(&store);
        let ranges = driver.machine.ranges(1);
        let put = |batch: &mut Batch| batch.put_new(b"k".to_vec(), Value::Bytes("value".into()));
        let delete = |batch: &mut Batch| batch.delete(b"k".to_vec());

        driver.apply(put).await;
        tables.checkpoint().expect("a checkpoint");
        let (full, end) = back_up(&tables.pin(), 1, ranges.clone(), None);
        driver.apply(delete).await;
        tables.checkpoint().expect("a checkpoint");
        driver.apply(put).await;
        let (first, end) = back_up(&tables.pin(), 1, ranges.clone(), Some(end));
        driver.apply(delete).await;
        tables.checkpoint().expect("a checkpoint");
        let (second, _) = back_up(&tables.pin(), 1, ranges, Some(end));

        assert_eq!(restored(&[full, first, second], 1), Model::new());
    });
}

/// The older SSTable is corrupt, so an increment that reads it fails.
#[test]
fn an_increment_reads_no_sstable_that_is_older_than_its_base() {
    run(async {
        let world = World::new(1);
        let store = world.open().expect("it opens");
        let tables = store.tables();
        let mut driver = Driver::open(&store);
        let ranges = driver.machine.ranges(1);
        // A scan bypasses the cache from its second block on.
        let value = |seed: u64| Bytes::from(noise(seed, 10_000));
        let put = |key: u8, seed: u64| {
            move |batch: &mut Batch| batch.put(vec![key], Value::Bytes(value(seed)))
        };

        for key in 1..=3 {
            driver.apply(put(key, 0)).await;
        }
        tables.checkpoint().expect("a checkpoint");
        let (full, end) = back_up(&tables.pin(), 1, ranges.clone(), None);
        let older = tables.version().sstables[0].name().to_owned();
        world.disk.flip_bit(&older, 25_000, 0);
        assert!(tables.pin().hash(ranges.clone()).is_err());

        driver.apply(|batch| batch.delete(vec![1])).await;
        tables.checkpoint().expect("a checkpoint");
        driver.apply(put(2, 1)).await;
        let (increment, _) = back_up(&tables.pin(), 1, ranges, Some(end));

        let expected = [(vec![2], value(1)), (vec![3], value(0))];
        assert_eq!(restored(&[full, increment], 1), Model::from(expected));
    });
}

#[test]
fn long_ranges_are_read_in_batches_without_gaps() {
    run(async {
        let store = World::new(1).open().expect("it opens");
        let mut driver = Driver::open(&store);
        let key = |number: u32| [b"k", &number.to_be_bytes()[..]].concat();
        for layer in 0..3u32 {
            driver
                .apply(move |batch| {
                    for number in (0..2000u32)
                        .filter(|number| number % 3 == layer || number.is_multiple_of(7))
                    {
                        batch.put(
                            key(number),
                            Value::Bytes(Bytes::copy_from_slice(&layer.to_be_bytes())),
                        );
                    }
                    for number in (0..2000).filter(|number| number % 5 == layer) {
                        batch.delete(key(number));
                    }
                })
                .await;
            match layer {
                0 => store.tables().checkpoint().expect("a checkpoint"),
                _ => drop(driver.state.get_current_snapshot().await.expect("a snapshot")),
            }
        }
        let forward: Vec<_> = store.tables().scan(key(0), key(2000)).map(|(key, _)| key).collect();
        let mut backward: Vec<_> =
            store.tables().scan_back(key(0), key(2000)).map(|(key, _)| key).collect();
        backward.reverse();
        assert_eq!(forward, backward);
        assert!(forward.is_sorted());
        let is_live = |number: u32| {
            let put =
                (0..3u32).rev().find(|layer| number % 3 == *layer || number.is_multiple_of(7));
            let deleted = (0..3u32).rev().find(|layer| number % 5 == *layer);
            put.is_some_and(|put| deleted.is_none_or(|deleted| deleted < put))
        };
        let expected: Vec<_> = (0..2000).filter(|number| is_live(*number)).map(key).collect();
        assert_eq!(forward, expected);
    });
}

/// Counts how often it is encoded.
struct Counted {
    encoded: Arc<AtomicU64>,
    text: &'static str,
}

impl Deferred for Counted {
    fn to_bytes(&self) -> Vec<u8> {
        self.encoded.fetch_add(1, Ordering::Relaxed);
        self.text.into()
    }

    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn heap_bytes(&self) -> usize {
        self.text.len()
    }
}

#[test]
fn a_deferred_value_is_encoded_by_a_checkpoint_and_not_before() {
    run(async {
        let store = World::new(1).open().expect("it opens");
        let mut driver = Driver::open(&store);
        // The running hash samples the first entry, which would encode its values.
        driver.apply(|_| ()).await;
        let encoded = Arc::new(AtomicU64::new(0));
        let value =
            |text| Arc::new(Counted { encoded: encoded.clone(), text }) as Arc<dyn Deferred>;
        let (short, long) = (value("short-lived"), value("long-lived"));
        driver
            .apply(|batch| {
                batch.put(b"short".to_vec(), Value::Deferred(short));
                batch.put(b"long".to_vec(), Value::Deferred(long));
            })
            .await;
        let tables = store.tables();
        let Some(Value::Deferred(found)) = tables.get(b"short") else {
            panic!("it is kept as it is")
        };
        assert!(found.as_any().downcast::<Counted>().is_ok());
        driver.apply(|batch| batch.delete(b"short".to_vec())).await;
        assert_eq!(encoded.load(Ordering::Relaxed), 0);
        tables.checkpoint().expect("a checkpoint");
        assert_eq!(encoded.load(Ordering::Relaxed), 1, "the row that was gone is never encoded");
        assert!(matches!(tables.get(b"long"), Some(Value::Bytes(bytes)) if bytes == "long-lived"));
        assert!(tables.get(b"short").is_none());
        assert_eq!((store.metrics().checkpoints, store.metrics().memtable_bytes), (1, 0));
    });
}

#[test]
fn a_large_memtable_is_flushed_automatically() {
    run(async {
        let world = World::new(1);
        let mut options = options();
        options.checkpoint.memtable_bytes_max = 100_000;
        let store = world.open_with(options).expect("it opens");
        let mut driver = Driver::open(&store);
        for number in 0..500u32 {
            driver
                .apply(move |batch| {
                    batch.put(number.to_be_bytes().to_vec(), Value::Bytes(vec![7; 2000].into()))
                })
                .await;
        }
        assert!(store.metrics().checkpoints >= 3, "{:?}", store.metrics());
        assert!(store.metrics().memtable_bytes < 500_000, "{:?}", store.metrics());
        assert_eq!(store.tables().scan(vec![0], vec![1]).count(), 500);
    });
}

#[test]
fn memtables_that_views_have_frozen_count_towards_the_limit() {
    run(async {
        let world = World::new(1);
        let mut options = options();
        options.checkpoint.memtable_bytes_max = 100_000;
        let store = world.open_with(options).expect("it opens");
        let mut driver = Driver::open(&store);
        for number in 0..500u32 {
            let (key, value) = (number.to_be_bytes().to_vec(), Value::Bytes(vec![7; 2000].into()));
            driver.apply(move |batch| batch.put(key.clone(), value.clone())).await;
            drop(store.tables().pin());
            assert!(store.metrics().memtable_bytes < 500_000, "{:?}", store.metrics());
        }
    });
}

#[test]
fn replayed_entries_are_flushed_after_startup() {
    run(async {
        let world = World::new(1);
        let mut options = options();
        options.checkpoint.memtable_bytes_max = 100_000;
        let store = world.open_with(options).expect("it opens");
        let mut driver = Driver::open(&store);
        for number in 0..10u32 {
            driver
                .apply(move |batch| {
                    batch.put(number.to_be_bytes().to_vec(), Value::Bytes(vec![7; 2000].into()))
                })
                .await;
        }
        assert_eq!(store.metrics().checkpoints, 0);
        store.opened();
        let moved = async {
            while store.metrics().memtable_bytes > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), moved).await.expect("a checkpoint");
        assert_eq!(store.metrics().checkpoints, 1);
    });
}

#[test]
fn a_batch_is_seen_as_a_whole_while_checkpoints_are_made() {
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(dir.path(), options()).expect("it opens");
        let mut driver = Driver::open(&store);
        let keys: Vec<Vec<u8>> = (0..20u8).map(|number| vec![b'k', number * 10]).collect();
        let all = keys.clone();
        let write = move |round: u64| {
            let keys = all.clone();
            move |batch: &mut Batch| {
                for key in keys {
                    batch.put(key, Value::Bytes(Bytes::copy_from_slice(&round.to_be_bytes())));
                }
            }
        };
        driver.apply(write(0)).await;
        let stop = Arc::new(AtomicBool::new(false));
        let readers: Vec<_> = [false, true]
            .into_iter()
            .map(|backward| {
                let (tables, stop) = (store.tables(), stop.clone());
                std::thread::spawn(move || {
                    let mut reads = 0;
                    while reads == 0 || !stop.load(Ordering::Relaxed) {
                        // Fewer rows than the first batch of a scan holds, so the read is atomic.
                        let (from, to) = (vec![b'k'], vec![b'k', 70]);
                        let scan = if backward {
                            tables.scan_back(from, to)
                        } else {
                            tables.scan(from, to)
                        };
                        let found: Vec<Bytes> = scan.map(|(_, value)| value.to_bytes()).collect();
                        assert_eq!(found.len(), 7);
                        assert!(found.iter().all(|value| *value == found[0]), "{found:?}");
                        reads += 1;
                    }
                })
            })
            .collect();
        for round in 1..300 {
            driver.apply(write(round)).await;
            if round % 10 == 0 {
                store.tables().checkpoint().expect("a checkpoint");
            }
        }
        stop.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("no torn read");
        }
    });
}

#[test]
fn a_checkpoint_that_finds_the_disk_full_is_retried() {
    run(async {
        let world = World::new(1);
        let store =
            world.open_with(Options { is_separated: |_| true, ..options() }).expect("it opens");
        let mut driver = Driver::open(&store);
        driver
            .apply(|batch| batch.put(b"key".to_vec(), Value::Bytes(vec![7; 100_000].into())))
            .await;
        world.disk.limit(Some(world.disk.bytes()));
        let tables = store.tables();
        let made = std::thread::spawn(move || tables.checkpoint());
        while store.metrics().checkpoints_failed == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        assert!(store.fault().is_some_and(|fault| fault.error.is_full() && fault.is_transient));
        driver.apply(|batch| batch.put(b"other".to_vec(), Value::Bytes("more".into()))).await;
        world.disk.limit(None);
        made.join().expect("no panic").expect("a checkpoint");
        assert!(store.fault().is_none());
        let keys: Vec<_> = store.tables().scan(vec![0], vec![255]).map(|(key, _)| key).collect();
        assert_eq!(keys, [b"key".to_vec(), b"other".to_vec()]);
    });
}

/// A power cut at any point of a checkpoint leaves the rows of exactly one index, and replaying the
/// log leads to the expected rows.
#[test]
fn a_power_cut_anywhere_in_a_checkpoint_leaves_rows_of_one_index() {
    let payload_of = |index: u64| format!("payload {index}").into_bytes();
    let payloads: Vec<Vec<u8>> = (0..60).map(payload_of).collect();
    let model = |count: usize| expected_rows(3, payloads[..count].iter().map(Vec::as_slice));
    let (mut cuts, mut before, mut after) = (0, 0, 0);
    // Whether an unsynced rename survives depends on the seed.
    const SEEDS_PER_CUT: u64 = 16;
    for seed in SEEDS_PER_CUT.. {
        let operations = seed / SEEDS_PER_CUT;
        let is_done = run(async {
            let world = World::new(seed);
            {
                let store = world.open().expect("it opens");
                let mut group = Group::open(&store, 3).expect("a group");
                for (index, payload) in payloads.iter().enumerate() {
                    group.append_durably(index as u64, payload).await;
                }
                group.apply(0, 25).await.expect("it applies");
                store.tables().checkpoint().expect("a checkpoint");
                group.apply(25, 55).await.expect("it applies");
                world.disk.cut_after(operations);
                if store.tables().checkpoint().is_ok() {
                    return true;
                }
            }
            let store = world.cut().open().expect("it opens");
            let mut group = Group::open(&store, 3).expect("a group");
            store.check_invariants();
            let applied = group.applied().await.expect("something was applied") + 1;
            assert!(applied == 25 || applied == 55, "{applied}");
            *(if applied == 25 { &mut before } else { &mut after }) += 1;
            assert_eq!(rows(&store, 3), model(applied as usize), "cut at operation {operations}");
            group.apply(applied, 60).await.expect("it applies");
            assert_eq!(rows(&store, 3), model(60), "cut at operation {operations}");
            store.tables().checkpoint().expect("a checkpoint");
            assert_eq!(rows(&store, 3), model(60), "cut at operation {operations}");
            false
        });
        if is_done {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 50 && before > 0 && after > 0, "{cuts} cuts, {before} before, {after} after");
}

/// Uses real files, and drops the store without closing it.
#[test]
fn sled_and_the_log_together_lead_to_the_same_rows_after_a_kill() {
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let payloads: Vec<Vec<u8>> =
            (0..200u32).map(|index| vec![index as u8; 1 + index as usize * 300]).collect();
        {
            let store = Store::open(dir.path(), options()).expect("it opens");
            let mut group = Group::open(&store, 3).expect("a group");
            for (index, payload) in payloads.iter().enumerate() {
                group.append_durably(index as u64, payload).await;
            }
            group.apply(0, 120).await.expect("it applies");
            store.tables().checkpoint().expect("a checkpoint");
            group.apply(120, 180).await.expect("it applies");
        }
        let store = Store::open(dir.path(), options()).expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        assert_eq!(group.applied().await, Some(119));
        let found = group.read(0, 200).await;
        assert!(found.iter().map(payload).eq(payloads.iter().cloned().map(Bytes::from)));
        group.apply(120, 200).await.expect("it applies");
        let expected = expected_rows(3, payloads.iter().map(Vec::as_slice));
        assert_eq!(rows(&store, 3), expected);
        store.close().expect("it closes");
        drop((group, store));
        let store = Store::open(dir.path(), options()).expect("it opens");
        let (_, mut state) = store.group(3, Arc::new(TestMachine)).expect("a group");
        assert_eq!(state.applied_state().await.expect("known").0.map(|id| id.index), Some(199));
        assert_eq!(rows(&store, 3), expected);
    });
}
