//! Lost or changed rows in the base table are always detected.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::support::{Group, World, expected_rows, migrated, options_to_migrate, rows, run};
use crate::{
    Batch, Error, KeyRange, Machine, Payload, Store, Value, keys,
    lsm::{OrderedTable, memory_table::MemoryTable},
};

/// Each entry holds a number of rows to create. Later entries also change and delete rows of the first.
struct Counting;

impl Machine for Counting {
    fn apply(&self, _group: u64, index: u64, _term: u64, payload: &Payload, batch: &mut Batch) -> Bytes {
        for row in 0..u32::from_le_bytes(payload.bytes[..].try_into().expect("a number")) {
            let value = || Value::Bytes(Bytes::from(vec![index as u8; 20]));
            batch.put(row_key(index, row), value());
            match row % 7 {
                0 if index > 0 => batch.put(row_key(0, 13 * row), value()),
                1 if index > 0 => batch.delete(row_key(0, 13 * row)),
                _ => {}
            }
        }
        Bytes::new()
    }

    fn ranges(&self, _group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: vec![0], to: vec![255] }]
    }
}

fn row_key(index: u64, row: u32) -> Vec<u8> {
    [&index.to_be_bytes()[..], &row.to_be_bytes()].concat()
}

/// A world whose base table has this many rows.
async fn with_rows(rows: u32) -> World {
    let world = World::new(1);
    let store = world.open_with(options_to_migrate()).expect("it opens");
    let (log, state) = store.group(3, Arc::new(Counting)).expect("a group");
    let mut group = Group { number: 3, log, state };
    group.append_durably(0, &rows.to_le_bytes()).await;
    group.apply(0, 1).await.expect("it applies");
    store.tables().checkpoint().expect("a checkpoint");
    assert!(migrated(&store).await);
    world
}

fn lose(world: &World, index: u64, row: u32) {
    world.table.write(&[(keys::user(&row_key(index, row)), None)]).expect("it is gone");
}

fn rejected(opened: Result<Store, Error>) -> String {
    match opened.err() {
        Some(error @ Error::RowsLost(_)) => error.to_string(),
        other => panic!("{other:?}, and rows are lost"),
    }
}

#[test]
fn a_small_table_that_lost_a_row_does_not_open() {
    run(async {
        let world = with_rows(100).await;
        drop(world.open().expect("it is intact"));
        lose(&world, 0, 70);
        assert_eq!(
            rejected(world.open()),
            "the tables differ from what was written: 100 rows were written, but 99 were found"
        );
    });
}

#[test]
fn a_changed_row_is_a_lost_one() {
    run(async {
        let world = with_rows(100).await;
        world.table.write(&[(keys::user(&row_key(0, 7)), Some("other".into()))]).expect("it changes");
        assert_eq!(
            rejected(world.open()),
            "the tables differ from what was written: some of 100 rows have changed"
        );
    });
}

#[test]
fn a_large_table_that_lost_a_row_is_detected_by_the_scrub() {
    run(async {
        let world = with_rows(10_500).await;
        lose(&world, 0, 10_400);
        let store = world.open().expect("it is too large to be read at once");
        while store.fault().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let fault = store.fault().expect("there is some");
        assert!(!fault.is_transient && fault.why.contains("10500 rows were written"), "{fault:?}");
        assert!(store.close().is_err());
        drop(store);
        let error = world.open().err().expect("the damage is remembered");
        assert!(matches!(&error, Error::Recorded(why) if why.contains("10500 rows were written")), "{error}");
    });
}

/// Rows are written, replaced and deleted during a verification.
#[test]
fn a_table_that_changes_during_a_scrub_is_intact() {
    run(async {
        let world = with_rows(10_500).await;
        let scrubbing = crate::Options { scrub_period: Duration::from_millis(2), ..options_to_migrate() };
        let store = world.open_with(scrubbing).expect("it opens");
        let (log, state) = store.group(3, Arc::new(Counting)).expect("a group");
        let mut group = Group { number: 3, log, state };
        for index in 1..12 {
            group.append_durably(index, &700_u32.to_le_bytes()).await;
            group.apply(index, index + 1).await.expect("it applies");
            let tables = store.tables();
            let made = tokio::task::spawn_blocking(move || tables.checkpoint());
            made.await.expect("no panic").expect("a checkpoint");
            assert!(migrated(&store).await);
        }
        assert_eq!(store.fault(), None);
        store.close().expect("it closes");
        drop((group, store));
        world.open().expect("it is intact");
    });
}

/// The base table is emptied, so at most the SSTable of the last checkpoint is left.
#[test]
fn an_emptied_table_after_an_interrupted_checkpoint_is_rejected() {
    let mut rejections = 0;
    for operations in 1..60 {
        run(async {
            let world = World::new(operations);
            {
                let store = world.open_with(options_to_migrate()).expect("it opens");
                let mut group = Group::open(&store, 3).expect("a group");
                for index in 0..30 {
                    group.append_durably(index, b"payload").await;
                }
                group.apply(0, 15).await.expect("it applies");
                store.tables().checkpoint().expect("a checkpoint");
                assert!(migrated(&store).await);
                group.apply(15, 30).await.expect("it applies");
                world.disk.cut_after(operations);
                if store.tables().checkpoint().is_ok() {
                    migrated(&store).await;
                }
            }
            let disk = world.cut().disk;
            let emptied = World { table: MemoryTable::new(&disk), disk };
            match emptied.open() {
                Ok(store) => {
                    // The migrated SSTable may still exist, and the log has the remaining entries.
                    let mut group = Group::open(&store, 3).expect("a group");
                    let applied = group.applied().await.map_or(0, |applied| applied as usize + 1);
                    let expected = expected_rows(3, vec![&b"payload"[..]; applied]);
                    assert_eq!(rows(&store, 3), expected, "cut at operation {operations}");
                }
                Err(Error::RowsLost(_)) => rejections += 1,
                Err(other) => panic!("{other}"),
            }
        });
    }
    assert!(rejections > 10, "{rejections} rejections");
}
