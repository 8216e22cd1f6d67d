//! The receiving side of a stream, which writes it into an SSTable and generations of its own.

use std::{io, ops::Range};

use bytes::Bytes;
use openraft::type_config::alias::LogIdOf;

use super::chunk::{ChunkReader, Record, damaged};
use crate::lsm::{
    Stored, Tables, Value, Write,
    builder::TableBuilder,
    pointer::{Addresses, Pointer},
    sstable::Properties,
    table_set::{NewFile, TableSet},
    value_log::{Appended, Extent},
};
use crate::{UnappliedRows, types::Types};

/// A stream with more bytes of separated values is corrupt.
const VALUE_BYTES_MAX: u64 = 1 << 46;

/// A stream that is being received. Its files are synced as they grow.
pub(crate) struct Importer {
    tables: Tables,
    /// The rows in the entries that a snapshot skips.
    unapplied: Option<UnappliedRows>,
    /// Whether the rows go on top of those of an earlier stream.
    pub(crate) is_increment: bool,
    chunks: ChunkReader,
    file: NewFile,
    table: TableBuilder,
    /// The addresses of the values that have arrived, and the number that are still to come.
    values: Range<u64>,
    expected_bytes: u64,
    /// The addresses of the values that the sender could not read.
    gaps: Addresses,
    sequence: u64,
    forks: Vec<LogIdOf<Types>>,
    migrated_at: u64,
}

/// The files of a complete stream. They are deleted on drop, unless they were installed.
pub(crate) struct Received {
    pub(crate) file: NewFile,
    pub(crate) values: Appended,
    /// The last sequence number of the stream's last group.
    pub(crate) sequence: u64,
    pub(crate) forks: Vec<LogIdOf<Types>>,
    pub(crate) migrated_at: u64,
}

impl Importer {
    pub(crate) fn new(
        tables: &Tables,
        table_set: &TableSet,
        unapplied: Option<UnappliedRows>,
    ) -> io::Result<Importer> {
        let file = table_set.new_file()?;
        let table = TableBuilder::new(&file, tables);
        Ok(Importer {
            tables: tables.clone(),
            unapplied,
            is_increment: false,
            chunks: ChunkReader::default(),
            file,
            table,
            values: 0..0,
            expected_bytes: 0,
            gaps: Addresses::new(),
            sequence: 0,
            forks: Vec::new(),
            migrated_at: 0,
        })
    }

    /// Verifies the next chunk, and writes its rows. `renumber` gets the group and the sequence
    /// number of each, and returns its new sequence number, or `None` to drop it.
    pub(crate) fn write(
        &mut self,
        chunk: &[u8],
        mut renumber: impl FnMut(u64, u64) -> Option<u64>,
    ) -> io::Result<()> {
        let mut chunks = std::mem::take(&mut self.chunks);
        chunks.read(chunk, |group, record| match record {
            Record::Floor { .. } | Record::Sequences { .. } | Record::Checksum { .. } => Ok(()),
            Record::Size(bytes) => self.expect_values(bytes),
            Record::Values(bytes) => self.append(Extent::Plain(Bytes::copy_from_slice(bytes))),
            Record::Block { encoded, .. } => {
                self.append(Extent::of_block(Bytes::copy_from_slice(encoded)).ok_or_else(damaged)?)
            }
            Record::Gap(bytes) => self.append(Extent::Gap(bytes)),
            Record::Forks(forks) => {
                self.forks = forks.into_iter().map(Into::into).collect();
                Ok(())
            }
            Record::MigratedAt(index) => {
                self.migrated_at = index;
                Ok(())
            }
            Record::Group { sequence, .. } => {
                self.sequence = sequence;
                Ok(())
            }
            Record::Row { key, sequence, is_pointer, value } => match renumber(group, sequence) {
                Some(sequence) => self.put(key, sequence, is_pointer, value),
                // The row may be all that tells of the end of an earlier one.
                None if self.is_increment => self.delete(key),
                None => Ok(()),
            },
            Record::Tombstone(key) => self.delete(key),
        })?;
        self.chunks = chunks;
        Ok(())
    }

    fn expect_values(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > VALUE_BYTES_MAX || self.expected_bytes > 0 {
            return Err(damaged());
        }

        let start = self.table.values().reserve(bytes)?;
        self.values = start..start;
        self.expected_bytes = bytes;
        Ok(())
    }

    fn append(&mut self, extent: Extent) -> io::Result<()> {
        self.expected_bytes =
            self.expected_bytes.checked_sub(extent.value_bytes()).ok_or_else(damaged)?;
        let start = self.values.end;
        self.values.end += extent.value_bytes();
        if matches!(extent, Extent::Gap(1..)) {
            self.gaps.insert(start..self.values.end);
        }
        self.table.values().append(extent)?;
        Ok(())
    }

    fn put(&mut self, key: &[u8], sequence: u64, is_pointer: bool, value: &[u8]) -> io::Result<()> {
        if self.expected_bytes > 0 {
            return Err(damaged());
        }

        let value = if is_pointer {
            let mut pointer = Pointer::decode(value).ok_or_else(damaged)?;
            pointer.address = pointer.address.saturating_add(self.values.start);
            if pointer.addresses().end > self.values.end {
                return Err(damaged());
            }
            let separated = Stored::Separated { pointer, origin: None };
            self.own_copy(key, pointer)?.map_or(separated, Stored::Inline)
        } else {
            Stored::Inline(Value::Bytes(Bytes::copy_from_slice(value)))
        };
        Ok(self.table.put(key, Write { value: Some(value), sequence, is_new: false })?)
    }

    fn delete(&mut self, key: &[u8]) -> io::Result<()> {
        if !self.is_increment || self.expected_bytes > 0 {
            return Err(damaged());
        }
        Ok(self.table.put(key, Write { value: None, sequence: 0, is_new: false })?)
    }

    /// This store's value of a row that the stream lacks. It may be the last copy, which the stream
    /// would replace.
    fn own_copy(&mut self, key: &[u8], pointer: Pointer) -> io::Result<Option<Value>> {
        if !self.gaps.overlaps(&pointer.addresses()) {
            return Ok(None);
        }

        // The log comes first, because a row may move from there to the tables at any time.
        if let Some(unapplied) = &mut self.unapplied
            && let Some(value) = unapplied.get(key, pointer)?
        {
            return Ok(Some(Value::Bytes(value)));
        }

        match self.tables.get_for_repair(key) {
            Ok(value) => Ok(value.filter(|value| pointer.matches(&value.to_bytes()))),
            Err(error) if error.is_damage() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails with `InvalidData` if the last chunk has not arrived.
    pub(crate) fn finish(mut self) -> io::Result<Received> {
        std::mem::take(&mut self.chunks).finish()?;
        self.into_files()
    }

    /// Completes the files with the rows that have arrived so far.
    pub(crate) fn into_files(self) -> io::Result<Received> {
        let (_, values) = self.table.finish(Properties::default())?;
        Ok(Received {
            file: self.file,
            values,
            sequence: self.sequence,
            forks: self.forks,
            migrated_at: self.migrated_at,
        })
    }
}
