//! Writing an SSTable: divides the rows into blocks, and builds the index and the filters.

use std::sync::{Arc, atomic::AtomicBool};

use parking_lot::Mutex;

use super::{
    BLOCK_BYTES, CHUNK_BYTES, FILTER_HASHES, FLAG_BITS, HAS_ORIGIN, HUGE_ROW_BYTES, IS_NEW,
    IS_POINTER, Index, Properties, SsTable, damaged,
    filter::{Filter, Hashes},
    prefixes::Prefixes,
};
use crate::{
    Corruption, Error,
    disk::{DiskFile, SYNC_EVERY_BYTES},
    lsm::{
        KeyRange, Stored, Write, block,
        cache::CacheId,
        pointer::{Addresses, Pointer},
    },
};

/// Blocks grow by at most this factor to keep the index small.
const BLOCK_GROWTH_MAX: usize = 8;

/// Writes a table into an empty file.
pub(crate) struct Writer {
    name: String,
    file: Arc<dyn DiskFile>,
    /// The number of bytes written to the file. `chunk` buffers the bytes that follow.
    at: u64,
    chunk: Vec<u8>,
    synced_to: u64,
    block: Vec<u8>,
    last_key: Vec<u8>,
    partition: fn(&[u8]) -> KeyRange,
    /// The end of the partition of the last row.
    partition_end: Vec<u8>,
    references: Addresses,
    /// See [`Options::is_filtered`](crate::Options::is_filtered).
    pub(crate) is_filtered: fn(&[u8]) -> bool,
    /// The memory that the table may take: half for its filters, and half for its index.
    pub(crate) meta_bytes_max: usize,
    filter_bytes: usize,
    /// Whether the current filter partition has filtered keys.
    is_filtering: bool,
    hashes: Hashes,
    filter_from: usize,
    rows: u64,
    tombstones: u64,
    index: Index,
    filters: Vec<(u32, Filter)>,
    prefixes: Prefixes,
}

impl Writer {
    pub(crate) fn new(name: String, file: Arc<dyn DiskFile>) -> Writer {
        let index = Index { offsets: vec![0], ..Index::default() };
        Writer {
            name,
            file,
            at: 0,
            chunk: Vec::new(),
            synced_to: 0,
            block: Vec::with_capacity(BLOCK_BYTES),
            last_key: Vec::new(),
            partition: |_| KeyRange::all(),
            partition_end: Vec::new(),
            references: Addresses::new(),
            is_filtered: |_| true,
            meta_bytes_max: usize::MAX,
            filter_bytes: 0,
            is_filtering: true,
            hashes: Hashes::default(),
            filter_from: 0,
            rows: 0,
            tombstones: 0,
            index,
            filters: Vec::new(),
            prefixes: Prefixes::default(),
        }
    }

    /// Keeps each block within one [partition](crate::Options::partition).
    pub(crate) fn partitioned(self, partition: fn(&[u8]) -> KeyRange) -> Writer {
        Writer { partition, ..self }
    }

    /// Appends a row. Keys must be strictly ascending.
    pub(crate) fn put(&mut self, key: &[u8], write: &Write<Stored>) -> Result<(), Error> {
        if self.rows > 0 && key <= &self.last_key[..] {
            return Err(damaged(&self.name, Corruption::RowOrder));
        }

        let tag = |bytes: usize| {
            let size = (bytes + 1) << FLAG_BITS;
            assert!(size < HAS_ORIGIN, "the size of a value fits into its tag");
            size | if write.is_new { IS_NEW } else { 0 }
        };
        let sequence = write.sequence.to_le_bytes();
        let (pointer, flag, rest) = match &write.value {
            None => return self.put_encoded(key, 0, &[]),
            Some(Stored::Inline(value)) => {
                let value = value.to_bytes();
                return self.put_encoded(key, tag(value.len()), &[&value, &sequence]);
            }
            Some(Stored::Separated { pointer, origin: None }) => (pointer, 0, &[][..]),
            Some(Stored::Separated { pointer, origin: Some(origin) }) => {
                (pointer, HAS_ORIGIN, &origin.to_le_bytes()[..])
            }
            Some(Stored::Copied(pointer, copy)) => (pointer, 0, &copy[..]),
        };
        self.references.insert(pointer.addresses());
        self.put_encoded(
            key,
            tag(Pointer::BYTES + rest.len()) | IS_POINTER | flag,
            &[&pointer.encode(), rest, &sequence],
        )
    }

    fn put_encoded(&mut self, key: &[u8], tag: usize, fields: &[&[u8]]) -> Result<(), Error> {
        let bytes = key.len() + fields.iter().map(|field| field.len()).sum::<usize>();
        let is_filtered = self.filter_bytes < self.meta_bytes_max / 2 && (self.is_filtered)(key);
        if is_filtered != self.is_filtering {
            self.end_block()?;
            self.end_filter();
            self.is_filtering = is_filtered;
        }

        if *key >= *self.partition_end {
            let partition = (self.partition)(key);
            if !partition.contains(key) {
                return Err(damaged(&self.name, Corruption::NoPartition));
            }

            self.end_partition(&partition.from)?;
            self.index.begin_block(&partition.from);
            self.partition_end = partition.to;
        }

        // A large row gets its own block, so that lookups of its small neighbours do not read it.
        if bytes >= HUGE_ROW_BYTES || (bytes >= BLOCK_BYTES && !self.block.is_empty()) {
            self.end_block()?;
        }
        if !self.index.has_open_block() {
            let lower_bound =
                if bytes >= HUGE_ROW_BYTES { key } else { separator(&self.last_key, key) };
            self.index.begin_block(lower_bound);
        }

        self.block.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(&(tag as u32).to_le_bytes());
        for field in fields {
            self.block.extend_from_slice(field);
        }

        if is_filtered {
            self.hashes.add(key);
        }
        self.prefixes.add(key);
        self.rows += 1;
        self.tombstones += u64::from(tag == 0);
        key.clone_into(&mut self.last_key);

        if self.block.len() >= BLOCK_BYTES && self.block.len() >= self.block_bytes() {
            self.end_block()?;
        }
        if bytes >= HUGE_ROW_BYTES {
            self.index.begin_block(&[key, &[0]].concat());
        }
        Ok(())
    }

    /// The size at which a block ends. It doubles whenever half of the index's remaining memory is
    /// used.
    fn block_bytes(&self) -> usize {
        let share = self.meta_bytes_max / 2;
        let left = share.saturating_sub(self.index.bytes());
        BLOCK_BYTES
            * share.checked_div(left).map_or(BLOCK_GROWTH_MAX, |it| it.min(BLOCK_GROWTH_MAX))
    }

    /// Ends the last block of a partition, and covers the keys between that partition and `next`
    /// with an empty block.
    fn end_partition(&mut self, next: &[u8]) -> Result<(), Error> {
        self.end_block()?;
        if *self.partition_end < *next {
            self.index.begin_block(&self.partition_end);
            self.end_block()?;
        }
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), Error> {
        if !self.index.has_open_block() {
            return Ok(());
        }

        if !self.block.is_empty() {
            block::encode(&self.block, &mut self.chunk);
            self.block.clear();
        }
        self.index.offsets.push(self.at + self.chunk.len() as u64);

        if self.hashes.len() >= FILTER_HASHES {
            self.end_filter();
        }
        if self.chunk.len() >= CHUNK_BYTES { self.write_chunk() } else { Ok(()) }
    }

    /// Ends the filter partition, unless it has no row.
    fn end_filter(&mut self) {
        if self.hashes.len() > 0 || !self.is_filtering {
            let filter = self.hashes.take();
            self.filter_bytes += filter.bytes();
            self.filters.push((self.filter_from as u32, filter));
            self.filter_from = self.index.blocks();
        }
    }

    fn write_chunk(&mut self) -> Result<(), Error> {
        let failed = |error| Error::io(self.name.clone())(error);
        self.file.write_at(self.at, &self.chunk).map_err(failed)?;
        self.at += self.chunk.len() as u64;
        self.chunk.clear();

        if self.at - self.synced_to >= SYNC_EVERY_BYTES {
            self.file.sync_data().map_err(failed)?;
            self.synced_to = self.at;
        }
        Ok(())
    }

    /// Writes the meta block and the footer. The file is then complete, but not yet durable.
    pub(crate) fn finish(mut self, properties: Properties) -> Result<SsTable, Error> {
        if self.rows > 0 {
            self.end_partition(&KeyRange::all().to)?;
        }
        self.end_filter();
        self.write_chunk()?;
        assert_eq!(self.index.offsets.len(), self.index.blocks() + 1, "every block has an end");
        assert_eq!(
            self.index.offsets.last(),
            Some(&self.at),
            "the last block ends where the file does"
        );

        let mut table = SsTable {
            id: CacheId::new(),
            name: self.name,
            file: self.file,
            properties,
            rows: self.rows,
            tombstones: self.tombstones,
            bytes: 0,
            index: self.index,
            filters: self.filters,
            prefixes: Some(self.prefixes),
            references: self.references,
            damage: None,
            is_damaged: AtomicBool::new(false),
            is_erased: AtomicBool::new(false),
            bad_blocks: Mutex::default(),
        };
        table.write_meta_block()?;
        Ok(table)
    }
}

/// The shortest prefix of `key` that is greater than `last`.
fn separator<'a>(last: &[u8], key: &'a [u8]) -> &'a [u8] {
    let common = last.iter().zip(key).take_while(|(last, key)| last == key).count();
    &key[..(common + 1).min(key.len())]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk as _, sim::SimDisk};

    #[test]
    fn the_encoding_of_a_gathered_row_never_changes() {
        let file = SimDisk::new(1).open("table").expect("a file");
        let mut writer = Writer::new("table".to_owned(), file);
        let pointer = Pointer { address: 1, bytes: 2, crc: 3 };
        let value = Some(Stored::Separated { pointer, origin: Some(4) });
        writer.put(b"k", &Write { value, sequence: 5, is_new: false }).expect("it writes");

        let key_and_tag = &b"\x01\0\0\0k\x66\0\0\x80"[..];
        let row = [key_and_tag, &pointer.encode(), &4_u64.to_le_bytes(), &5_u64.to_le_bytes()];
        assert_eq!(writer.block, row.concat());
    }
}
