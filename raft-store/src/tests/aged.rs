//! Series that grow over many checkpoints: their reads, snapshots, backups and erasure.

use std::{io, sync::Arc};

use bytes::Bytes;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};

use super::support::{
    Group, Model, World, back_up, key, log_id, noise, options, prefix, restore, rows, run, until,
};
use crate::{
    BackupEnd, Batch, Key, KeyRange, Machine, Options, Payload, Scope, Store, Value,
    disk::Disk as _,
    lsm::{Stored, pointer::Addresses},
};

const GROUP: u64 = 1;
/// The value that ends a series.
const END: &[u8] = b"end";
const ERASE: u64 = 1;

/// An entry is a series, a number and a value. An empty value deletes the series, and with the
/// number [`ERASE`] also marks it for erasure.
struct Series;

impl Machine for Series {
    fn apply(
        &self,
        _group: u64,
        _index: u64,
        _term: u64,
        payload: &Payload,
        batch: &mut Batch,
    ) -> Bytes {
        let (series, number, value): (&str, u64, &[u8]) =
            bincode::deserialize(&payload.bytes).unwrap();
        if value.is_empty() {
            batch.delete_numbered(&start(series));
            if number == ERASE {
                batch.erase(KeyRange { from: start(series), to: row_key(series, u64::MAX) });
            }
        } else {
            batch.put_new(row_key(series, number), Value::Bytes(Bytes::copy_from_slice(value)));
        }
        batch.put(key(GROUP, "last"), Value::Bytes(number.to_string().into()));
        Bytes::new()
    }

    fn ranges(&self, group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: prefix(group), to: prefix(group + 1) }]
    }
}

fn start(series: &str) -> Vec<u8> {
    key(GROUP, &format!("entry/{series}/"))
}

fn row_key(series: &str, number: u64) -> Vec<u8> {
    [&start(series)[..], &number.to_be_bytes()].concat()
}

/// Options under which nothing is merged, so each checkpoint keeps its generation.
fn lazy() -> Options {
    let mut options =
        Options { is_boundary: |key, value| key.ends_with(&[0; 8]) || value == END, ..options() };
    options.checkpoint.compaction_fan_in = 1_000;
    options
}

struct Node {
    group: Group,
    store: Store,
    world: World,
}

impl Node {
    fn open(world: World, options: Options) -> Node {
        let store = world.open_with(options).expect("it opens");
        let (log, state) = store.group(GROUP, Arc::new(Series)).expect("a group");
        store.opened();
        Node { group: Group { number: GROUP, log, state }, store, world }
    }

    fn new() -> Node {
        Node::open(World::new(1), lazy())
    }

    fn stop(self) -> World {
        self.world
    }

    async fn write(&mut self, series: &str, number: u64, value: &[u8]) {
        let index = self.group.applied().await.map_or(0, |applied| applied + 1);
        let entry = bincode::serialize(&(series, number, serde_bytes::Bytes::new(value))).unwrap();
        self.group.append_durably(index, &entry).await;
        self.group.apply(index, index + 1).await.expect("it applies");
    }

    /// Writes a row of the series `aged`, and takes a checkpoint.
    async fn age(&mut self, number: u64, value: &[u8]) {
        self.write("aged", number, value).await;
        self.store.tables().checkpoint().expect("a checkpoint");
    }

    async fn compact(&self) {
        drop(self.store.erase_tables(Scope::All).await.expect("a major compaction"));
    }

    /// Runs a whole erasure. Returns whether it has purged the log.
    async fn erase(&mut self, scope: Scope) -> bool {
        let erased = self.store.erase_tables(scope).await.expect("the tables are erased");
        let last = erased.applied(GROUP);
        if last > 0 {
            self.group.log.purge(log_id(1, last)).await.expect("it is purged");
        }
        self.store.erase_log(erased).await.expect("the log is erased");
        last > 0
    }

    /// Lets ordinary compaction merge all tables.
    async fn merged(self) -> Node {
        self.store.tables().checkpoint().expect("a checkpoint");
        let mut options = lazy();
        options.checkpoint.compaction_fan_in = 2;
        let node = Node::open(self.stop().cut(), options);
        until("the tables are merged", || node.store.metrics().sstables == 1).await;
        Node::open(node.stop().cut(), lazy())
    }

    fn files(&self) -> Vec<String> {
        ["sstables", "history"].iter().flat_map(|dir| self.world.disk.list(dir).unwrap()).collect()
    }

    fn rows(&self) -> Model {
        rows(&self.store, GROUP)
    }

    fn back_up(&self, base: Option<BackupEnd>) -> (Vec<Bytes>, BackupEnd) {
        back_up(&self.store.tables().pin(), GROUP, Series.ranges(GROUP), base)
    }

    async fn refill(&mut self, options: Options) -> Node {
        let mut other = Node::open(World::new(2), options);
        other.install_from(self).await;
        other
    }

    async fn install_from(&mut self, sender: &mut Node) {
        let sent = sender.group.state.get_current_snapshot().await.unwrap().expect("a snapshot");
        let installed = self.group.state.install_snapshot(&sent.meta, sent.snapshot).await;
        installed.expect("it is installed");
    }

    fn restore(chain: &[Vec<Bytes>], options: Options) -> io::Result<Node> {
        let mut node = Node::open(World::new(3), options);
        restore(chain, &mut node.group.state)?;
        Ok(node)
    }

    /// The directories with a file that contains these bytes.
    fn dirs_with(&self, secret: &[u8]) -> Vec<&'static str> {
        let disk = self.world.disk.copy(0);
        let has =
            |name: String| disk.content(&name).windows(secret.len()).any(|part| part == secret);
        let mut dirs = vec!["history", "log", "sstables"];
        dirs.retain(|dir| disk.list(dir).unwrap().iter().any(|name| has(format!("{dir}/{name}"))));
        dirs
    }

    /// Asserts that the series has these values, in few pieces.
    fn assert_cheap(&self, values: &[Vec<u8>], case: &str) {
        let tables = self.store.tables();
        let forward = tables.scan_numbered(&start("aged"), 0..u64::MAX);
        assert!(forward.map(|(_, value)| value.to_bytes()).eq(values), "{case}");
        let backward = tables.scan_numbered_back(&start("aged"), 0..u64::MAX);
        assert!(backward.map(|(_, value)| value.to_bytes()).eq(values.iter().rev()), "{case}");

        // A read opens at most one database for each piece, whichever generations have been merged.
        let mut stored = tables.pin().rows(Series.ranges(GROUP));
        let mut pieces = Addresses::new();
        while let Some(row) = stored.next().unwrap() {
            if let Stored::Separated { pointer, .. } = row.value {
                pieces.insert(pointer.addresses());
            }
        }
        let bytes: usize = values.iter().map(Vec::len).sum();
        assert!(
            pieces.len() <= 4 + bytes / (256 << 10),
            "{case}: {} pieces of {bytes} bytes",
            pieces.len()
        );
    }
}

#[test]
fn a_series_has_few_pieces_at_any_age_and_in_every_copy() {
    let encrypted = Options { key: Some(Key([7; 32])), ..lazy() };
    for (bytes, is_closed, options) in
        [(100, false, lazy()), (100, true, encrypted), (100_000, true, lazy())]
    {
        run(async {
            let mut values: Vec<_> = (0..16).map(|number| noise(number, bytes)).collect();
            values.extend(is_closed.then(|| END.to_vec()));
            let mut node = Node::open(World::new(1), options);
            let mut chain = Vec::new();
            let mut base = None;
            for (number, value) in (0..).zip(&values) {
                node.age(number, value).await;
                if number % 7 == 6 {
                    node.compact().await;
                }
                let (backup, end) = node.back_up(base);
                chain.push(backup);
                base = Some(end);
            }

            node.assert_cheap(&values, "as written");
            node.refill(encrypted).await.assert_cheap(&values, "refilled");
            Node::restore(&chain, options).unwrap().assert_cheap(&values, "restored");

            node.compact().await;
            node.assert_cheap(&values, "compacted");
            let has_copy = node.dirs_with(&values[15][..16]).contains(&"sstables");
            assert_eq!(has_copy, !is_closed, "only an open series keeps copies");
        });
    }
}

#[test]
fn a_series_within_two_checkpoints_is_never_copied() {
    run(async {
        let mut node = Node::new();
        node.write("aged", 0, &noise(0, 100)).await;
        node.age(1, &noise(1, 100)).await;
        node.write("aged", 2, &noise(2, 100)).await;
        node.age(3, END).await;
        for number in 0..3 {
            assert!(!node.dirs_with(&noise(number, 16)).contains(&"sstables"));
        }
    });
}

#[test]
fn a_power_cut_anywhere_in_gathering_loses_no_value() {
    run(async {
        let mut node = Node::new();
        for number in 0..4 {
            node.age(number, &noise(number, 100)).await;
        }
        node.age(4, END).await;
        let expected = node.rows();
        let written = node.stop();
        let eager = Options { checkpoint: options().checkpoint, ..lazy() };

        for seed in 2.. {
            let world = World { disk: written.disk.copy(seed) };
            world.disk.cut_after(seed / 2);
            if let Ok(store) = world.open_with(eager) {
                until("the power is cut", || {
                    world.disk.is_off() || store.metrics().history_generations == 1
                })
                .await;
            }
            let is_done = !world.disk.is_off();

            let store = world.cut().open_with(lazy()).expect("it opens");
            store.check_invariants();
            assert!(rows(&store, GROUP) == expected, "seed {seed}");
            store.verify().expect("it is intact");
            if is_done {
                return assert!(seed > 50, "only {seed} cuts");
            }
        }
    });
}

#[test]
fn a_repair_takes_a_row_from_its_copy() {
    run(async {
        let mut node = Node::new();
        node.age(0, b"first").await;
        node.age(1, b"second").await;
        let expected = node.rows();
        let world = node.stop();
        world.disk.replace(&format!("history/{}", world.disk.list("history").unwrap()[1]), None);

        let node = Node::open(world, lazy());
        let repair =
            node.store.tables().repairs().next().expect("one is missing").expect("a diagnosis");
        assert!(repair.wanted().is_empty() && repair.finish().expect("it is rewritten"));
        node.store.verify().expect("it is intact");
        assert_eq!(node.rows(), expected);
    });
}

#[test]
fn another_replica_continues_a_chain_with_only_the_new_rows() {
    run(async {
        let mut node = Node::new();
        node.age(0, &noise(0, 100_000)).await;
        node.write("deleted", 0, b"in the full backup").await;
        let (full, end) = node.back_up(None);

        let mut other = node.refill(lazy()).await;
        let applied = other.group.applied().await.unwrap();
        other.group.log.purge(log_id(1, applied)).await.unwrap();
        other.write("deleted", 0, b"").await;
        other.age(1, &noise(1, 5_000)).await;
        other.compact().await;
        let (first, end) = other.back_up(Some(end));
        assert!((5_000..5_500).contains(&first.concat().len()), "{} bytes", first.concat().len());

        let (idle, _) = other.back_up(Some(end));
        assert!(idle.concat().len() < 200);
        assert!(
            Node::restore(&[full.clone(), idle.clone()], lazy()).is_err(),
            "a backup is missing"
        );
        assert!(Node::restore(&[full, first, idle], lazy()).unwrap().rows() == other.rows());
    });
}

#[test]
fn blocks_travel_as_they_are_stored_and_deleted_values_stay_behind() {
    run(async {
        let mut node = Node::new();
        let secret = noise(9, 16);
        node.write("deleted", 0, &secret).await;
        node.age(0, &b"compressible".repeat(6_000)).await;
        node.write("deleted", 0, b"").await;

        let sent = node.back_up(None).0.concat();
        let stored = node
            .world
            .disk
            .content(&format!("history/{}", node.world.disk.list("history").unwrap()[0]));
        // The key and the size of the first block precede it.
        let block = &stored[12..][..u32::from_le_bytes(stored[8..12].try_into().unwrap()) as usize];
        assert!(sent.windows(block.len()).any(|part| part == block));
        assert!(!sent.windows(secret.len()).any(|part| part == secret));
    });
}

#[test]
fn a_golden_backup_is_restored() {
    run(async {
        let mut node = Node::new();
        node.age(0, b"in a block").await;
        node.age(1, b"a copy").await;
        let chunks: Vec<Vec<u8>> = node.back_up(None).0.into_iter().map(Vec::from).collect();
        let golden = super::golden::read("stream-1.bin", &bincode::serialize(&chunks).unwrap());
        let chunks =
            bincode::deserialize::<Vec<Vec<u8>>>(&golden).unwrap().into_iter().map(Bytes::from);
        assert_eq!(Node::restore(&[chunks.collect()], lazy()).unwrap().rows(), node.rows());
    });
}

#[test]
fn an_erasure_removes_deleted_values_from_every_file() {
    run(async {
        let mut node = Node::new();
        let secret = noise(99, 16);
        // Enough to recycle segments of the log, and too little garbage to be collected.
        for number in 0..16 {
            node.write("deleted", number, &[&secret[..], &secret].concat()).await;
            node.age(number, &noise(number, 6_000)).await;
            node.group.log.purge(log_id(1, number)).await.unwrap();
        }
        node.write("deleted", 0, b"").await;
        let deletion = node.group.applied().await.unwrap();
        assert_eq!(node.dirs_with(&secret), ["history", "log", "sstables"]);

        let erased = node.store.erase_tables(Scope::All).await.unwrap();
        assert_eq!(node.dirs_with(&secret), ["log"]);

        node.write("aged", 16, b"only in the log").await;
        let purge = async {
            until("the entries are excess", || {
                node.store.log_excess().get(&GROUP) == Some(&deletion)
            })
            .await;
            node.group.log.purge(log_id(1, deletion)).await.unwrap();
        };
        tokio::join!(node.store.erase_log(erased), purge).0.unwrap();
        assert_eq!(node.dirs_with(&secret), [""; 0]);

        let expected = node.rows();
        let mut node = Node::open(node.stop().cut(), lazy());
        node.group.state.apply_log().await.unwrap();
        assert!(node.rows() == expected);
    });
}

#[test]
fn a_routine_erasure_keeps_a_log_without_marked_data() {
    run(async {
        let secret = noise(99, 16);
        let mut node = Node::new();

        // These rows never reach an SSTable, so no file has their mark.
        for is_restarted in [false, false, true] {
            node.write("erased", 0, &secret).await;
            node.write("erased", ERASE, b"").await;
            if is_restarted {
                node.store.tables().checkpoint().unwrap();
                node = Node::open(node.stop().cut(), lazy());
            }
            assert!(node.erase(Scope::Marked).await);
            assert_eq!(node.dirs_with(&secret), [""; 0]);
        }

        node.write("expired", 0, &secret).await;
        node.write("expired", 0, b"").await;
        assert!(!node.erase(Scope::Marked).await);
        assert_eq!(node.dirs_with(&secret), ["log"]);
        assert!(node.erase(Scope::All).await);
        assert_eq!(node.dirs_with(&secret), [""; 0]);
    });
}

/// Each checkpoint has rows that expire. Only the fifth to ninth have a piece of the erased series.
#[test]
fn a_routine_erasure_rewrites_only_the_files_with_marked_data() {
    const NAME: &str = "a name that is secret too";
    run(async {
        // Merges and restarts may come before and after the deletion.
        for case in 0..8 {
            let [is_gathered, is_merged, is_restarted] = [1, 2, 4].map(|bit| case & bit != 0);
            let mut node = Node::new();
            let secret = noise(99, 16);
            for number in 0..12 {
                node.write("expired", number, &noise(100 + number, 100)).await;
                match number {
                    4..8 => node.write(NAME, number - 4, &secret).await,
                    8 => node.write(NAME, 4, END).await,
                    _ => {}
                }
                node.age(number, &noise(number, 6_000)).await;
            }
            node.write("expired", 0, b"").await;
            if is_gathered {
                node = node.merged().await;
            }

            node.store.tables().checkpoint().unwrap();
            let before = node.files();
            drop(node.store.erase_tables(Scope::Marked).await.unwrap());
            assert_eq!(node.files(), before, "expired rows wait");

            node.write(NAME, ERASE, b"").await;
            node.store.tables().checkpoint().unwrap();
            if is_merged {
                node = node.merged().await;
            }
            if is_restarted {
                node = Node::open(node.stop().cut(), lazy());
            }

            let rows = node.rows();
            drop(node.store.erase_tables(Scope::Marked).await.unwrap());
            assert_eq!(node.dirs_with(&secret), ["log"], "case {case}");
            assert_eq!(node.dirs_with(NAME.as_bytes()), ["log"], "case {case}");
            assert!(node.rows() == rows);
            if !is_gathered && !is_merged {
                let kept = before.iter().filter(|name| node.files().contains(name)).count();
                assert_eq!(kept, 4, "the first tables; the small generations are merged");
            }

            let before = node.files();
            drop(node.store.erase_tables(Scope::Marked).await.unwrap());
            assert_eq!(node.files(), before, "nothing is erased twice");
        }
    });
}

/// The erased series has pieces before and after the expired row, and two of them are gathered.
#[test]
fn only_a_full_erasure_rewrites_a_generation_for_its_expired_data() {
    /// Large enough that generations are not merged with each other.
    const BYTES: usize = 4_300_000;
    run(async {
        let mut node = Node::new();
        let secret = noise(99, 16);
        let rows = [
            ("erased", 0, &secret[..]),
            ("erased", 1, &secret),
            ("expired", 0, b"expired"),
            ("erased", 2, &secret),
            ("erased", 3, END),
        ];
        for (day, (series, number, value)) in (0..).zip(rows) {
            node.write(series, number, value).await;
            node.age(day, &vec![1; BYTES]).await;
        }
        let mut node = node.merged().await;
        node.write("expired", 0, b"").await;
        node.write("erased", ERASE, b"").await;
        let node = node.merged().await;

        for (scope, generations) in [(Scope::Marked, 4), (Scope::All, 5)] {
            drop(node.store.erase_tables(scope).await.unwrap());
            assert_eq!(node.store.metrics().history_copied_bytes / BYTES as u64, generations);
            assert!(!node.dirs_with(&secret).contains(&"history"));
        }
    });
}

#[test]
fn an_erasure_ends_although_a_crash_has_left_a_dead_generation() {
    run(async {
        let mut node = Node::new();
        let secret = noise(99, 16);
        node.write("deleted", 0, &secret).await;
        node.store.tables().checkpoint().expect("a checkpoint");
        let name = format!("history/{}", node.world.disk.list("history").unwrap()[0]);
        let content = node.world.disk.content(&name);
        node.write("deleted", ERASE, b"").await;
        node.compact().await;

        // As after a crash between the merge and the deletion of the generation.
        let world = node.stop().cut();
        world.disk.open(&name).and_then(|file| file.write_at(0, &content)).expect("it is back");

        let mut node = Node::open(world, lazy());
        node.erase(Scope::Marked).await;
        assert_eq!(node.dirs_with(&secret), [""; 0]);
    });
}

#[test]
fn a_routine_erasure_removes_what_a_snapshot_has_replaced() {
    run(async {
        let secret = noise(99, 16);
        let [mut leader, mut follower] = [Node::new(), Node::new()];
        for node in [&mut leader, &mut follower] {
            node.write("deleted", 0, &secret).await;
            node.age(0, &noise(0, 6_000)).await;
        }
        leader.write("deleted", 1, &secret).await;
        leader.write("deleted", ERASE, b"").await;
        follower.erase(Scope::Marked).await;
        follower.write("deleted", 1, &secret).await;
        follower.install_from(&mut leader).await;

        let erased = follower.store.erase_tables(Scope::Marked).await.unwrap();
        assert_eq!(Some(erased.applied(GROUP)), leader.group.applied().await);
        assert_eq!(follower.dirs_with(&secret), ["log"]);
    });
}

#[test]
fn an_io_error_fails_only_its_read() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), lazy()).unwrap();
        let (log, state) = store.group(GROUP, Arc::new(Series)).unwrap();
        let mut node =
            Node { group: Group { number: GROUP, log, state }, store, world: World::new(1) };
        node.age(0, b"first").await;
        let read = || {
            node.store
                .tables()
                .try_read(|tables| tables.get(&row_key("aged", 0)).unwrap().to_bytes())
        };

        // A link to itself cannot be opened, even by root.
        let file = dir
            .path()
            .join("history")
            .read_dir()
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path()
            .join("db");
        let [saved, link] = ["saved", "link"].map(|name| dir.path().join(name));
        std::fs::hard_link(&file, &saved).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        std::fs::rename(&link, &file).unwrap();
        // The scrub may have the database open.
        until("the scrub has ended", || node.store.metrics().scrub_passes > 0).await;
        assert!(read().is_err());

        std::fs::rename(&saved, &file).unwrap();
        assert_eq!(read().unwrap(), b"first"[..]);

        let repair = node
            .store
            .tables()
            .repairs()
            .next()
            .expect("the error has asked for a repair")
            .unwrap();
        assert!(repair.wanted().is_empty() && repair.finish().unwrap());
        assert!(node.store.fault().is_none());
        assert_eq!(node.store.damage(), None);
    });
}
