//! Raft snapshots: the rows of a group at one applied index, received into an [SSTable](crate::lsm::sstable).
//!
//! The tables already hold the state, so building a snapshot only takes a checkpoint. When a member needs the rows,
//! they are streamed from a pinned view while applies continue. The receiver verifies each chunk and writes the rows
//! into an SSTable, which it then ingests as its newest table, with range tombstones over the group's key ranges.
//! Installation is therefore atomic and does not rewrite any row.
//!
//! ```text
//! chunk    crc32c of the rest of this and all earlier chunks u32 | LZ4( ( bytes u32 | key | bytes u32 | value )* )
//! ```
//!
//! The last chunk has no rows.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    Error,
    lsm::{
        KeyRange, Tables, View, Watermark,
        checkpoint::Flusher,
        sstable::{Properties, SsTable, Writer},
        table_set::{NewFile, TableSet},
    },
};

/// A chunk ends with the row that crosses this size.
const CHUNK_BYTES: usize = 256 << 10;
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
    /// The result of `build_snapshot`, which openraft never reads.
    Unreadable,
    MetadataOnly,
    /// The rows stay in the tables, pinned until this value is dropped.
    Pinned(Source),
    Received(Arc<NewFile>),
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

    /// A snapshot of only the applied index and the membership, for a node that is not a member of the group.
    /// Installing it deletes the node's rows of the group, and entries write no rows until a full snapshot is
    /// installed.
    pub fn metadata_only() -> SnapshotData {
        SnapshotData::with(SnapshotContent::MetadataOnly)
    }

    pub(crate) fn is_metadata_only(&self) -> bool {
        matches!(*self.content, SnapshotContent::MetadataOnly)
    }

    pub(crate) fn pinned(mut source: Source) -> SnapshotData {
        source.ranges.sort_by(|one, other| one.from.cmp(&other.from));
        SnapshotData::with(SnapshotContent::Pinned(source))
    }

    fn with(content: SnapshotContent) -> SnapshotData {
        SnapshotData { content: Arc::new(content) }
    }

    /// An estimate of the size in bytes, computed without I/O. Counts only rows in SSTables.
    pub fn estimated_bytes(&self) -> u64 {
        let SnapshotContent::Pinned(source) = &*self.content else { return 0 };
        source.ranges.iter().map(|range| source.view.sstable_bytes(range)).sum()
    }

    /// Reads the rows and passes them to `send`, a chunk at a time. Call it on a thread that may block.
    pub fn stream(&self, mut send: impl FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        let SnapshotContent::Pinned(source) = &*self.content else {
            return Err(io::Error::other("this snapshot has no rows to stream"));
        };
        let (mut chunk, mut rows) = (Chunk::default(), 0_u64);
        for range in &source.ranges {
            source.view.read(range, |key, value| {
                chunk.put(&key);
                chunk.put(&value.to_bytes());
                rows += 1;
                if chunk.rows.len() >= CHUNK_BYTES { send(chunk.take()) } else { Ok(()) }
            })?;
        }
        if !chunk.rows.is_empty() {
            send(chunk.take())?;
        }
        send(chunk.take())?;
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

/// The next chunk to be sent.
#[derive(Default)]
struct Chunk {
    rows: Vec<u8>,
    crc: u32,
}

impl Chunk {
    fn put(&mut self, field: &[u8]) {
        self.rows.extend_from_slice(&(field.len() as u32).to_le_bytes());
        self.rows.extend_from_slice(field);
    }

    fn take(&mut self) -> Bytes {
        let compressed = lz4_flex::block::compress_prepend_size(&self.rows);
        self.rows.clear();
        self.crc = crc32c::crc32c_append(self.crc, &compressed);
        [&self.crc.to_le_bytes()[..], &compressed].concat().into()
    }
}

fn take_field<'a>(rows: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let (bytes, rest) = rows.split_first_chunk().ok_or_else(damaged)?;
    let (field, rest) = rest.split_at_checked(u32::from_le_bytes(*bytes) as usize).ok_or_else(damaged)?;
    *rows = rest;
    Ok(field)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged or incomplete")
}

/// A snapshot that is being received. Its file is synced as it grows.
pub struct SnapshotWriter {
    table_set: Arc<TableSet>,
    file: NewFile,
    table: Writer,
    crc: u32,
    bytes: u64,
    is_complete: bool,
}

impl SnapshotWriter {
    /// Fails if the disk lacks the space for a snapshot of the expected size.
    pub(crate) fn new(table_set: Arc<TableSet>, expected_bytes: u64) -> io::Result<SnapshotWriter> {
        check_space(&table_set, expected_bytes.saturating_add(expected_bytes / HEADROOM_DIVISOR))?;
        let file = table_set.new_file()?;
        Ok(SnapshotWriter { table_set, table: file.writer(), file, crc: 0, bytes: 0, is_complete: false })
    }

    /// Verifies the next chunk, and writes its rows.
    pub fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let (crc, compressed) = chunk.split_first_chunk().ok_or_else(damaged)?;
        self.crc = crc32c::crc32c_append(self.crc, compressed);
        if self.crc != u32::from_le_bytes(*crc) {
            return Err(damaged());
        }
        // The expected size was an estimate.
        self.bytes += chunk.len() as u64;
        check_space(&self.table_set, self.bytes / HEADROOM_DIVISOR)?;
        let rows = lz4_flex::block::decompress_size_prepended(compressed).map_err(|_| damaged())?;
        self.is_complete = rows.is_empty();
        let mut rows = &rows[..];
        while !rows.is_empty() {
            let (key, value) = (take_field(&mut rows)?, take_field(&mut rows)?);
            self.table.put(key, Some(value), false)?;
        }
        Ok(())
    }

    /// Completes the snapshot. Fails with `InvalidData` if the last chunk has not arrived.
    pub fn finish(self) -> io::Result<SnapshotData> {
        Ok(SnapshotData::with(SnapshotContent::Received(self.into_file()?)))
    }

    fn into_file(self) -> io::Result<Arc<NewFile>> {
        if !self.is_complete {
            return Err(damaged());
        }
        self.table.finish(Properties::default())?;
        Ok(Arc::new(self.file))
    }
}

fn check_space(table_set: &TableSet, needed: u64) -> io::Result<()> {
    let free = table_set.free_bytes();
    if free < needed {
        let why =
            format!("the snapshot needs {needed} bytes of free disk space, but only {free} are available");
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
    pub(crate) fn run(self, snapshot: &SnapshotData) -> Result<(), Error> {
        let failed = Error::io("a snapshot");
        let file = self.local_file(snapshot).map_err(failed)?;
        check(self.ranges.clone(), &file.open()?)?;
        let cleared = if self.tables.is_metadata_only(self.group) { Vec::new() } else { self.ranges };
        self.flusher.install(self.tables, &file, cleared, self.group, &self.watermark)?;
        self.metrics.installed.fetch_add(u64::from(!self.watermark.is_metadata_only), Ordering::Relaxed);
        Ok(())
    }

    /// Returns the snapshot as a file of this store, copying it if it belongs to another.
    fn local_file(&self, snapshot: &SnapshotData) -> io::Result<Arc<NewFile>> {
        match &*snapshot.content {
            SnapshotContent::MetadataOnly => {
                let file = self.flusher.table_set.new_file()?;
                file.writer().finish(Properties::default())?;
                Ok(Arc::new(file))
            }
            SnapshotContent::Received(file) if self.flusher.table_set.has(file) => Ok(file.clone()),
            _ => {
                let mut copy = SnapshotWriter::new(self.flusher.table_set.clone(), 0)?;
                snapshot.stream(|chunk| copy.write(&chunk))?;
                copy.into_file()
            }
        }
    }
}

/// Checks that all rows of a table are within the group's key ranges.
fn check(mut ranges: Vec<KeyRange>, table: &SsTable) -> Result<(), Error> {
    ranges.sort_by(|one, other| one.from.cmp(&other.from));
    let mut from = Vec::new();
    for own in ranges.into_iter().map(Some).chain([None]) {
        let next = table.first_key_from(&from)?;
        if next.is_some_and(|key| own.as_ref().is_none_or(|own| *key < *own.from)) {
            return Err(Error::Tables("a snapshot has a row of another group".to_owned()));
        }
        from = own.map(|own| own.to).unwrap_or_default();
    }
    Ok(())
}
