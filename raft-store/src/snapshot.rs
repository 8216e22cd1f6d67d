//! Snapshots of a group: its rows at one applied index, as a [sorted table](crate::table::sstable).
//!
//! The tables themselves are what a snapshot would be, so "building" one only makes them durable. Rows are
//! written to a file when a member needs them: from a view that is pinned, while applies go on. The file that
//! arrives there is checked as a whole, and then it is that member's table for the group: laid over all others, and
//! clearing what they had. So all of it is installed or nothing, and no row is written again.

use std::{
    fmt, io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    Error,
    table::{
        KeyRange, Mark, Tables, View,
        checkpoint::Flusher,
        shelf::{NewFile, Shelf},
        sstable::{About, SsTable},
    },
};

/// Pieces in which a snapshot travels.
const CHUNK_BYTES: usize = 1 << 20;

/// How many snapshots went out and came in.
#[derive(Debug, Default)]
pub(crate) struct SnapshotMetrics {
    pub(crate) written: AtomicU64,
    pub(crate) installed: AtomicU64,
}

/// A group's rows at one index.
#[derive(Clone)]
pub struct SnapshotData {
    state: Arc<Mutex<SnapshotContent>>,
}

enum SnapshotContent {
    /// Nobody was meant to read it.
    Unreadable,
    Hollow,
    /// The rows are where they were, and stay there until this is let go.
    Pinned(Source),
    File(Arc<NewFile>),
    Failed(String),
}

pub(crate) struct Source {
    pub(crate) group: u64,
    pub(crate) view: View,
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) shelf: Arc<Shelf>,
    pub(crate) metrics: Arc<SnapshotMetrics>,
}

impl SnapshotData {
    pub(crate) fn unreadable() -> SnapshotData {
        SnapshotData::with(SnapshotContent::Unreadable)
    }

    /// A snapshot without the rows, for a node that is no member of the group. It removes the rows that the node has.
    /// Entries write none until a whole snapshot is installed.
    pub fn hollow() -> SnapshotData {
        SnapshotData::with(SnapshotContent::Hollow)
    }

    pub(crate) fn is_hollow(&self) -> bool {
        matches!(*self.lock(), SnapshotContent::Hollow)
    }

    pub(crate) fn pinned(source: Source) -> SnapshotData {
        SnapshotData::with(SnapshotContent::Pinned(source))
    }

    fn with(state: SnapshotContent) -> SnapshotData {
        SnapshotData { state: Arc::new(Mutex::new(state)) }
    }

    fn lock(&self) -> MutexGuard<'_, SnapshotContent> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The file's bytes in order, for sending. The first of them takes as long as the rows take to write:
    /// read this on a thread that may block.
    pub fn chunks(&self) -> io::Result<impl Iterator<Item = io::Result<Bytes>> + Send + use<>> {
        if let SnapshotContent::Unreadable | SnapshotContent::Hollow = *self.lock() {
            return Err(unreadable());
        }
        let mut data = Some(self.clone());
        let mut file: Option<Arc<NewFile>> = None;
        let mut at = 0;
        Ok(std::iter::from_fn(move || {
            if let Some(data) = data.take() {
                match data.file() {
                    Ok(written) => file = Some(written),
                    Err(error) => return Some(Err(error)),
                }
            }
            let open = file.as_ref()?;
            let mut chunk = vec![0; CHUNK_BYTES];
            match open.file().read_at(at, &mut chunk) {
                Ok(0) => None,
                Ok(read) => {
                    at += read as u64;
                    chunk.truncate(read);
                    Some(Ok(chunk.into()))
                }
                Err(error) => {
                    file = None;
                    Some(Err(error))
                }
            }
        }))
    }

    /// The rows as a file: written now, if they are not yet.
    fn file(&self) -> io::Result<Arc<NewFile>> {
        let mut state = self.lock();
        let source = match std::mem::replace(&mut *state, SnapshotContent::Unreadable) {
            SnapshotContent::Pinned(source) => source,
            other => {
                *state = other;
                return match &*state {
                    SnapshotContent::File(file) => Ok(file.clone()),
                    SnapshotContent::Failed(why) => Err(io::Error::other(why.clone())),
                    SnapshotContent::Unreadable | SnapshotContent::Pinned(_) | SnapshotContent::Hollow => {
                        Err(unreadable())
                    }
                };
            }
        };
        let written = source.write();
        *state = match &written {
            Ok(file) => SnapshotContent::File(file.clone()),
            Err(error) => SnapshotContent::Failed(error.to_string()),
        };
        written
    }
}

fn unreadable() -> io::Error {
    io::Error::other("this snapshot is not for reading")
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &*self.lock() {
            SnapshotContent::Unreadable => "SnapshotData(unreadable)",
            SnapshotContent::Hollow => "SnapshotData(hollow)",
            SnapshotContent::Pinned(_) => "SnapshotData(pinned)",
            SnapshotContent::File(_) => "SnapshotData(file)",
            SnapshotContent::Failed(_) => "SnapshotData(failed)",
        })
    }
}

impl Source {
    fn write(mut self) -> io::Result<Arc<NewFile>> {
        let file = self.shelf.new_file()?;
        let mut writer = file.writer();
        self.ranges.sort_by(|one, other| one.from.cmp(&other.from));
        for range in &self.ranges {
            self.view.read(range, |key, value| writer.put(&key, Some(&value.to_bytes()), false))?;
        }
        let rows = writer.finish(About::default())?.rows();
        self.metrics.written.fetch_add(1, Ordering::Relaxed);
        tracing::info!(group = self.group, rows, "wrote a snapshot for a member that is behind");
        Ok(Arc::new(file))
    }
}

/// A snapshot that is being received.
pub struct SnapshotWriter {
    file: NewFile,
    at: u64,
}

impl SnapshotWriter {
    pub(crate) fn new(shelf: &Shelf) -> io::Result<SnapshotWriter> {
        Ok(SnapshotWriter { file: shelf.new_file()?, at: 0 })
    }

    pub fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.file().write_at(self.at, chunk)?;
        self.at += chunk.len() as u64;
        Ok(())
    }

    /// The whole file, checked.
    pub fn finish(self) -> io::Result<SnapshotData> {
        let table = self.file.open()?;
        (0..table.blocks()).try_for_each(|block| table.block(block).map(drop))?;
        Ok(SnapshotData::with(SnapshotContent::File(Arc::new(self.file))))
    }
}

pub(crate) struct Installation<'a> {
    pub(crate) tables: &'a Tables,
    pub(crate) flusher: &'a Flusher,
    pub(crate) metrics: &'a SnapshotMetrics,
    pub(crate) group: u64,
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) mark: Mark,
}

impl Installation<'_> {
    pub(crate) fn run(self, snapshot: &SnapshotData) -> Result<(), Error> {
        let failed = Error::io("a snapshot");
        let file = self.own(snapshot).map_err(failed)?;
        check(&self.ranges, &file.open()?)?;
        let cleared = if self.tables.is_hollow(self.group) { Vec::new() } else { self.ranges };
        self.flusher.install(self.tables, &file, cleared, self.group, &self.mark)?;
        self.metrics.installed.fetch_add(u64::from(!self.mark.is_hollow), Ordering::Relaxed);
        Ok(())
    }

    /// The snapshot as a file of this store.
    fn own(&self, snapshot: &SnapshotData) -> io::Result<Arc<NewFile>> {
        if snapshot.is_hollow() {
            let file = self.flusher.shelf.new_file()?;
            file.writer().finish(About::default())?;
            return Ok(Arc::new(file));
        }
        let file = snapshot.file()?;
        if self.flusher.shelf.has(&file) {
            return Ok(file);
        }
        let mut copy = SnapshotWriter::new(&self.flusher.shelf)?;
        for chunk in snapshot.chunks()? {
            copy.write(&chunk?)?;
        }
        copy.finish()?.file()
    }
}

/// Whether a table has rows of one group alone.
fn check(ranges: &[KeyRange], table: &SsTable) -> Result<(), Error> {
    let is_own = |key: &[u8]| ranges.iter().any(|range| *range.from <= *key && *key < *range.to);
    for block in 0..table.blocks() {
        if !table.block(block)?.iter().all(|row| is_own(&row.key)) {
            return Err(Error::Tables("a snapshot has a row of another group".to_owned()));
        }
    }
    Ok(())
}
