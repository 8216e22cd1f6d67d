//! The value log: separation, garbage collection, and damage.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::storage::RaftStateMachine as _;

use super::support::{Group, Model, World, key, noise, options, prefix, rows, run, until, viewed};
use crate::{
    Batch, Error, Gaps, KeyRange, Machine, Options, Payload, Scope, Store, Value, disk::Disk as _,
};

const GROUP: u64 = 3;
const ROW_BYTES: usize = 4_000;

/// An entry `+ FROM TO` creates the separated rows with these numbers, and `- FROM TO` deletes
/// them.
struct Numbered;

impl Machine for Numbered {
    fn apply(
        &self,
        _group: u64,
        _index: u64,
        _term: u64,
        payload: &Payload,
        batch: &mut Batch,
    ) -> Bytes {
        for (key, value) in named_rows(&payload.bytes) {
            if payload.bytes[0] == b'+' {
                batch.put_new(key, Value::Bytes(value))
            } else {
                batch.delete(key)
            }
        }
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

fn named_rows(payload: &[u8]) -> Model {
    let words: Vec<&str> = std::str::from_utf8(payload).unwrap().split(' ').collect();
    model(words[1].parse().unwrap()..words[2].parse().unwrap())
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
    group
        .append_durably(index, format!("{sign} {} {}", numbers.start, numbers.end).as_bytes())
        .await;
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
    world
        .disk
        .list("history")
        .unwrap_or_default()
        .iter()
        .map(|name| format!("history/{name}"))
        .collect()
}

#[test]
fn values_are_written_once_and_compaction_moves_only_pointers() {
    const ROWS: u32 = 1_100;
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(dir.path(), Options { cache_bytes: 64 << 20, ..options() })
            .expect("it opens");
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
        assert_eq!(rows(&store, GROUP), Model::new());
        assert!(store.fault().is_none());
    });
}

/// The generations of a snapshot lie between those of two checkpoints, which must not be merged
/// across them.
#[test]
fn a_snapshot_that_arrives_during_checkpoints_keeps_its_values() {
    run(async {
        let leader = with_generations(1).await.open().expect("it opens");
        let sent = group(&leader)
            .state
            .get_current_snapshot()
            .await
            .expect("a snapshot")
            .expect("there is one");
        let world = World::new(2);
        let store = world.open_with(eager()).expect("it opens");
        let mut group = group(&store);
        change(&store, &mut group, '+', 100..101).await;
        let mut writer = store.receive_snapshot(GROUP, 0).expect("a file");
        sent.snapshot.stream(Gaps::Lost, |chunk| writer.write(&chunk)).expect("it arrives");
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
        let sent = group(&leader)
            .state
            .get_current_snapshot()
            .await
            .expect("a snapshot")
            .expect("there is one");
        let world = World::new(2);
        let store = world.open().expect("it opens");
        for is_finished in [false, true] {
            let mut writer = store.receive_snapshot(GROUP, 0).expect("a file");
            sent.snapshot.stream(Gaps::Lost, |chunk| writer.write(&chunk)).expect("it arrives");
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

/// Repairs all known damage from the rows of another replica. Returns the number of rows that were
/// needed, and of those that it lacks, which are written off.
fn repair(store: &Store, replica: &Model) -> (usize, usize) {
    let (mut needed, mut lost) = (0, 0);
    for repair in store.tables().repairs() {
        let mut repair = repair.expect("a diagnosis");
        for key in Vec::from_iter(repair.wanted().keys().cloned()) {
            needed += 1;
            repair.supply(&key, Bytes::from(vec![7; ROW_BYTES]));
            match replica.get(&key) {
                Some(value) => repair.supply(&key, value.clone()),
                None => repair.write_off(&key),
            }
        }
        lost += repair.wanted().len();
        repair.finish().expect("it ends");
    }
    store.check_invariants();
    (needed, lost)
}

/// The rows that can be read.
fn readable(store: &Store) -> Model {
    let rows = store.tables().scan(prefix(GROUP), prefix(GROUP + 1)).checked();
    rows.filter_map(|(key, value)| Some((key, value.ok()?.to_bytes()))).collect()
}

#[test]
fn a_damaged_generation_is_found_by_the_scrub_and_repaired_by_row() {
    let flip: fn(Vec<u8>) -> Option<Vec<u8>> = |mut content| {
        content[100] ^= 1;
        Some(content)
    };
    let truncate: fn(Vec<u8>) -> Option<Vec<u8>> =
        |content| Some(content[..content.len() - 100].to_vec());
    for (damage, bad_rows) in [(flip, 5), (truncate, 5), (|_| None, 10)] {
        run(async {
            let world = with_generations(1).await;
            let name = &generations(&world)[2];
            world.disk.replace(name, damage(world.disk.content(name)));
            let store =
                world.open_with(Options { scrub_period: Duration::from_millis(2), ..lazy() });
            let store = store.expect("a start reads no values");
            store.tables().value_damage_found().await;

            let read = store
                .tables()
                .try_read(|tables| tables.scan(prefix(GROUP), prefix(GROUP + 1)).count());
            assert!(matches!(*read.expect_err("a value is bad"), Error::Unreadable(_)));
            assert_eq!(readable(&store).len(), 40 - bad_rows);
            assert!(store.fault().is_none());
            assert!(store.damage().is_some() && !store.is_damaged(GROUP));

            assert_eq!(repair(&store, &model(0..40)), (bad_rows, 0));
            assert_eq!(store.metrics().history_repaired_bytes, 10 * ROW_BYTES as u64);
            assert_eq!(store.damage(), None);
            drop(store);

            let store = world.cut().open().expect("it opens");
            assert!(rows(&store, GROUP) == model(0..40));
            store.verify().expect("it is intact");
        });
    }
}

#[test]
fn a_power_cut_anywhere_in_a_repair_loses_no_value() {
    for cut in 0.. {
        let is_done = run(async {
            let world = with_generations(cut).await;
            world.disk.flip_bit(&generations(&world)[2], 100, 0);
            let store = world.open_with(lazy()).expect("it opens");
            store.verify().expect_err("a block is bad");

            let mut repairing = store.tables().repairs().next().expect("one").expect("a diagnosis");
            model(0..40).into_iter().for_each(|(key, value)| repairing.supply(&key, value));
            world.disk.cut_after(cut);
            let is_done = repairing.finish().is_ok() && !world.disk.is_off();
            drop(store);

            let store = world.cut().open_with(lazy()).expect("it opens");
            assert!(readable(&store).len() >= if is_done { 40 } else { 35 }, "cut {cut}");
            repair(&store, &model(0..40));
            assert!(rows(&store, GROUP) == model(0..40), "cut {cut}");
            is_done
        });
        if is_done {
            assert!(cut > 3, "{cut} cuts");
            break;
        }
    }
}

#[test]
fn a_lost_row_keeps_its_key_through_a_snapshot_and_can_be_repaired_later() {
    run(async {
        let world = with_generations(1).await;
        world.disk.replace(&generations(&world)[1], None);
        let store = world.open_with(lazy()).expect("it opens");
        let mut replica = model(0..40);
        let (lost, _) = model([13]).pop_first().expect("a row");
        replica.remove(&lost);

        // The snapshot is older than the repair.
        let sent = group(&store)
            .state
            .get_current_snapshot()
            .await
            .expect("a snapshot")
            .expect("there is one");
        assert_eq!(repair(&store, &replica), (10, 1));
        assert!(matches!(
            *store.tables().try_read(|it| it.get(&lost)).expect_err("it is lost"),
            Error::Lost(_)
        ));

        let receiver = World::new(2).open_with(lazy()).expect("it opens");
        group(&receiver)
            .state
            .install_snapshot(&sent.meta, sent.snapshot)
            .await
            .expect("it is installed");
        for store in [&store, &receiver] {
            assert!(readable(store) == replica && store.damage().is_some());
            assert_eq!(repair(store, &model(0..40)), (1, 0));
            assert!(rows(store, GROUP) == model(0..40));
            store.verify().expect("it is intact");
        }
    });
}

#[test]
fn a_snapshot_with_postponed_rows_keeps_the_copies_of_its_receiver() {
    run(async {
        let world = with_generations(1).await;
        world.disk.replace(&generations(&world)[1], None);
        let store = world.open_with(lazy()).expect("it opens");
        let repairing = store.tables().repairs().next().expect("one").expect("a diagnosis");
        repairing.wanted().keys().for_each(|key| repairing.postpone(key));
        assert_eq!(repairing.wanted().len(), 10);

        // Of the rows that the sender lacks, it has applied five, and has three more in its log.
        let separated_rows = |payload: &[u8]| {
            named_rows(payload).into_iter().map(|(key, value)| (key, value.to_vec())).collect()
        };
        let receiver =
            World::new(2).open_with(Options { separated_rows, ..lazy() }).expect("it opens");
        let mut receiving = group(&receiver);
        change(&receiver, &mut receiving, '+', 0..15).await;
        receiving.append_durably(1, b"+ 15 17").await;
        receiving.append_durably(2, b"+ 17 18").await;

        let sent = group(&store)
            .state
            .get_current_snapshot()
            .await
            .expect("a snapshot")
            .expect("there is one");
        let mut writer = receiver.receive_snapshot(GROUP, 0).expect("there is space");
        sent.snapshot
            .stream(Gaps::LostOrPostponed, |chunk| writer.write(&chunk))
            .expect("it does not wait");
        let received = writer.finish().expect("it is complete");
        receiving.state.install_snapshot(&sent.meta, received).await.expect("it is installed");

        assert!(readable(&receiver) == model((0..18).chain(20..40)));
        assert_eq!(repair(&receiver, &model(0..40)), (2, 0));
        receiver.verify().expect("it is intact");
    });
}

#[test]
fn a_backup_that_finds_damage_continues_after_the_repair() {
    run(async {
        let world = with_generations(1).await;
        world.disk.flip_bit(&generations(&world)[2], 100, 0);
        let store = world.open_with(lazy()).expect("it opens");
        let view = store.tables().pin();
        let backup = std::thread::spawn(move || viewed(&view, GROUP, Numbered.ranges(GROUP)));

        store.tables().value_damage_found().await;
        assert_eq!(repair(&store, &model(0..40)), (5, 0));
        assert!(backup.join().expect("it succeeds") == model(0..40));
    });
}

#[test]
fn deleted_rows_need_no_copy() {
    run(async {
        let world = with_generations(1).await;
        world.disk.replace(&generations(&world)[1], Some(Vec::new()));
        let store = world.open_with(lazy()).expect("it opens");
        change(&store, &mut group(&store), '-', 10..18).await;
        store.verify().expect_err("a generation is empty");

        assert_eq!(repair(&store, &model(18..20)), (2, 0));
        store.verify().expect("the holes are known");
        drop(store);

        let store = world.open_with(lazy()).expect("it opens");
        store.verify().expect("the holes are no new damage");
        assert!(rows(&store, GROUP) == model((0..10).chain(18..40)));
    });
}

#[test]
fn restored_files_complete_a_partial_repair() {
    run(async {
        let world = with_generations(1).await;
        let files: Vec<_> =
            generations(&world).into_iter().map(|name| (world.disk.content(&name), name)).collect();
        files.iter().for_each(|(_, name)| world.disk.replace(name, None));
        assert_eq!(repair(&world.open_with(lazy()).expect("it opens"), &model([7])), (40, 39));

        for (content, name) in &files {
            world
                .disk
                .open(name)
                .and_then(|file| file.write_at(0, content))
                .expect("it is restored");
        }
        drop(world.open_with(lazy()).expect("it opens, and deletes nothing"));
        let store = world.open_with(lazy()).expect("it opens");
        assert_eq!(repair(&store, &Model::new()), (0, 0));
        assert!(rows(&store, GROUP) == model(0..40));
        until("only the repaired generation is left", || generations(&world).len() == 1).await;
    });
}

#[test]
fn a_restored_generation_is_used_whatever_its_revision() {
    run(async {
        let world = with_generations(1).await;
        let merging = world.open_with(eager()).expect("it opens");
        until("the generations are merged", || generations(&world).len() == 1).await;
        drop(merging);

        let name = generations(&world).remove(0);
        let content = world.disk.content(&name);
        world.disk.replace(&name, None);
        assert_eq!(repair(&world.open_with(lazy()).expect("it opens"), &model([7])), (40, 39));

        world.disk.open(&name).and_then(|file| file.write_at(0, &content)).expect("it is restored");
        let store = world.open_with(lazy()).expect("it opens");
        assert_eq!(repair(&store, &Model::new()), (0, 0));
        assert!(rows(&store, GROUP) == model(0..40));
    });
}

#[test]
fn restored_generations_repair_the_one_into_which_they_were_merged() {
    run(async {
        let world = with_generations(1).await;
        let files: Vec<_> =
            generations(&world).into_iter().map(|name| (world.disk.content(&name), name)).collect();
        let merging = world.open_with(eager()).expect("it opens");
        until("the generations are merged", || generations(&world).len() == 1).await;
        drop(merging);

        world.disk.replace(&generations(&world)[0], Some(Vec::new()));
        for (content, name) in &files {
            world
                .disk
                .open(name)
                .and_then(|file| file.write_at(0, content))
                .expect("it is restored");
        }
        let store = world.open_with(lazy()).expect("it opens");
        assert_eq!(repair(&store, &Model::new()), (0, 0));
        assert!(rows(&store, GROUP) == model(0..40));
    });
}

/// An operator may yet restore it.
#[test]
fn a_generation_for_which_nothing_was_found_stays_as_it_is() {
    run(async {
        let world = with_generations(1).await;
        let name = &generations(&world)[1];
        let content = world.disk.content(name);
        world.disk.replace(name, None);

        let store = world.open_with(eager()).expect("it opens");
        assert_eq!(repair(&store, &Model::new()), (10, 10));
        drop(store.erase_tables(Scope::All).await.expect("it does not wait for that generation"));
        drop(store);

        world.disk.open(name).and_then(|file| file.write_at(0, &content)).expect("it is restored");
        assert!(rows(&world.open().expect("it opens"), GROUP) == model(0..40));
    });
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
        let files = [sstable, generations(&written).remove(0)]
            .map(|name| (written.disk.content(&name), name));
        let golden = super::golden::read(
            "value-log-4.bin",
            &bincode::serialize(&files).expect("it encodes"),
        );
        let world = World::new(2);
        for (content, name) in
            bincode::deserialize::<[(Vec<u8>, String); 2]>(&golden).expect("two files")
        {
            world.disk.open(&name).and_then(|file| file.write_at(0, &content)).expect("a copy");
        }
        assert!(rows(&world.open().expect("it opens"), GROUP) == model(0..1));
    });
}
