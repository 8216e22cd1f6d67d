//! Raft snapshots: the rows of a group at one applied index, received into an
//! [SSTable](crate::lsm::sstable).
//!
//! The tables already hold the state, so building a snapshot only takes a checkpoint. When a member
//! needs the rows, they are [streamed](transfer) from a pinned view while applies continue. The
//! receiver verifies and writes the rows into an SSTable, which it then ingests as its newest
//! table, with range tombstones over the group's key ranges. Installation is therefore atomic and
//! does not rewrite any row.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    Corruption, DamagedFile, Error, Place, UnappliedRows,
    lsm::{
        Gaps, KeyRange, Tables, View, Watermark,
        checkpoint::Flusher,
        sstable::{Properties, SsTable},
        table_set::TableSet,
    },
    transfer::{self, Export, Importer, Received},
};

/// Receiving a snapshot must leave free space of its size divided by this.
const HEADROOM_DIVISOR: u64 = 4;

/// Counts of snapshots sent and installed.
#[derive(Debug, Default)]
pub(crate) struct SnapshotMetrics {
    pub(crate) written: AtomicU64,
    pub(crate) installed: AtomicU64,
}

/// A group's rows at one index.
#[derive(Clone)]
pub struct SnapshotData {
    content: Arc<SnapshotContent>,
}

enum SnapshotContent {
    /// The result of `build_snapshot`, which openraft never reads, or the snapshot of a suspended
    /// group.
    Unreadable,
    MetadataOnly,
    /// The rows stay in the tables, pinned until this value is dropped.
    Pinned(Source),
    Received(Arc<Received>),
}

pub(crate) struct Source {
    pub(crate) group: u64,
    pub(crate) view: View,
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) metrics: Arc<SnapshotMetrics>,
}

impl SnapshotData {
    pub(crate) fn unreadable() -> SnapshotData {
        SnapshotData::with(SnapshotContent::Unreadable)
    }

    /// A snapshot of only the applied index and the membership, for a node that is not a member of
    /// the group. Installing it deletes the node's rows of the group, and entries write no rows
    /// until a full snapshot is installed.
    pub fn metadata_only() -> SnapshotData {
        SnapshotData::with(SnapshotContent::MetadataOnly)
    }

    pub(crate) fn is_metadata_only(&self) -> bool {
        matches!(*self.content, SnapshotContent::MetadataOnly)
    }

    pub(crate) fn pinned(source: Source) -> SnapshotData {
        SnapshotData::with(SnapshotContent::Pinned(source))
    }

    fn with(content: SnapshotContent) -> SnapshotData {
        SnapshotData { content: Arc::new(content) }
    }

    /// An estimate of the size in bytes, computed without I/O. Counts only rows on disk.
    pub fn estimated_bytes(&self) -> u64 {
        let SnapshotContent::Pinned(source) = &*self.content else { return 0 };
        source.ranges.iter().map(|range| source.view.disk_bytes(range)).sum()
    }

    /// Reads the rows and passes them to `send`, a chunk at a time. Call it on a thread that may
    /// block.
    pub fn stream(
        &self,
        gaps: Gaps,
        mut send: impl FnMut(Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let SnapshotContent::Pinned(source) = &*self.content else {
            return Err(io::Error::other("this snapshot has no rows to stream"));
        };

        let all = Export { group: source.group, ranges: source.ranges.clone(), base: None };
        let rows = transfer::export(&source.view, &[all], false, gaps, &mut send)?;
        source.metrics.written.fetch_add(1, Ordering::Relaxed);
        tracing::info!(group = source.group, rows, "sent a snapshot to a lagging member");
        Ok(())
    }
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self.content {
            SnapshotContent::Unreadable => "SnapshotData(unreadable)",
            SnapshotContent::MetadataOnly => "SnapshotData(metadata only)",
            SnapshotContent::Pinned(_) => "SnapshotData(pinned)",
            SnapshotContent::Received(_) => "SnapshotData(received)",
        })
    }
}

/// A snapshot that is being received. Its files are synced as they grow.
pub struct SnapshotWriter {
    table_set: Arc<TableSet>,
    importer: Importer,
    bytes: u64,
}

impl SnapshotWriter {
    /// Fails if the disk lacks the space for a snapshot of the expected size.
    pub(crate) fn new(
        tables: &Tables,
        table_set: Arc<TableSet>,
        unapplied: Option<UnappliedRows>,
        expected_bytes: u64,
    ) -> io::Result<SnapshotWriter> {
        check_space(&table_set, expected_bytes.saturating_add(expected_bytes / HEADROOM_DIVISOR))?;
        Ok(SnapshotWriter {
            importer: Importer::new(tables, &table_set, unapplied)?,
            table_set,
            bytes: 0,
        })
    }

    /// Verifies the next chunk, and writes its rows.
    pub fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        // The expected size was an estimate.
        self.bytes += chunk.len() as u64;
        check_space(&self.table_set, self.bytes / HEADROOM_DIVISOR)?;
        self.importer.write(chunk, |_, sequence| Some(sequence))
    }

    /// Completes the snapshot. Fails with `InvalidData` if the last chunk has not arrived.
    pub fn finish(self) -> io::Result<SnapshotData> {
        Ok(SnapshotData::with(SnapshotContent::Received(self.importer.finish()?.into())))
    }
}

fn check_space(table_set: &TableSet, needed: u64) -> io::Result<()> {
    let free = table_set.free_bytes();
    if free < needed {
        let why = format!(
            "the snapshot needs {needed} bytes of free disk space, but only {free} are available"
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    Ok(())
}

pub(crate) struct Installation<'a> {
    pub(crate) tables: &'a Tables,
    pub(crate) flusher: &'a Flusher,
    pub(crate) metrics: &'a SnapshotMetrics,
    pub(crate) group: u64,
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) watermark: Watermark,
}

impl Installation<'_> {
    /// Returns the group's new watermark.
    pub(crate) fn run(mut self, snapshot: &SnapshotData) -> Result<Watermark, Error> {
        let failed = Error::io("a snapshot");
        let received = self.local_files(snapshot).map_err(failed)?;
        let Received { file, values, sequence, forks, migrated_at } = &*received;
        self.watermark.migrated_at = *migrated_at;
        self.watermark.sequence = *sequence;
        self.watermark.forks = Arc::new(forks.clone());
        check(self.ranges.clone(), &file.open()?)?;

        let cleared =
            if self.tables.is_metadata_only(self.group) { Vec::new() } else { self.ranges };
        let properties = Properties { cleared, ..Properties::default() };
        self.flusher.install(self.tables, file, values, properties, self.group, &self.watermark)?;
        self.tables.damage().forget(|damage| damage.place == Place::Rows(self.group))?;
        self.metrics
            .installed
            .fetch_add(u64::from(!snapshot.is_metadata_only()), Ordering::Relaxed);
        Ok(self.watermark)
    }

    /// Returns the snapshot as files of this store, copying it if it belongs to another.
    fn local_files(&self, snapshot: &SnapshotData) -> io::Result<Arc<Received>> {
        let table_set = &self.flusher.table_set;
        if let SnapshotContent::Received(received) = &*snapshot.content
            && table_set.has(&received.file)
        {
            return Ok(received.clone());
        }

        let mut copy = SnapshotWriter::new(self.tables, table_set.clone(), None, 0)?;
        if snapshot.is_metadata_only() {
            return copy.importer.into_files().map(Arc::new);
        }
        snapshot.stream(Gaps::Lost, |chunk| copy.write(&chunk))?;
        copy.importer.finish().map(Arc::new)
    }
}

/// Checks that all rows of a table are within the group's key ranges.
fn check(mut ranges: Vec<KeyRange>, table: &SsTable) -> Result<(), Error> {
    ranges.sort_by(|one, other| one.from.cmp(&other.from));

    // Look for a key in the gap before each range, and after the last one.
    let mut from = Vec::new();
    for own in ranges.into_iter().map(Some).chain([None]) {
        let next = table.first_key_from(&from)?;
        if next.is_some_and(|key| own.as_ref().is_none_or(|own| *key < *own.from)) {
            return Err(Error::Tables(DamagedFile {
                path: table.name().to_owned(),
                what: Corruption::ForeignRow,
            }));
        }
        from = own.map(|own| own.to).unwrap_or_default();
    }
    Ok(())
}
