//! Raft snapshots: the rows of a group at one applied index, received into an [SSTable](crate::lsm::sstable).
//!
//! The tables already hold the state, so building a snapshot only takes a checkpoint. When a member needs the rows,
//! they are streamed from a pinned view while applies continue. The receiver verifies each chunk and writes the rows
//! into an SSTable, which it then ingests as its newest table, with range tombstones over the group's key ranges.
//! Installation is therefore atomic and does not rewrite any row.
//!
//! Separated values are sent before the rows, in the order of their addresses, so that both sides access sled
//! sequentially. A pointer is sent with the offset of its value among all values as its address.
//!
//! ```text
//! chunk    crc32c of the rest of this and all earlier chunks u32 | LZ4( ( kind u8 | ( bytes u32 | field )+ )* )
//! ```
//!
//! The kinds of records are the constants below. The last chunk has no records.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::{Buf as _, Bytes};

use crate::{
    Error,
    lsm::{
        KeyRange, Stored, Tables, View, Watermark,
        checkpoint::Flusher,
        sstable::{Properties, SsTable, Writer},
        table_set::{NewFile, TableSet},
        value_log::{self, Addresses, Appended, Appender, Pointer, ValueLog},
    },
};

/// The first record: the bytes that the value log needs, as a `u64`.
const SIZE: u8 = 1;
/// The next bytes of the separated values.
const VALUES: u8 = 2;
/// A key and its value.
const ROW: u8 = 3;
/// A key and its pointer.
const POINTER_ROW: u8 = 4;

/// A chunk ends with the record that crosses this size.
const CHUNK_BYTES: usize = 256 << 10;
/// Receiving a snapshot must leave free space of its size divided by this.
const HEADROOM_DIVISOR: u64 = 4;
/// A snapshot with more bytes of separated values is corrupt.
const VALUE_BYTES_MAX: u64 = 1 << 46;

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
    Received(Arc<Received>),
}

/// The files of a snapshot. They are deleted on drop, unless they were installed.
struct Received {
    file: NewFile,
    values: Appended,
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

    /// An estimate of the size in bytes, computed without I/O. Counts only rows on disk.
    pub fn estimated_bytes(&self) -> u64 {
        let SnapshotContent::Pinned(source) = &*self.content else { return 0 };
        source.ranges.iter().map(|range| source.view.disk_bytes(range)).sum()
    }

    /// Reads the rows and passes them to `send`, a chunk at a time. Call it on a thread that may block.
    pub fn stream(&self, mut send: impl FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
        let SnapshotContent::Pinned(source) = &*self.content else {
            return Err(io::Error::other("this snapshot has no rows to stream"));
        };
        let Source { view, ranges, .. } = source;
        let (addresses, unflushed_bytes) = separated_values(view, ranges)?;
        let mut chunk = Chunk::default();
        let mut put = |kind: u8, fields: &[&[u8]]| {
            chunk.put(kind, fields);
            if chunk.records.len() < CHUNK_BYTES {
                return Ok(());
            }
            view.check_open()?;
            send(chunk.take())
        };
        put(SIZE, &[&(value_log::count(addresses.iter().cloned()) + unflushed_bytes).to_le_bytes()])?;
        // The first address of each range, and its offset among all values.
        let (mut offsets, mut offset) = (Vec::new(), 0);
        for range in addresses.iter() {
            offsets.push((range.start, offset));
            offset += range.end - range.start;
        }
        let mut values = view.values(addresses);
        while let Some(piece) = values.next(CHUNK_BYTES)? {
            put(VALUES, &[&piece])?;
        }
        let (mut stored, mut rows) = (view.stored(ranges.clone()), 0_u64);
        while let Some((key, value)) = stored.next()? {
            rows += 1;
            match value {
                Stored::Inline(value) => put(ROW, &[&key, &value.to_bytes()])?,
                Stored::Separated(mut pointer) => {
                    let (start, offset) =
                        offsets[offsets.partition_point(|(start, _)| *start <= pointer.address) - 1];
                    pointer.address = offset + (pointer.address - start);
                    put(POINTER_ROW, &[&key, &pointer.encode()])?;
                }
            }
        }
        if !chunk.records.is_empty() {
            send(chunk.take())?;
        }
        send(chunk.take())?;
        source.metrics.written.fetch_add(1, Ordering::Relaxed);
        tracing::info!(group = source.group, rows, "sent a snapshot to a lagging member");
        Ok(())
    }
}

/// The addresses that the rows of some ranges point to, and the size of the separated values that are still in a
/// memtable.
fn separated_values(view: &View, ranges: &[KeyRange]) -> Result<(Addresses, u64), Error> {
    let (mut stored, mut addresses, mut unflushed_bytes) =
        (view.stored(ranges.to_vec()), Addresses::new(), 0);
    while let Some((key, value)) = stored.next()? {
        match value {
            Stored::Separated(pointer) => addresses.insert(pointer.addresses()),
            Stored::Inline(value) if view.value_log().is_separated(&key) => {
                unflushed_bytes += value.to_bytes().len() as u64;
            }
            Stored::Inline(_) => {}
        }
    }
    Ok((addresses, unflushed_bytes))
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
    records: Vec<u8>,
    crc: u32,
}

impl Chunk {
    fn put(&mut self, kind: u8, fields: &[&[u8]]) {
        self.records.push(kind);
        for field in fields {
            self.records.extend_from_slice(&(field.len() as u32).to_le_bytes());
            self.records.extend_from_slice(field);
        }
    }

    fn take(&mut self) -> Bytes {
        let compressed = lz4_flex::block::compress_prepend_size(&self.records);
        self.records.clear();
        self.crc = crc32c::crc32c_append(self.crc, &compressed);
        [&self.crc.to_le_bytes()[..], &compressed].concat().into()
    }
}

fn take_field(records: &mut Bytes) -> io::Result<Bytes> {
    let bytes = records.try_get_u32_le().map_err(|_| damaged())? as usize;
    if bytes > records.len() { Err(damaged()) } else { Ok(records.split_to(bytes)) }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot is damaged or incomplete")
}

/// A snapshot that is being received. Its files are synced as they grow.
pub struct SnapshotWriter {
    table_set: Arc<TableSet>,
    file: NewFile,
    table: Writer,
    value_log: Arc<ValueLog>,
    values: Appender,
    crc: u32,
    bytes: u64,
    is_complete: bool,
}

impl SnapshotWriter {
    /// Fails if the disk lacks the space for a snapshot of the expected size.
    pub(crate) fn new(
        tables: &Tables,
        table_set: Arc<TableSet>,
        expected_bytes: u64,
    ) -> io::Result<SnapshotWriter> {
        check_space(&table_set, expected_bytes.saturating_add(expected_bytes / HEADROOM_DIVISOR))?;
        let file = table_set.new_file()?;
        let value_log = tables.value_log().clone();
        let values = Appender::new(&value_log, 0);
        Ok(SnapshotWriter {
            table_set,
            table: file.writer(),
            file,
            value_log,
            values,
            crc: 0,
            bytes: 0,
            is_complete: false,
        })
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
        let mut records =
            Bytes::from(lz4_flex::block::decompress_size_prepended(compressed).map_err(|_| damaged())?);
        self.is_complete = records.is_empty();
        while let Ok(kind) = records.try_get_u8() {
            self.write_record(kind, &mut records)?;
        }
        Ok(())
    }

    fn write_record(&mut self, kind: u8, records: &mut Bytes) -> io::Result<()> {
        let mut first = take_field(records)?;
        match kind {
            SIZE if self.values.addresses().is_empty() => {
                let bytes = first.try_get_u64_le().ok().filter(|bytes| *bytes <= VALUE_BYTES_MAX);
                self.values = Appender::new(&self.value_log, bytes.ok_or_else(damaged)?);
            }
            VALUES => self.values.append(&first)?,
            ROW => self.table.put(&first, Some(&self.values.store(&first, take_field(records)?)?), false)?,
            POINTER_ROW => {
                let mut pointer = Pointer::decode(&take_field(records)?).ok_or_else(damaged)?;
                let received = self.values.addresses();
                pointer.address = pointer.address.saturating_add(received.start);
                if pointer.addresses().end > received.end {
                    return Err(damaged());
                }
                self.table.put(&first, Some(&Stored::Separated(pointer)), false)?;
            }
            _ => return Err(damaged()),
        }
        Ok(())
    }

    /// Completes the snapshot. Fails with `InvalidData` if the last chunk has not arrived.
    pub fn finish(self) -> io::Result<SnapshotData> {
        Ok(SnapshotData::with(SnapshotContent::Received(self.into_files()?)))
    }

    fn into_files(self) -> io::Result<Arc<Received>> {
        if !self.is_complete {
            return Err(damaged());
        }
        self.table.finish(Properties::default())?;
        Ok(Arc::new(Received { file: self.file, values: self.values.finish()? }))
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
        let received = self.local_files(snapshot).map_err(failed)?;
        let Received { file, values } = &*received;
        check(self.ranges.clone(), &file.open()?)?;
        let cleared = if self.tables.is_metadata_only(self.group) { Vec::new() } else { self.ranges };
        self.flusher.install(self.tables, file, values, cleared, self.group, &self.watermark)?;
        self.metrics.installed.fetch_add(u64::from(!self.watermark.is_metadata_only), Ordering::Relaxed);
        Ok(())
    }

    /// Returns the snapshot as files of this store, copying it if it belongs to another.
    fn local_files(&self, snapshot: &SnapshotData) -> io::Result<Arc<Received>> {
        let table_set = &self.flusher.table_set;
        if let SnapshotContent::Received(received) = &*snapshot.content
            && table_set.has(&received.file)
        {
            return Ok(received.clone());
        }
        let mut copy = SnapshotWriter::new(self.tables, table_set.clone(), 0)?;
        if snapshot.is_metadata_only() {
            copy.is_complete = true;
        } else {
            snapshot.stream(|chunk| copy.write(&chunk))?;
        }
        copy.into_files()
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
