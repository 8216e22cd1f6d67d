//! Detection of a hung disk, and of panics in background threads.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use super::support::{Group, World, options, options_to_migrate, run};
use crate::{
    Error, Store, StoreFault,
    disk::{Disk, DiskFile, Lock, sim::SimDisk},
    lsm::{OrderedTable, Row, memory_table::MemoryTable},
};

const PAUSE: Duration = Duration::from_millis(1);

#[test]
fn a_hung_sync_is_reported() {
    run(async {
        let world = World::new(1);
        let store = world.open().expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"before").await;
        world.disk.hang(true);
        let mut durable = group.append(1, b"waits").await;
        let waits = store.waits();
        let is_sync = |what: &str| what == "a sync in the directory log";
        while !waits.longest().is_some_and(|wait| is_sync(&wait.what) && wait.duration > PAUSE) {
            tokio::time::sleep(PAUSE).await;
        }
        assert!(futures::FutureExt::now_or_never(&mut durable).is_none(), "the sync hangs");
        world.disk.hang(false);
        durable.await.expect("the callback runs").expect("durable");
        while waits.longest().is_some() {
            tokio::time::sleep(PAUSE).await;
        }
    });
}

/// A wrapper that panics on demand.
struct Brittle<T> {
    inner: T,
    panics: Arc<AtomicBool>,
}

impl<T> Brittle<T> {
    fn touch(&self) -> &T {
        assert!(!self.panics.load(Ordering::Relaxed), "an injected panic");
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
        limit: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        self.inner.range(from, to, limit, backward)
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

    /// Once the store is open, only the creation of a segment or an SSTable opens a file.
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

async fn fault(store: &Store) -> StoreFault {
    loop {
        if let Some(fault) = store.fault() {
            return fault;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[test]
fn a_panic_of_the_checkpointer_fails_its_waiters() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let disk = Brittle { inner: world.disk.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(disk), Arc::new(world.table.clone()), options()).expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"applied").await;
        group.apply(0, 1).await.expect("it applies");
        panics.store(true, Ordering::Relaxed);
        let tables = store.tables();
        let result = tokio::task::spawn_blocking(move || tables.checkpoint());
        assert!(result.await.expect("no panic").is_err(), "it is not made");
        let fault = fault(&store).await;
        assert!(!fault.is_transient && fault.why.contains("panicked"), "{fault:?}");
    });
}

#[test]
fn a_panic_of_the_compactor_is_a_fault() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let table = Brittle { inner: world.table.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(world.disk.clone()), Arc::new(table), options_to_migrate());
        let store = store.expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"applied").await;
        group.apply(0, 1).await.expect("it applies");
        panics.store(true, Ordering::Relaxed);
        let tables = store.tables();
        let result = tokio::task::spawn_blocking(move || tables.checkpoint());
        result.await.expect("no panic").expect("a checkpoint");
        let fault = fault(&store).await;
        assert!(!fault.is_transient && fault.why.contains("compaction"), "{fault:?}");
    });
}

#[test]
fn a_panic_of_the_preallocator_fails_appends() {
    run(async {
        let (world, panics) = (World::new(1), Arc::new(AtomicBool::new(false)));
        let disk = Brittle { inner: world.disk.clone(), panics: panics.clone() };
        let store = Store::over(Arc::new(disk), Arc::new(world.table.clone()), options()).expect("it opens");
        let mut group = Group::open(&store, 3).expect("a group");
        group.append_durably(0, b"before").await;
        panics.store(true, Ordering::Relaxed);
        // More than the active and the preallocated segment can hold.
        let mut last = None;
        for index in 1..1000 {
            last = Some(group.append(index, &[7; 100]).await);
        }
        assert!(
            last.expect("an append").await.expect("the callback runs").is_err(),
            "there is no segment for it"
        );
        let fault = fault(&store).await;
        assert!(!fault.is_transient && fault.why.contains("panicked"), "{fault:?}");
    });
}
