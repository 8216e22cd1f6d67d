//! A disk that hangs is noticed, and so is the death of a thread that others wait for.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use super::support::{Group, World, options, options_to_settle, run};
use crate::{
    Error, Store, Trouble,
    disk::{Disk, DiskFile, Lock, sim::SimDisk},
    table::{OrderedTable, Row, memory_table::MemoryTable},
};

const PAUSE: Duration = Duration::from_millis(1);

#[test]
fn a_sync_that_does_not_return_is_known() {
    run(async {
        let world = World::new(1);
        let store = world.open().expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"before").await;
        world.disk.hang(true);
        let durable = group.append(1, b"waits").await;
        let waits = store.waits();
        let is_sync = |what: &str| what == "a sync in the directory log";
        while !waits.longest().is_some_and(|wait| is_sync(&wait.what)) {
            tokio::time::sleep(PAUSE).await;
        }
        let first = waits.longest().expect("it hangs");
        tokio::time::sleep(PAUSE).await;
        assert!(waits.longest().is_some_and(|wait| wait.duration > first.duration), "it is the same one");
        world.disk.hang(false);
        durable.await.expect("told").expect("durable");
        // Others may be under way by now; the one that hung is not.
        assert!(waits.longest().is_none_or(|wait| wait.duration < first.duration || !is_sync(&wait.what)));
    });
}

/// Fails in the worst way where it is told to.
struct Brittle<T> {
    inner: T,
    panics: Arc<AtomicBool>,
}

impl<T> Brittle<T> {
    fn touch(&self) -> &T {
        assert!(!self.panics.load(Ordering::Relaxed), "a bug, as far as this test goes");
        &self.inner
    }
}

impl OrderedTable for Brittle<MemoryTable> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.inner.get(key)
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        most: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        self.inner.range(from, to, most, backward)
    }

    fn write(&self, rows: &[Row]) -> Result<(), Error> {
        self.touch().write(rows)
    }

    fn flush(&self) -> Result<(), Error> {
        self.inner.flush()
    }
}

impl Disk for Brittle<SimDisk> {
    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.inner.create_dir(dir)
    }

    /// Only whoever makes a segment or a table opens a file once the store is open.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.touch().open(name)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, name: &str) -> io::Result<Lock> {
        self.inner.lock(name)
    }
}

async fn trouble(store: &Store) -> Trouble {
    loop {
        if let Some(trouble) = store.trouble() {
            return trouble;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[test]
fn nobody_waits_for_a_checkpointer_that_died() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let disk = Brittle { inner: world.disk.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(disk), Arc::new(world.table.clone()), options()).expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"applied").await;
        group.apply(0, 1).await.expect("it applies");
        panics.store(true, Ordering::Relaxed);
        let tables = store.tables();
        let asked = tokio::task::spawn_blocking(move || tables.checkpoint());
        assert!(asked.await.expect("no panic").is_err(), "it is not made");
        let trouble = trouble(&store).await;
        assert!(!trouble.may_pass && trouble.why.contains("died"), "{trouble:?}");
    });
}

#[test]
fn that_compaction_died_is_trouble() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let table = Brittle { inner: world.table.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(world.disk.clone()), Arc::new(table), options_to_settle());
        let store = store.expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"applied").await;
        group.apply(0, 1).await.expect("it applies");
        panics.store(true, Ordering::Relaxed);
        let tables = store.tables();
        let asked = tokio::task::spawn_blocking(move || tables.checkpoint());
        asked.await.expect("no panic").expect("it is made");
        let trouble = trouble(&store).await;
        assert!(!trouble.may_pass && trouble.why.contains("compaction"), "{trouble:?}");
    });
}

#[test]
fn nobody_waits_for_a_maker_of_segments_that_died() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let disk = Brittle { inner: world.disk.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(disk), Arc::new(world.table.clone()), options()).expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"before").await;
        panics.store(true, Ordering::Relaxed);
        // More than what is there and a spare can take.
        let mut last = None;
        for index in 1..1000 {
            last = Some(group.append(index, &[7; 100]).await);
        }
        assert!(last.expect("an append").await.expect("told").is_err(), "there is no segment for it");
        let trouble = trouble(&store).await;
        assert!(!trouble.may_pass && trouble.why.contains("died"), "{trouble:?}");
    });
}
