//! Detection, recording and salvage of damage.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::support::{Group, World, expected_rows, noise, options as separating, prefix, rows, run};
use crate::{Batch, KeyRange, Machine, Options, Payload, Store, Value, disk::Disk as _};

const GROUP: u64 = 3;
const ENTRIES: u64 = 18;

/// It does not compress, so that a table has many blocks.
fn payload(index: u64) -> Vec<u8> {
    noise(index, 4_000)
}

/// All values stay in the SSTables.
fn options() -> Options {
    Options { is_separated: |_| false, ..separating() }
}

/// A world with one SSTable, and the name of that table.
async fn with_a_table() -> (World, String) {
    let world = World::new(1);
    let store = world.open_with(options()).expect("it opens");
    let mut group = Group::open(&store, GROUP).expect("a group");
    for index in 0..ENTRIES {
        group.append_durably(index, &payload(index)).await;
    }
    group.apply(0, ENTRIES).await.expect("it applies");
    store.close().expect("it closes");
    let names = world.disk.list("sstables").expect("names");
    let name = names.iter().find(|name| name.starts_with('0')).expect("a table");
    (world, format!("sstables/{name}"))
}

fn flip_the_middle(world: &World, name: &str) {
    world.disk.flip_bit(name, world.disk.content(name).len() as u64 / 2, 0);
}

fn scrubbing() -> Options {
    Options { scrub_period: Duration::from_millis(2), ..options() }
}

/// Waits for a pass that has begun after the call.
async fn scrubbed(store: &Store) {
    let passes = store.metrics().scrub_passes;
    while store.metrics().scrub_passes < passes + 2 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn the_scrub_finds_an_unread_bad_block_and_records_it() {
    run(async {
        let (world, table) = with_a_table().await;
        let store = world.open_with(scrubbing()).expect("it opens");
        scrubbed(&store).await;
        assert_eq!(store.damage(), None);
        assert!(store.metrics().scrubbed_bytes >= 2 * ENTRIES * 4_000, "the log and the table were read");
        flip_the_middle(&world, &table);
        scrubbed(&store).await;
        assert!(store.damage().is_some_and(|why| why.contains(&table)));
        assert_eq!(store.fault(), None, "the store keeps running");
        drop(store);

        let world = world.cut();
        assert!(world.open().expect("the damage is latent").damage().is_some());
        flip_the_middle(&world, &table);
        assert_eq!(world.open().expect("it opens").damage(), None, "the file was put back");
    });
}

#[test]
fn the_scrub_finds_a_flipped_bit_anywhere_in_the_log_or_a_table() {
    run(async {
        let (world, table) = with_a_table().await;
        let segments = world.disk.list("log").expect("names").into_iter().map(|name| format!("log/{name}"));
        for name in segments.chain([table]) {
            let used =
                world.disk.content(&name).iter().rposition(|byte| *byte != 0).unwrap_or_default() as u64;
            // The preallocated segment has only a header.
            for at in [10, used / 3, used / 2, used].into_iter().filter(|_| used > 4_096) {
                let store = world.open_with(scrubbing()).expect("it opens");
                assert_eq!(store.damage(), None);
                world.disk.flip_bit(&name, at, 0);
                scrubbed(&store).await;
                assert!(store.damage().is_some(), "{name} at {at}");
                drop(store);
                world.disk.flip_bit(&name, at, 0);
            }
        }
    });
}

#[test]
fn a_bad_block_that_a_foreground_read_needs_keeps_the_store_from_opening() {
    run(async {
        let (world, table) = with_a_table().await;
        flip_the_middle(&world, &table);
        let store = Arc::new(world.open().expect("a start reads no blocks"));
        let reader = store.clone();
        assert!(std::thread::spawn(move || rows(&reader, GROUP)).join().is_err());
        drop(store);
        let error = world.cut().open().err().expect("it does not open");
        assert!(error.is_damage() && error.to_string().contains(&table), "{error}");
    });
}

/// Snapshots and backups read through a view.
#[test]
fn a_view_records_the_bad_block_that_it_reads() {
    run(async {
        let (world, table) = with_a_table().await;
        flip_the_middle(&world, &table);
        let store = world.open().expect("it opens");
        let range = KeyRange { from: prefix(GROUP), to: prefix(GROUP + 1) };
        assert!(store.tables().pin().hash(vec![range]).is_err());
        drop(store);
        assert!(world.cut().open().expect("the damage is latent").damage().is_some());
    });
}

/// Writes each payload under its own key, and reads nothing.
struct Blind;

impl Machine for Blind {
    fn apply(&self, group: u64, index: u64, _term: u64, payload: &Payload, batch: &mut Batch) -> Bytes {
        batch
            .put([prefix(group), index.to_be_bytes().to_vec()].concat(), Value::Bytes(payload.bytes.clone()));
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

/// Applies one entry of [`Blind`] and takes a checkpoint, `count` times.
async fn checkpoints(store: &Store, count: u64) {
    let (log, state) = store.group(GROUP + 1, Arc::new(Blind)).expect("a group");
    let mut group = Group { number: GROUP + 1, log, state };
    for index in 0..count {
        group.append_durably(index, &payload(index)).await;
        group.apply(index, index + 1).await.expect("it applies");
        store.tables().checkpoint().expect("a checkpoint");
    }
}

#[test]
fn compaction_records_a_bad_block_and_continues_with_newer_tables() {
    run(async {
        let (world, table) = with_a_table().await;
        flip_the_middle(&world, &table);
        let store = world.open().expect("it opens");
        checkpoints(&store, 6).await;
        while store.metrics().compacted_bytes == 0 && store.fault().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(store.damage().is_some_and(|why| why.contains(&table)));
        assert_eq!(store.fault(), None);
    });
}

fn salvage(world: &World) -> crate::Salvaged {
    Store::salvage_over(Arc::new(world.disk.clone()), options()).expect("it ends")
}

#[test]
fn a_salvaged_table_lacks_the_rows_of_its_bad_block_and_no_others() {
    run(async {
        let (world, table) = with_a_table().await;
        flip_the_middle(&world, &table);
        let salvaged = salvage(&world);
        let affects = |group| salvaged.affects(&KeyRange { from: prefix(group), to: prefix(group + 1) });
        assert_eq!([GROUP - 1, GROUP, GROUP + 1].map(affects), [false, true, false]);
        let store = world.open().expect("it opens");
        let payloads: Vec<_> = (0..ENTRIES).map(payload).collect();
        let (found, all) = (rows(&store, GROUP), expected_rows(GROUP, payloads.iter().map(Vec::as_slice)));
        assert!(found.iter().all(|(key, value)| all.get(key) == Some(value)));
        assert!((1..=3).contains(&(all.len() - found.len())), "{} of {} rows", found.len(), all.len());
        assert_eq!(store.damage(), None);
    });
}

#[test]
fn a_salvaged_log_keeps_the_entries_before_its_bad_record() {
    run(async {
        let world = World::new(1);
        let store = world.open().expect("it opens");
        let mut group = Group::open(&store, GROUP).expect("a group");
        for index in 0..ENTRIES {
            group.append_durably(index, &payload(index)).await;
        }
        drop((group, store));
        flip_the_middle(&world, "log/segment-0000000000000002");
        assert!(world.open().is_err());
        assert_eq!(salvage(&world).accepted.len(), 1);
        let store = world.open().expect("it opens");
        let mut group = Group::open(&store, GROUP).expect("a group");
        let last = group.last().await.expect("entries are left");
        assert!((4..ENTRIES - 1).contains(&last), "{last}");
        assert_eq!(group.read(0, last + 1).await.len() as u64, last + 1);
    });
}

#[test]
fn compaction_begins_no_merge_that_cannot_fit() {
    run(async {
        let (world, _) = with_a_table().await;
        let mut lazy = options();
        lazy.checkpoint.compaction_fan_in = 100;
        checkpoints(&world.open_with(lazy).expect("it opens"), 3).await;
        let store = world.open_with(lazy).expect("it opens");
        let bytes = store.metrics().sstable_bytes;
        drop(store);

        world.disk.limit(Some(world.disk.bytes() + bytes + bytes / 2));
        let store = world.open_with(scrubbing()).expect("it opens");
        for _ in 0..20 {
            scrubbed(&store).await;
        }
        assert_eq!(store.metrics().compacted_bytes, 0, "it would take more than half of the free space");
        world.disk.limit(None);
        while store.metrics().compacted_bytes == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}
