//! The value log: separation, garbage collection, and damage.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::storage::RaftStateMachine as _;

use super::support::{Group, Model, World, key, noise, options, prefix, rows, run, until, viewed};
use crate::{Batch, Error, KeyRange, Machine, Options, Payload, Store, Value, disk::Disk as _};

const GROUP: u64 = 3;
const ROW_BYTES: usize = 4_000;

/// An entry `+ FROM TO` creates the separated rows with these numbers, and `- FROM TO` deletes them.
struct Numbered;

impl Machine for Numbered {
    fn apply(&self, _group: u64, _index: u64, _term: u64, payload: &Payload, batch: &mut Batch) -> Bytes {
        let words: Vec<&str> = std::str::from_utf8(&payload.bytes).unwrap().split(' ').collect();
        for (key, value) in model(words[1].parse().unwrap()..words[2].parse().unwrap()) {
            if words[0] == "+" { batch.put_new(key, Value::Bytes(value)) } else { batch.delete(key) }
        }
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

/// Keys are hashed, so that their order is not that of the checkpoints.
fn model(numbers: impl IntoIterator<Item = u32>) -> Model {
    let name = |number: u32| format!("entry/{:08x}", number.wrapping_mul(0x9e37_79b1));
    numbers
        .into_iter()
        .map(|number| (key(GROUP, &name(number)), noise(number.into(), ROW_BYTES).into()))
        .collect()
}

/// Options under which garbage is collected at once.
fn eager() -> Options {
    let mut options = options();
    options.checkpoint.every = Duration::from_millis(20);
    options
}

/// Options under which nothing is merged.
fn lazy() -> Options {
    let mut options = options();
    options.checkpoint.compaction_fan_in = 1_000;
    options
}

fn group(store: &Store) -> Group {
    let (log, state) = store.group(GROUP, Arc::new(Numbered)).expect("a group");
    Group { number: GROUP, log, state }
}

/// Applies an entry and takes a checkpoint.
async fn change(store: &Store, group: &mut Group, sign: char, numbers: Range<u32>) {
    let index = group.applied().await.map_or(0, |applied| applied + 1);
    group.append_durably(index, format!("{sign} {} {}", numbers.start, numbers.end).as_bytes()).await;
    group.apply(index, index + 1).await.expect("it applies");
    store.tables().checkpoint().expect("a checkpoint");
}

/// A stopped store with four generations of ten rows.
async fn with_generations(seed: u64) -> World {
    let world = World::new(seed);
    let store = world.open_with(lazy()).expect("it opens");
    let mut group = group(&store);
    for first in [0, 10, 20, 30] {
        change(&store, &mut group, '+', first..first + 10).await;
    }
    assert_eq!(generations(&world).len(), 4);
    world
}

fn generations(world: &World) -> Vec<String> {
    world.disk.list("history").unwrap_or_default().iter().map(|name| format!("history/{name}")).collect()
}

#[test]
fn values_are_written_once_and_compaction_moves_only_pointers() {
    const ROWS: u32 = 1_100;
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let store =
            Store::open(dir.path(), Options { cache_bytes: 64 << 20, ..options() }).expect("it opens");
        let mut group = group(&store);
        for first in [0, ROWS, 2 * ROWS] {
            change(&store, &mut group, '+', first..first + ROWS).await;
        }
        until("the tables are merged", || store.metrics().sstables == 1).await;
        let (metrics, payload) = (store.metrics(), u64::from(3 * ROWS) * ROW_BYTES as u64);
        assert_eq!((metrics.history_generations, metrics.history_copied_bytes), (3, 0));
        assert!(metrics.sstable_bytes + metrics.compacted_bytes < payload / 40, "{metrics:?}");
        assert!((payload..payload * 5 / 4).contains(&metrics.history_bytes), "{metrics:?}");
        assert!(rows(&store, GROUP) == model(0..3 * ROWS));
    });
}

#[test]
fn space_returns_while_the_store_runs() {
    run(async {
        let world = with_generations(1).await;
        let mut options = eager();
        options.checkpoint.compaction_fan_in = 1_000;
        let store = world.open_with(options).expect("it opens");
        let mut group = group(&store);
        change(&store, &mut group, '-', 0..20).await;
        until("the dead generations are deleted", || generations(&world).len() == 2).await;
        assert_eq!(store.metrics().history_copied_bytes, 0);
        change(&store, &mut group, '-', 21..39).await;
        until("the survivors are copied", || generations(&world).len() == 1).await;
        assert_eq!(store.metrics().history_copied_bytes, 2 * ROW_BYTES as u64);
        assert_eq!(rows(&store, GROUP), model([20, 39]));
        drop((group, store));
        assert_eq!(rows(&world.cut().open().expect("it opens"), GROUP), model([20, 39]));
    });
}

#[test]
fn a_view_keeps_its_generations() {
    run(async {
        let world = with_generations(1).await;
        let store = world.open_with(eager()).expect("it opens");
        let view = store.tables().pin();
        change(&store, &mut group(&store), '-', 0..40).await;
        until("all values are dead", || store.metrics().history_generations == 0).await;
        assert!(viewed(&view, GROUP, Numbered.ranges(GROUP)) == model(0..40));
        drop(view);
        until("the files are deleted", || generations(&world).is_empty()).await;
    });
}

#[test]
fn deleting_rows_reads_no_value() {
    run(async {
        let world = with_generations(1).await;
        generations(&world).iter().for_each(|name| world.disk.replace(name, Some(Vec::new())));
        let store = world.open_with(lazy()).expect("it opens");
        let mut batch = Batch::new(store.tables());
        batch.delete_range(prefix(GROUP), prefix(GROUP + 1));
        store.tables().commit(GROUP, batch, &mut group(&store).state.watermark);
        assert_eq!((rows(&store, GROUP), store.fault()), (Model::new(), None));
    });
}

/// The generations of a snapshot lie between those of two checkpoints, which must not be merged across them.
#[test]
fn a_snapshot_that_arrives_during_checkpoints_keeps_its_values() {
    run(async {
        let leader = with_generations(1).await.open().expect("it opens");
        let sent =
            group(&leader).state.get_current_snapshot().await.expect("a snapshot").expect("there is one");
        let world = World::new(2);
        let store = world.open_with(eager()).expect("it opens");
        let mut group = group(&store);
        change(&store, &mut group, '+', 100..101).await;
        let mut writer = store.receive_snapshot(0).expect("a file");
        sent.snapshot.stream(|chunk| writer.write(&chunk)).expect("it arrives");
        let received = writer.finish().expect("it is complete");
        for number in 101..104 {
            change(&store, &mut group, '+', number..number + 1).await;
        }
        until("small generations are merged", || store.metrics().history_copied_bytes > 0).await;
        group.state.install_snapshot(&sent.meta, received).await.expect("it is installed");
        assert!(rows(&store, GROUP) == model(0..40));
        drop((group, store));
        assert!(rows(&world.cut().open().expect("it opens"), GROUP) == model(0..40));
    });
}

#[test]
fn values_that_are_read_ahead_arrive_in_order() {
    run(async {
        let store = World::new(1).open_with(lazy()).expect("it opens");
        let mut group = group(&store);
        for first in (0..1_400).step_by(200) {
            change(&store, &mut group, '+', first..first + 200).await;
        }
        change(&store, &mut group, '-', 100..150).await;
        let found = viewed(&store.tables().pin(), GROUP, Numbered.ranges(GROUP));
        assert!(found == model((0..100).chain(150..1_400)));
    });
}

#[test]
fn an_abandoned_snapshot_leaves_no_generation() {
    run(async {
        let leader = with_generations(1).await.open().expect("it opens");
        let sent =
            group(&leader).state.get_current_snapshot().await.expect("a snapshot").expect("there is one");
        let world = World::new(2);
        let store = world.open().expect("it opens");
        for is_finished in [false, true] {
            let mut writer = store.receive_snapshot(0).expect("a file");
            sent.snapshot.stream(|chunk| writer.write(&chunk)).expect("it arrives");
            assert_eq!(generations(&world).len(), 1);
            if is_finished {
                drop(writer.finish().expect("it is complete"))
            } else {
                drop(writer)
            }
            assert_eq!(generations(&world), [""; 0]);
        }
    });
}

#[test]
fn a_power_cut_anywhere_in_garbage_collection_loses_no_value() {
    let mut cuts = 0;
    for seed in 3.. {
        let is_done = run(async {
            let world = with_generations(seed).await;
            let store = world.open_with(lazy()).expect("it opens");
            change(&store, &mut group(&store), '-', 2..35).await;
            drop(store);
            world.disk.cut_after(seed / 3);
            if let Ok(store) = world.open_with(eager()) {
                let is_collected = || store.metrics().history_bytes < 8 * ROW_BYTES as u64;
                until("the power is cut", || world.disk.is_off() || is_collected()).await;
                store.check_invariants();
                drop(store);
            }
            let is_done = !world.disk.is_off();
            let store = world.cut().open().expect("it opens");
            store.check_invariants();
            assert!(rows(&store, GROUP) == model((0..2).chain(35..40)), "seed {seed}");
            store.verify().expect("it is intact");
            is_done
        });
        if is_done {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 100, "{cuts} cuts");
}

#[test]
fn a_missing_generation_keeps_the_store_from_opening() {
    run(async {
        let world = with_generations(1).await;
        world.disk.replace(&generations(&world)[1], None);
        assert!(matches!(world.open().err(), Some(Error::RowsLost(_))));
        let salvaged = Store::salvage_over(Arc::new(world.disk.clone()), options()).expect("it ends");
        assert!(salvaged.affects(&Numbered.ranges(GROUP)[0]));
        assert!(rows(&world.open().expect("it opens"), GROUP) == model((0..10).chain(20..40)));
    });
}

/// An operator may restore the SSTables.
#[test]
fn generations_outlive_a_start_without_their_sstables() {
    run(async {
        let world = with_generations(1).await;
        for name in world.disk.list("sstables").expect("names") {
            world.disk.replace(&format!("sstables/{name}"), None);
        }
        let store = world.open().expect("only a group knows that it lacks rows");
        assert_eq!(generations(&world).len(), 4);
        store.opened();
        assert_eq!(generations(&world), [""; 0]);
    });
}

#[test]
fn a_bad_or_lost_block_is_found_by_the_scrub_and_never_served() {
    let flip: fn(&mut Vec<u8>) = |content| content[100] ^= 1;
    let truncate: fn(&mut Vec<u8>) = |content| content.truncate(content.len() - 100);
    for damage in [flip, truncate] {
        run(async {
            let world = with_generations(1).await;
            let name = &generations(&world)[2];
            let mut content = world.disk.content(name);
            damage(&mut content);
            world.disk.replace(name, Some(content));
            let store = world.open_with(Options { scrub_period: Duration::from_millis(2), ..lazy() });
            let store = Arc::new(store.expect("a start reads no values"));
            until("the scrub finds it", || store.damage().is_some_and(|why| why.contains(name))).await;
            assert_eq!(store.fault(), None, "the store keeps running");
            let reader = store.clone();
            assert!(std::thread::spawn(move || rows(&reader, GROUP)).join().is_err());
            assert!(store.fault().is_some_and(|fault| !fault.is_transient));
            drop(store);
            assert!(matches!(world.open().err(), Some(Error::Recorded(_))));

            Store::salvage_over(Arc::new(world.disk.clone()), options()).expect("it ends");
            let store = world.open().expect("it opens");
            let (found, all) = (rows(&store, GROUP), model(0..40));
            assert!(
                found.len() == 35 && found.iter().all(|(key, value)| all[key] == value),
                "one block is lost"
            );
            store.verify().expect("the rest is intact");
        });
    }
}

#[test]
fn garbage_collection_leaves_a_damaged_generation_alone() {
    run(async {
        let world = with_generations(1).await;
        let name = &generations(&world)[0];
        world.disk.flip_bit(name, 100, 0);
        let store = world.open_with(options()).expect("it opens");
        until("the others are merged", || store.metrics().history_generations == 2).await;
        assert!(store.damage().is_some_and(|why| why.contains(name)) && store.fault().is_none());
    });
}

#[test]
fn damage_is_forgotten_when_its_generation_is_deleted() {
    run(async {
        let world = with_generations(1).await;
        world.disk.flip_bit(&generations(&world)[0], 100, 0);
        let store = world.open_with(Options { scrub_period: Duration::from_millis(2), ..eager() });
        let store = store.expect("it opens");
        until("the damage is found", || store.damage().is_some()).await;
        change(&store, &mut group(&store), '-', 0..10).await;
        until("the damage is gone", || store.damage().is_none()).await;
        assert_eq!(rows(&store, GROUP), model(10..40));
    });
}

/// Covers a pointer, the name of a generation and its blocks.
#[test]
fn a_golden_generation_is_readable() {
    run(async {
        let written = World::new(1);
        let store = written.open().expect("it opens");
        change(&store, &mut group(&store), '+', 0..1).await;
        let sstable = format!("sstables/{0:016x}-{0:016x}", 1);
        let files =
            [sstable, generations(&written).remove(0)].map(|name| (written.disk.content(&name), name));
        let golden = super::golden::read("value-log-2.bin", &bincode::serialize(&files).expect("it encodes"));
        let world = World::new(2);
        for (content, name) in bincode::deserialize::<[(Vec<u8>, String); 2]>(&golden).expect("two files") {
            world.disk.open(&name).and_then(|file| file.write_at(0, &content)).expect("a copy");
        }
        assert!(rows(&world.open().expect("it opens"), GROUP) == model(0..1));
    });
}
