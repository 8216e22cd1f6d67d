//! Snapshot transfer between stores, and atomic installation.

use std::sync::Arc;

use openraft::{
    storage::{RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine},
    type_config::alias::{SnapshotMetaOf, SnapshotOf},
};

use super::support::{Group, Model, World, entry, expected_rows, log_id, rows, run};
use crate::{Error, Gaps, SnapshotData, Store, Types, disk::Disk, lsm::Watermark};

type Snapshot = SnapshotOf<Types, SnapshotData>;

fn payloads(what: &str, count: usize) -> Vec<Vec<u8>> {
    (0..count)
        .map(|index| format!("{what} {index} {}", "x".repeat(index * 7)).into_bytes())
        .collect()
}

fn model(payloads: &[Vec<u8>]) -> Model {
    expected_rows(3, payloads.iter().map(Vec::as_slice))
}

/// A store whose group 3 has applied these entries.
async fn applied(world: &World, payloads: &[Vec<u8>]) -> (Store, Group) {
    migrated(world, payloads, 0).await
}

/// Like [`applied`], as if an earlier build had applied the entries up to an index.
async fn migrated(world: &World, payloads: &[Vec<u8>], index: u64) -> (Store, Group) {
    let store = world.open().expect("it opens");
    let mut group = Group::open(&store, 3).expect("a group");
    group.state.watermark.migrated_at = index;
    for (index, payload) in payloads.iter().enumerate() {
        group.append_durably(index as u64, payload).await;
    }
    group.apply(0, payloads.len() as u64).await.expect("it applies");
    (store, group)
}

async fn snapshot(group: &mut Group) -> Snapshot {
    group.state.get_current_snapshot().await.expect("it succeeds").expect("there is one")
}

fn chunks(snapshot: &SnapshotData) -> std::io::Result<Vec<bytes::Bytes>> {
    let mut chunks = Vec::new();
    snapshot.stream(Gaps::Lost, |chunk| {
        chunks.push(chunk);
        Ok(())
    })?;
    Ok(chunks)
}

/// Transfers a snapshot to another store, chunk by chunk.
fn transfer(snapshot: &Snapshot, to: &Store) -> std::io::Result<SnapshotData> {
    let mut writer = to.receive_snapshot(3, snapshot.snapshot.estimated_bytes())?;
    snapshot.snapshot.stream(Gaps::Lost, |chunk| writer.write(&chunk))?;
    writer.finish()
}

/// Until a checkpoint has stored the index, every start derives the same one.
#[test]
fn a_watermark_of_an_earlier_build_is_migrated_at_its_own_index() {
    let mut watermark = Watermark { applied: Some(log_id(1, 17)), ..Watermark::default() };
    let mut earlier = watermark.encode().expect("it encodes").to_vec();
    earlier[0] = 1;
    earlier.truncate(earlier.len() - size_of::<u64>());

    watermark = Watermark::decode(&earlier).expect("it decodes");
    watermark.advance(log_id(1, 18));
    let later = Watermark::decode(&watermark.encode().expect("it encodes")).expect("it decodes");
    assert_eq!((later.index(), later.migrated_at), (Some(18), 17));
}

#[test]
fn the_sender_of_a_snapshot_writes_nothing() {
    run(async {
        let world = World::new(1);
        let (store, mut from) = applied(&world, &payloads("new", 50)).await;
        store.tables().checkpoint().expect("a checkpoint");
        let (sent, before) =
            (snapshot(&mut from).await, world.disk.list("sstables").expect("names"));
        assert!(sent.snapshot.estimated_bytes() > 0);
        let streamed = sent.snapshot.stream(Gaps::Lost, |_| {
            assert_eq!(world.disk.list("sstables")?, before);
            Ok(())
        });
        streamed.expect("it is read");
    });
}

#[test]
fn a_snapshot_that_would_fill_the_disk_is_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = Store::open(directory.path(), super::support::options()).expect("it opens");
    let rejected = store.receive_snapshot(3, 1 << 60).err().map(|error| error.kind());
    assert_eq!(rejected, Some(std::io::ErrorKind::StorageFull));
}

#[test]
fn an_installed_snapshot_replaces_the_rows_and_survives_a_restart() {
    run(async {
        let (new, old) = (payloads("new", 80), payloads("old", 30));
        let (_leader, mut from) = applied(&World::new(1), &new).await;
        let world = World::new(2);
        {
            let (store, mut to) = applied(&world, &old).await;
            let sent = snapshot(&mut from).await;
            let data = transfer(&sent, &store).expect("it arrives");
            to.state.install_snapshot(&sent.meta, data).await.expect("it is installed");
            assert_eq!((to.applied().await, rows(&store, 3)), (Some(79), model(&new)));
            to.log.purge(log_id(1, 79)).await.expect("it purges");
            to.append_all(vec![entry(1, 80, b"next")])
                .await
                .await
                .expect("the callback runs")
                .expect("durable");
            to.apply(80, 81).await.expect("it applies");
            assert_eq!(store.metrics().snapshots_installed, 1);
        }
        let world = world.cut();
        let store = world.open().expect("it opens");
        let mut to = Group::open(&store, 3).expect("a group");
        assert_eq!((to.applied().await, rows(&store, 3)), (Some(79), model(&new)));
        to.apply(80, 81).await.expect("it applies");
        assert_eq!(rows(&store, 3), model(&[new, vec![b"next".to_vec()]].concat()));
        let files = world.disk.list("sstables").expect("names");
        assert!(
            files.iter().all(|name| !name.starts_with("new")),
            "temporary files are deleted: {files:?}"
        );
    });
}

#[test]
fn snapshots_that_are_merged_clear_the_rows_below_them() {
    run(async {
        let world = World::new(1);
        applied(&world, &payloads("old", 10)).await.0.close().expect("it closes");
        let mut last = Vec::new();
        {
            let store = world.open().expect("it opens");
            let mut to = Group::open(&store, 3).expect("a group");
            while store.metrics().compacted_bytes == 0 {
                last = payloads("new", last.len().max(10) + 1);
                let (_leader, mut from) = applied(&World::new(2), &last).await;
                let sent = snapshot(&mut from).await;
                let data = transfer(&sent, &store).expect("it arrives");
                to.state.install_snapshot(&sent.meta, data).await.expect("it is installed");
            }
        }
        assert_eq!(rows(&world.open().expect("it opens"), 3), model(&last));
    });
}

#[test]
fn a_snapshot_reflects_the_moment_of_its_request() {
    run(async {
        let all = payloads("entry", 90);
        let (store, mut group) = applied(&World::new(1), &all).await;
        drop((store, group));
        let world = World::new(2);
        let store = world.open().expect("it opens");
        group = Group::open(&store, 3).expect("a group");
        for (index, payload) in all.iter().enumerate() {
            group.append_durably(index as u64, payload).await;
        }
        group.apply(0, 20).await.expect("it applies");
        store.tables().checkpoint().expect("a checkpoint");
        group.apply(20, 40).await.expect("it applies");
        let sent = snapshot(&mut group).await;
        // Later entries and checkpoints do not change its content.
        group.apply(40, 70).await.expect("it applies");
        let tables = store.tables();
        let checkpoint = std::thread::spawn(move || tables.checkpoint());
        group.apply(70, 90).await.expect("it applies");
        checkpoint.join().expect("no panic").expect("a checkpoint");
        let (other, mut to) = applied(&World::new(3), &[]).await;
        let data = transfer(&sent, &other).expect("it arrives");
        to.state.install_snapshot(&sent.meta, data).await.expect("it is installed");
        assert_eq!((to.applied().await, rows(&other, 3)), (Some(39), model(&all[..40])));
        drop(sent);
        assert_eq!(rows(&store, 3), model(&all));
    });
}

#[test]
fn building_makes_the_tables_durable() {
    run(async {
        let world = World::new(1);
        {
            let (store, mut group) = applied(&world, &payloads("entry", 30)).await;
            let mut builder = group.state.get_snapshot_builder().await;
            let built = builder.build_snapshot().await.expect("it is built");
            assert_eq!(built.meta.last_log_id, Some(log_id(1, 29)));
            assert!(chunks(&built.snapshot).is_err(), "a built snapshot has no rows to stream");
            group.log.purge(log_id(1, 29)).await.expect("it purges");
            assert_eq!(store.metrics().checkpoints, 1);
        }
        let store = world.cut().open().expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        assert_eq!(
            (group.applied().await, rows(&store, 3)),
            (Some(29), model(&payloads("entry", 30)))
        );
    });
}

#[test]
fn damage_in_transit_is_noticed_before_anything_is_installed() {
    run(async {
        let (_leader, mut from) = applied(&World::new(1), &payloads("new", 50)).await;
        let (store, mut to) = applied(&World::new(2), &payloads("old", 10)).await;
        let sent = snapshot(&mut from).await;
        let whole = chunks(&sent.snapshot).expect("readable");
        let arrives = |chunks: &[bytes::Bytes]| {
            let mut writer = store.receive_snapshot(3, 0).expect("a file");
            chunks
                .iter()
                .try_for_each(|chunk| writer.write(chunk))
                .and_then(|()| writer.finish())
                .is_ok()
        };
        assert!(arrives(&whole));
        for at in (0..whole[0].len()).step_by(97) {
            let mut damaged = whole[0].to_vec();
            damaged[at] ^= 0x10;
            assert!(!arrives(&[&[damaged.into()], &whole[1..]].concat()), "byte {at}");
        }
        assert!(!arrives(&whole[1..]), "a lost chunk");
        assert!(!arrives(&whole[..whole.len() - 1]), "a missing last chunk");
        assert_eq!((to.applied().await, rows(&store, 3)), (Some(9), model(&payloads("old", 10))));
    });
}

#[test]
fn rows_of_another_group_are_rejected() {
    run(async {
        let (leader, _) = applied(&World::new(1), &payloads("new", 5)).await;
        let mut other = Group::open(&leader, 4).expect("a group");
        other.append_durably(0, b"of group 4").await;
        other.apply(0, 1).await.expect("it applies");
        let sent = snapshot(&mut other).await;
        let (store, mut to) = applied(&World::new(2), &payloads("old", 10)).await;
        let data = transfer(&sent, &store).expect("it arrives");
        assert!(to.state.install_snapshot(&sent.meta, data).await.is_err());
        assert_eq!((rows(&store, 3), rows(&store, 4)), (model(&payloads("old", 10)), Model::new()));
    });
}

/// After a power cut at any point of an installation, the rows are all old or all new, and match
/// the applied index and the index of their migration.
#[test]
fn a_power_cut_anywhere_in_an_installation_leaves_the_old_rows_or_the_new() {
    let (new, old) = (payloads("new", 60), payloads("old", 30));
    let (mut cuts, mut olds, mut news) = (0, 0, 0);
    // Whether an unsynced rename survives depends on the seed.
    const SEEDS_PER_CUT: u64 = 4;
    for seed in SEEDS_PER_CUT.. {
        let operations = seed / SEEDS_PER_CUT;
        let is_done = run(async {
            let (_leader, mut from) = migrated(&World::new(1), &new, 40).await;
            let world = World::new(seed);
            {
                let (store, mut to) = migrated(&world, &old, 20).await;
                store.tables().checkpoint().expect("a checkpoint");
                let sent = snapshot(&mut from).await;
                let data = transfer(&sent, &store).expect("it arrives");
                world.disk.cut_after(operations);
                if to.state.install_snapshot(&sent.meta, data).await.is_ok() && !world.disk.is_off()
                {
                    return true;
                }
            }
            let store = world.cut().open().expect("it opens");
            let mut to = Group::open(&store, 3).expect("a group");
            store.check_invariants();
            let count = to.applied().await.expect("something was applied") + 1;
            let expected = match count {
                30 => (model(&old), 20),
                60 => (model(&new), 40),
                other => panic!("{other} entries are applied"),
            };
            *(if count == 30 { &mut olds } else { &mut news }) += 1;
            let found = (rows(&store, 3), store.migrated_at(3));
            assert_eq!(found, expected, "cut at operation {operations}");
            false
        });
        if is_done {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 10 && olds > 0 && news > 0, "{cuts} cuts, {olds} old, {news} new");
}

#[test]
fn a_group_that_lost_its_rows_is_rejected() {
    run(async {
        let world = World::new(1);
        {
            let (store, mut group) = applied(&world, &payloads("entry", 30)).await;
            store.tables().checkpoint().expect("a checkpoint");
            group.log.purge(log_id(1, 20)).await.expect("it purges");
            group.append_durably(30, b"one more").await;
        }
        let world = world.cut();
        for name in world.disk.list("sstables").expect("names") {
            world.disk.replace(&format!("sstables/{name}"), None);
        }
        let store = world.open().expect("it opens");
        assert!(matches!(
            store.group(3, Arc::new(super::support::TestMachine)).err(),
            Some(Error::RowsLost(_))
        ));
    });
}

#[test]
fn an_empty_group_has_no_snapshot() {
    run(async {
        let store = World::new(1).open().expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        assert!(group.state.get_current_snapshot().await.expect("it succeeds").is_none());
        let mut builder = group.state.get_snapshot_builder().await;
        let built = builder.build_snapshot().await.expect("it is built");
        assert_eq!(built.meta, SnapshotMetaOf::<Types>::default());
    });
}

#[test]
fn encrypted_stores_exchange_a_group_and_their_files_show_nothing_of_it() {
    run(async {
        let keyed = |key: Option<u8>| crate::Options {
            key: key.map(|key| crate::Key([key; 32])),
            ..super::support::options()
        };
        let holds = |world: &World, dir: &str, text: &[u8]| {
            world.disk.list(dir).unwrap().iter().any(|name| {
                let file = world.disk.open(&format!("{dir}/{name}")).unwrap();
                let mut content = vec![0; file.bytes().unwrap() as usize];
                file.read_at(0, &mut content).unwrap();
                content.windows(6).any(|part| part == text)
            })
        };
        let shows = |world: &World, dir: &str| holds(world, dir, b"SECRET");
        for (here, there) in [(None, Some(1)), (Some(1), Some(2)), (Some(2), None)] {
            let (first, second, payloads) = (World::new(1), World::new(2), payloads("SECRET", 80));
            {
                let (from, to) = (
                    first.open_with(keyed(here)).unwrap(),
                    second.open_with(keyed(there)).unwrap(),
                );
                let mut group = Group::open(&from, 3).unwrap();
                for (index, payload) in (0..).zip(&payloads) {
                    group.append_durably(index, payload).await;
                }
                group.apply(0, 80).await.unwrap();
                let sent = snapshot(&mut group).await;
                let data = transfer(&sent, &to).unwrap();
                Group::open(&to, 3)
                    .unwrap()
                    .state
                    .install_snapshot(&sent.meta, data)
                    .await
                    .unwrap();
            }
            assert_eq!(
                (shows(&first, "log"), shows(&second, "history")),
                (here.is_none(), there.is_none())
            );
            assert_eq!(holds(&second, "sstables", b"entry/"), there.is_none());
            let second = second.cut();
            assert!(second.open_with(keyed(Some(9))).is_err());
            assert_eq!(rows(&second.open_with(keyed(there)).unwrap(), 3), model(&payloads));
        }
    });
}
