//! SSTables: immutable files of rows in key order.
//!
//! A [checkpoint](super::checkpoint) writes one, [compaction](super::compaction) merges several,
//! and a [snapshot](crate::snapshot) is received into one. Rows are stored in compressed
//! [blocks](block). The meta block after them is kept in memory; it holds the table's properties,
//! the block index, the [Bloom filters](filter), the [prefixes] of its keys, and the addresses of
//! the value log that the table points to.
//!
//! ```text
//! block*       ( key bytes u32 | key | tag u32 | value | sequence number u64 )*
//! meta block   see `MetaBlock`; then `Erased` and `Prefixes`, which older tables lack
//! gap, meta block
//! footer       offset of the meta block u64 | its crc32c u32 | crc32c of the above u32 | magic u64
//! gap, footer
//! ```
//!
//! A bad block affects only its own keys, but a table without its meta block would affect all.
//! Hence the two copies. The gaps keep them in different sectors of the disk, and in different
//! pages of an encrypted file.
//!
//! `tag` is 0 for a tombstone, which ends there. Otherwise it is `4 * (value bytes + 1)`, plus 1 if
//! no older table has the key, plus 2 if the value is a [`Pointer`]. Any bytes after the pointer
//! are a copy of what it points to, or its origin as a `u64` if the highest bit of the tag is set.

mod filter;
mod meta_block;
mod prefixes;
mod writer;

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use filter::Filter;
pub(crate) use filter::KeyHash;
pub(crate) use meta_block::Erased;
use meta_block::verify_end;
use prefixes::Prefixes;
pub(crate) use writer::Writer;

use super::{
    KeyRange, Stored, Value, Watermarks, Write, block,
    cache::CacheId,
    pointer::{Addresses, Pointer},
};
use crate::{Corruption, DamagedFile, Error, damage::DamageRecord, disk::DiskFile};

const IS_NEW: usize = 1;
const IS_POINTER: usize = 2;
const FLAG_BITS: u32 = 2;
const HAS_ORIGIN: usize = 1 << 31;
/// A block ends with the row that crosses this size, unless [memory](crate::Options::meta_bytes_max)
/// is short. Every point read decompresses a whole block.
const BLOCK_BYTES: usize = 8 << 10;
/// The block of a row of this size covers no other key, so that no read of a neighbour or of an
/// empty range touches it. Such a block may be too large for the cache.
const HUGE_ROW_BYTES: usize = 64 << 10;
/// Blocks are written to the file in chunks of about this size.
const CHUNK_BYTES: usize = 1 << 20;
/// A filter partition ends with the block in which it reaches this many hashes.
const FILTER_HASHES: usize = 1 << 16;

/// A key of this many 0xff bytes sorts after every real key.
pub(super) const END_KEY_BYTES: usize = 64;

/// A row of a table.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) write: Write<Stored>,
}

impl Entry {
    /// `None` for a tombstone.
    pub(crate) fn value(&self) -> Option<&Stored> {
        self.write.value.as_ref()
    }

    /// The approximate size in the table.
    pub(super) fn bytes(&self) -> usize {
        match self.value() {
            Some(Stored::Inline(value)) => self.key.len() + value.heap_bytes(),
            Some(Stored::Copied(_, value)) => self.key.len() + value.len(),
            Some(Stored::Separated { .. }) | None => self.key.len(),
        }
    }
}

/// The keys that a scan selects.
#[derive(Clone)]
pub(super) struct Selection {
    pub(super) range: KeyRange,
    /// If set, every selected key is this prefix followed by a `u64`, so prefix Bloom filters
    /// apply.
    pub(super) prefix: Option<KeyHash>,
}

impl From<KeyRange> for Selection {
    fn from(range: KeyRange) -> Selection {
        Selection { range, prefix: None }
    }
}

impl Selection {
    pub(super) fn numbered(prefix: &[u8], numbers: Range<u64>) -> Selection {
        let key = |number: u64| [prefix, &number.to_be_bytes()].concat();
        let range = KeyRange { from: key(numbers.start), to: key(numbers.end) };
        Selection { range, prefix: Some(KeyHash::of_prefix(prefix)) }
    }
}

/// The properties of a table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Properties {
    /// The numbers of the first and the last checkpoint that the table covers.
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// Range tombstones: these ranges are deleted in all older layers.
    pub(crate) cleared: Vec<KeyRange>,
    /// The watermarks of all groups at the last checkpoint.
    pub(crate) watermarks: Watermarks,
    pub(crate) erased: Erased,
}

impl Properties {
    /// Whether a range tombstone covers this key.
    pub(crate) fn clears(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
    }
}

/// The block index: for each block, the shortest key that separates it from the previous block, and
/// its file offset.
#[derive(Default, Serialize, Deserialize)]
struct Index {
    #[serde(with = "serde_bytes")]
    keys: Vec<u8>,
    key_ends: Vec<u32>,
    /// One offset per block, followed by the end of the last block. The blocks around a huge row
    /// may be empty.
    offsets: Vec<u64>,
}

impl Index {
    fn blocks(&self) -> usize {
        self.key_ends.len()
    }

    fn bytes(&self) -> usize {
        self.keys.len() + size_of_val(&self.key_ends[..]) + size_of_val(&self.offsets[..])
    }

    /// Whether the last block was begun and not yet ended.
    fn has_open_block(&self) -> bool {
        self.offsets.len() == self.blocks()
    }

    /// Begins a block that covers the keys from `key` on.
    fn begin_block(&mut self, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.key_ends.push(self.keys.len() as u32);
    }

    fn key(&self, block: usize) -> &[u8] {
        let from = block.checked_sub(1).map_or(0, |before| self.key_ends[before]);
        &self.keys[from as usize..self.key_ends[block] as usize]
    }
}

/// Binary search for the last of `count` items whose first key, `key_of`, is at most `key`. The
/// first item covers all smaller keys.
fn last_at<'a>(count: usize, key: &[u8], key_of: impl Fn(usize) -> &'a [u8]) -> Option<usize> {
    let mut from = 0;
    let mut to = count;
    while to - from > 1 {
        let middle = usize::midpoint(from, to);
        if key_of(middle) <= key {
            from = middle;
        } else {
            to = middle;
        }
    }
    (count > 0).then_some(from)
}

pub(crate) struct SsTable {
    id: CacheId,
    name: String,
    file: Arc<dyn DiskFile>,
    properties: Properties,
    rows: u64,
    tombstones: u64,
    bytes: u64,
    index: Index,
    filters: Vec<(u32, Filter)>,
    prefixes: Option<Prefixes>,
    references: Addresses,
    /// Where bad blocks are reported, once the table is part of a store.
    damage: Option<Arc<DamageRecord>>,
    is_damaged: AtomicBool,
    /// An erasure has removed all that its properties list. A restart forgets that.
    is_erased: AtomicBool,
    bad_blocks: Mutex<BTreeSet<usize>>,
}

impl SsTable {
    pub(crate) fn properties(&self) -> &Properties {
        &self.properties
    }

    pub(super) fn is_erased(&self) -> bool {
        self.is_erased.load(Ordering::Relaxed)
    }

    pub(super) fn set_erased(&self) {
        self.is_erased.store(true, Ordering::Relaxed);
    }

    /// The addresses of the value log that the rows point to.
    pub(crate) fn references(&self) -> &Addresses {
        &self.references
    }

    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.file.sync_data().map_err(Error::io(self.name.clone()))
    }

    /// The same table as part of a store, under its final name.
    pub(crate) fn stored(self, name: String, damage: Arc<DamageRecord>) -> SsTable {
        SsTable { name, damage: Some(damage), ..self }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The size of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The memory of the block index and the filters.
    pub(super) fn meta_bytes(&self) -> usize {
        let filters: usize = self.filters.iter().map(|(_, filter)| filter.bytes()).sum();
        self.index.bytes() + filters + self.prefixes.as_ref().map_or(0, Prefixes::bytes)
    }

    /// The number of rows, including tombstones.
    pub(crate) fn rows(&self) -> u64 {
        self.rows
    }

    /// The number of point tombstones.
    pub(super) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    pub(super) fn get(&self, key: &[u8], hash: KeyHash) -> Result<Option<Write<Stored>>, Error> {
        if !self.may_have(key, hash) {
            return Ok(None);
        }

        let Some(block) = self.block_of(key) else { return Ok(None) };
        let mut rows = Block { name: &self.name, rest: self.cached(block)? };
        rows.seek(key);
        Ok(rows.next()?.filter(|row| *row.key == *key).map(|row| row.write))
    }

    /// The filter partition that covers a key.
    fn filter_of(&self, key: &[u8]) -> Option<usize> {
        last_at(self.filters.len(), key, |at| self.index.key(self.filters[at].0 as usize))
    }

    /// Whether a filter answers most lookups of absent keys near this one.
    pub(super) fn has_filter(&self, key: &[u8]) -> bool {
        self.filter_of(key).is_none_or(|at| !self.filters[at].1.is_empty())
    }

    fn may_have(&self, key: &[u8], hash: KeyHash) -> bool {
        self.filter_of(key).is_some_and(|at| self.filters[at].1.may_have(hash))
    }

    /// Whether the table may have any selected row, judging by the filters alone.
    pub(super) fn may_have_any(&self, selection: &Selection) -> bool {
        if self.prefixes.as_ref().is_some_and(|it| !it.may_have_any(&selection.range)) {
            return false;
        }

        let KeyRange { from, to } = &selection.range;
        let (Some(hash), Some(first)) = (selection.prefix, self.filter_of(from)) else {
            return self.rows > 0;
        };
        (first..=self.filter_of(to).unwrap_or(first)).any(|at| self.filters[at].1.may_have(hash))
    }

    pub(crate) fn blocks(&self) -> usize {
        self.index.blocks()
    }

    /// A lower bound of the keys of a block.
    pub(super) fn block_begin(&self, block: usize) -> &[u8] {
        self.index.key(block)
    }

    /// The key range that a block covers.
    pub(crate) fn block_keys(&self, block: usize) -> KeyRange {
        let is_last = block + 1 == self.blocks();
        let to =
            if is_last { vec![u8::MAX; END_KEY_BYTES] } else { self.index.key(block + 1).to_vec() };
        KeyRange { from: self.index.key(block).to_vec(), to }
    }

    /// The file offset of a block.
    pub(super) fn block_offset(&self, block: usize) -> u64 {
        self.index.offsets[block]
    }

    /// The size of the blocks that may have rows of a range.
    pub(super) fn bytes_of(&self, range: &KeyRange) -> u64 {
        let blocks = self.block_of(&range.from).zip(self.block_of(&range.to));
        blocks.map_or(0, |(first, last)| self.block_offset(last + 1) - self.block_offset(first))
    }

    /// The first key that is not less than `from`.
    pub(crate) fn first_key_from(&self, from: &[u8]) -> Result<Option<Bytes>, Error> {
        let Some(first) = self.block_of(from) else { return Ok(None) };
        for block in first..self.blocks() {
            if let Some(row) = self.block(block)?.into_iter().find(|row| *row.key >= *from) {
                return Ok(Some(row.key));
            }
        }
        Ok(None)
    }

    fn block_of(&self, key: &[u8]) -> Option<usize> {
        last_at(self.index.blocks(), key, |block| self.index.key(block))
    }

    /// Reads a block through the block cache.
    fn cached(&self, block: usize) -> Result<Bytes, Error> {
        self.id.get(block as u64, || self.read(block))
    }

    /// Reads, verifies and decompresses a block. All readers use this, so every bad block is
    /// reported.
    fn read(&self, block: usize) -> Result<Bytes, Error> {
        let from = self.index.offsets[block];
        let to = self.index.offsets[block + 1];
        if from == to {
            return Ok(Bytes::new());
        }

        let mut stored = vec![0; (to - from) as usize];
        let rows = match self.file.read_at(from, &mut stored) {
            Err(error) => Err(Error::io(self.name.clone())(error)),
            Ok(read) if read < stored.len() => Err(damaged(&self.name, Corruption::Truncated)),
            Ok(_) => block::decode(&stored)
                .map(Bytes::from)
                .ok_or_else(|| damaged(&self.name, Corruption::BlockChecksum)),
        };
        rows.inspect_err(|error| {
            self.bad_blocks.lock().insert(block);
            self.report(error);
        })
    }

    fn report(&self, error: &Error) {
        self.is_damaged.store(true, Ordering::Relaxed);
        if let Some(damage) = &self.damage {
            damage.found(&self.name, error);
        }
    }

    /// The blocks that a reader has failed to read.
    pub(super) fn bad_blocks(&self) -> BTreeSet<usize> {
        self.bad_blocks.lock().clone()
    }

    /// Whether a reader has found a bad block, or a bad copy of the meta block.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Verifies about a megabyte starting at block `from`, bypassing the page cache. The meta block
    /// counts as the block after the last. Reports all damage, and returns the next block and the
    /// bytes read, or `None` at the end.
    pub(crate) fn verify(&self, from: usize) -> Option<(usize, u64)> {
        let begin = *self.index.offsets.get(from)?;
        if from == self.blocks() {
            self.file.evict(begin, self.bytes - begin);
            if let Err(error) = verify_end(&self.name, &*self.file, self.bytes) {
                self.report(&error);
            }
            return Some((from + 1, self.bytes - begin));
        }

        let to = self
            .index
            .offsets
            .partition_point(|at| *at < begin + CHUNK_BYTES as u64)
            .min(self.blocks());
        let bytes = self.index.offsets[to] - begin;
        self.file.evict(begin, bytes);
        for block in from..to {
            drop(self.read(block));
        }
        Some((to, bytes))
    }

    /// Verifies the whole table.
    pub(crate) fn verify_all(&self) {
        let mut block = 0;
        while let Some((next, _)) = self.verify(block) {
            block = next;
        }
    }

    /// All rows of a block, in order.
    pub(crate) fn block(&self, block: usize) -> Result<Vec<Entry>, Error> {
        let mut rows = Block { name: &self.name, rest: self.read(block)? };
        std::iter::from_fn(|| rows.next().transpose()).collect()
    }
}

/// A decoder of the rows of a block.
struct Block<'a> {
    name: &'a str,
    rest: Bytes,
}

impl Block<'_> {
    fn next(&mut self) -> Result<Option<Entry>, Error> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.take_row().map(Some).ok_or_else(|| damaged(self.name, Corruption::RowTruncated))
    }

    /// Skips the rows before a key, without decoding them. It stops at a truncated row, for
    /// [`next`](Self::next) to report.
    fn seek(&mut self, key: &[u8]) {
        let mut rest = &self.rest[..];
        while let Some((_, after)) = split_row(rest).filter(|(found, _)| *found < key) {
            rest = after;
        }
        self.rest.advance(self.rest.len() - rest.len());
    }

    fn take_row(&mut self) -> Option<Entry> {
        let key_bytes = self.take_number()?;
        let key = self.take(key_bytes)?;
        let tag = self.take_number()?;
        let is_new = tag & IS_NEW != 0;
        let Some(value_bytes) = value_bytes(tag) else {
            return Some(Entry { key, write: Write { value: None, sequence: 0, is_new } });
        };

        let bytes = self.take(value_bytes)?;
        let value = if tag & IS_POINTER == 0 {
            Stored::Inline(Value::Bytes(bytes))
        } else {
            decode_separated(tag, bytes)?
        };
        let sequence = self.rest.try_get_u64_le().ok()?;
        Some(Entry { key, write: Write { value: Some(value), sequence, is_new } })
    }

    fn take_number(&mut self) -> Option<usize> {
        Some(self.rest.try_get_u32_le().ok()? as usize)
    }

    fn take(&mut self, bytes: usize) -> Option<Bytes> {
        (bytes <= self.rest.len()).then(|| self.rest.split_to(bytes))
    }
}

/// Returns the key of the first row, and the rows that follow it.
fn split_row(mut rows: &[u8]) -> Option<(&[u8], &[u8])> {
    let key_bytes = rows.try_get_u32_le().ok()? as usize;
    let (key, mut rest) = rows.split_at_checked(key_bytes)?;
    let tag = rest.try_get_u32_le().ok()? as usize;
    Some((key, rest.get(value_bytes(tag).map_or(0, |bytes| bytes + size_of::<u64>())..)?))
}

/// The size of the value that follows a tag, or `None` for a tombstone.
fn value_bytes(tag: usize) -> Option<usize> {
    ((tag & !HAS_ORIGIN) >> FLAG_BITS).checked_sub(1)
}

/// Decodes a pointer, with the origin or the copy that follows it.
fn decode_separated(tag: usize, mut bytes: Bytes) -> Option<Stored> {
    let pointer = Pointer::decode(bytes.get(..Pointer::BYTES)?)?;
    bytes.advance(Pointer::BYTES);

    Some(if tag & HAS_ORIGIN != 0 {
        Stored::Separated { pointer, origin: Some(bytes.try_get_u64_le().ok()?) }
    } else if bytes.is_empty() {
        Stored::Separated { pointer, origin: None }
    } else {
        Stored::Copied(pointer, bytes)
    })
}

fn damaged(name: &str, what: Corruption) -> Error {
    Error::Tables(DamagedFile { path: name.to_owned(), what })
}

/// An iterator over a range of a table, in ascending or descending key order.
pub(super) struct Rows {
    table: Arc<SsTable>,
    range: KeyRange,
    backward: bool,
    /// The next block to read.
    block: Option<usize>,
    has_begun: bool,
    rows: std::vec::IntoIter<Entry>,
}

impl Rows {
    pub(super) fn new(table: Arc<SsTable>, range: KeyRange, backward: bool) -> Rows {
        let block = match table.block_of(if backward { &range.to } else { &range.from }) {
            // The end of the range is exclusive.
            Some(block) if backward && *table.block_begin(block) == *range.to => {
                block.checked_sub(1)
            }
            block => block,
        };
        Rows { table, range, backward, block, has_begun: false, rows: Vec::new().into_iter() }
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, Error> {
        loop {
            if let Some(row) = self.rows.next() {
                return Ok(Some(row));
            }

            let Some(block) = self.block else { return Ok(None) };
            let KeyRange { from, to } = &self.range;
            // Only the first block is cached: a scan that continues reads many blocks, each once.
            let rest =
                if self.has_begun { self.table.read(block)? } else { self.table.cached(block)? };
            self.has_begun = true;

            let mut found = Block { name: &self.table.name, rest };
            found.seek(from);
            let mut rows = Vec::new();
            while let Some(row) = found.next()?
                && *row.key < **to
            {
                rows.push(row);
            }

            if self.backward {
                rows.reverse();
            }
            self.rows = rows.into_iter();
            self.block = self.block_after(block);
        }
    }

    /// Moves past the block at which [`next`](Self::next) has failed, and returns its keys.
    pub(super) fn skip_block(&mut self) -> KeyRange {
        let block = self.block.expect("only reading a block fails");
        self.block = self.block_after(block);
        self.table.block_keys(block)
    }

    /// The next block of the range, in the direction of the iterator.
    fn block_after(&self, block: usize) -> Option<usize> {
        let KeyRange { from, to } = &self.range;
        if self.backward {
            block.checked_sub(1).filter(|_| *self.table.block_begin(block) > **from)
        } else {
            Some(block + 1)
                .filter(|next| *next < self.table.blocks() && *self.table.block_begin(*next) < **to)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::meta_block::{FOOTER_BYTES, GAP_BYTES, parse_footer};
    use super::*;
    use crate::disk::{Disk, sim::SimDisk};
    use crate::{Key, disk::encrypted::EncryptedFile, lsm::Watermark, tests::golden};

    const NAME: &str = "table";

    fn key(number: u32) -> Vec<u8> {
        [b"a key of some length ", &number.to_be_bytes()[..]].concat()
    }

    fn value(number: u32) -> Option<Vec<u8>> {
        (!number.is_multiple_of(5)).then(|| vec![number as u8; number as usize % 400])
    }

    fn properties() -> Properties {
        let cleared = vec![KeyRange { from: b"from".to_vec(), to: b"to".to_vec() }];
        let watermarks = [(7, Watermark::default())].into();
        Properties { first: 3, last: 5, cleared, watermarks, ..Properties::default() }
    }

    /// A table whose keys are the even numbers.
    fn table(disk: &SimDisk, rows: u32) -> SsTable {
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        for number in 0..rows {
            writer
                .put(&key(2 * number), &write(value(number), number % 3 == 0))
                .expect("it writes");
        }
        writer.finish(properties()).expect("it is intact")
    }

    fn write(value: Option<Vec<u8>>, is_new: bool) -> Write<Stored> {
        Write {
            value: value.map(|value| Stored::Inline(Value::Bytes(value.into()))),
            sequence: 9,
            is_new,
        }
    }

    fn bytes(stored: Stored) -> Vec<u8> {
        match stored {
            Stored::Inline(value) => value.to_bytes().to_vec(),
            other => panic!("{other:?} was not written"),
        }
    }

    fn plain(row: Entry) -> (Vec<u8>, Option<Vec<u8>>, bool) {
        let value = row.write.value.map(bytes);
        (row.key.to_vec(), value, row.write.is_new)
    }

    #[test]
    fn rows_are_readable_by_key_and_by_range() {
        let disk = SimDisk::new(1);
        drop(table(&disk, 3_000));
        let table = Arc::new(
            SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).expect("it opens"),
        );
        assert!(table.blocks() > 10 && table.rows() == 3_000);
        assert_eq!(
            (
                table.properties().first,
                table.properties().last,
                table.properties().watermarks.len()
            ),
            (3, 5, 1)
        );
        assert!(table.properties().clears(b"so") && !table.properties().clears(b"to"));
        for number in 0..3_000 {
            let found =
                table.get(&key(2 * number), KeyHash::of(&key(2 * number))).expect("it reads");
            let found = found.expect("it is there");
            assert_eq!(found.value.map(bytes), value(number));
            let between = key(2 * number + 1);
            assert!(table.get(&between, KeyHash::of(&between)).expect("it reads").is_none());
        }
        for (from, to) in [(0, 6_000), (7, 8), (501, 3_333), (5_999, 9_000), (40, 40)] {
            let expected: Vec<_> = (0..3_000)
                .filter(|number| (from..to).contains(&(2 * number)))
                .map(|number| {
                    (key(2 * number), value(number), value(number).is_some() && number % 3 == 0)
                })
                .collect();
            for backward in [false, true] {
                let range = KeyRange { from: key(from), to: key(to) };
                let mut rows = Rows::new(table.clone(), range, backward);
                let mut found: Vec<_> =
                    std::iter::from_fn(|| rows.next().expect("it reads")).map(plain).collect();
                if backward {
                    found.reverse();
                }
                assert_eq!(found, expected, "{from} to {to}, backward: {backward}");
            }
        }
    }

    #[test]
    fn small_rows_are_read_without_their_large_neighbours() {
        let disk = SimDisk::new(1);
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        for (key, bytes) in [(b"a", BLOCK_BYTES), (b"b", 1), (b"c", 1), (b"d", BLOCK_BYTES)] {
            writer.put(key, &write(Some(vec![0; bytes]), true)).expect("it writes");
        }
        let table = writer.finish(properties()).expect("it is intact");
        let rows = (0..table.blocks()).map(|block| table.block(block).expect("it reads").len());
        assert_eq!(rows.collect::<Vec<_>>(), [1, 2, 1]);
    }

    /// The blocks of the huge rows are corrupt, so a read that touches one fails.
    #[test]
    fn no_other_read_touches_a_huge_row() {
        let disk = SimDisk::new(1);
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        let huge_key = vec![b'x'; HUGE_ROW_BYTES];
        let rows =
            [(&b"bb"[..], HUGE_ROW_BYTES), (b"dd", HUGE_ROW_BYTES), (b"f", 1), (&huge_key, 0)];
        for (key, bytes) in rows {
            writer.put(key, &write(Some(vec![0; bytes]), true)).expect("it writes");
        }
        let table = Arc::new(writer.finish(properties()).expect("it is intact"));
        let count = |from: &[u8], to: &[u8], backward| {
            let mut rows =
                Rows::new(table.clone(), KeyRange { from: from.into(), to: to.into() }, backward);
            std::iter::from_fn(|| rows.next().transpose())
                .try_fold(0, |count, row| row.map(|_| count + 1))
                .ok()
        };
        for (key, _) in rows.into_iter().filter(|(key, _)| *key != b"f") {
            disk.flip_bit(NAME, table.block_offset(table.block_of(key).expect("a block")), 0);
            assert!(table.get(key, KeyHash::of(key)).is_err());
        }
        for backward in [false, true] {
            let ranges = [(&b""[..], &b"bb"[..]), (b"bb\0", b"dd"), (b"dd\0", b"xx"), (b"y", b"z")];
            assert_eq!(ranges.map(|(from, to)| count(from, to, backward)), [0, 0, 1, 0].map(Some));
        }
    }

    #[test]
    fn a_scan_skips_a_table_without_its_prefix() {
        let disk = SimDisk::new(1);
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        writer.put(b"00B row", &write(Some(vec![1]), true)).expect("it writes");
        writer.put(b"00D tombstone", &write(None, false)).expect("it writes");
        writer.finish(properties()).expect("it is intact");

        let table = SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).unwrap();
        let is_read = |kind: &u8| {
            let range = KeyRange { from: vec![b'0', b'0', *kind], to: vec![b'0', b'0', kind + 1] };
            table.may_have_any(&range.into())
        };
        assert_eq!(Vec::from_iter((b'A'..=b'E').filter(is_read)), b"BD");
    }

    #[test]
    fn keys_that_are_only_scanned_take_no_filter_and_are_still_found() {
        let disk = SimDisk::new(1);
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        writer.is_filtered = |found| !(key(1_000)..key(9_000)).contains(&found.to_vec());
        for number in 0..10_000 {
            writer.put(&key(number), &write(None, false)).expect("it writes");
        }
        writer.finish(properties()).expect("it is intact");

        let table = SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).unwrap();
        let is_found = |key: Vec<u8>| table.get(&key, KeyHash::of(&key)).unwrap().is_some();
        assert!((0..10_000).map(key).all(is_found));
        let filter_bytes =
            table.filters.iter().map(|(_, it)| bincode::serialized_size(it).unwrap());
        assert!((2_500..3_000).contains(&filter_bytes.sum::<u64>()));
    }

    #[test]
    fn a_table_that_is_short_of_memory_has_all_its_rows() {
        const ROWS: u32 = 200_000;
        let write_with = |meta_bytes_max| {
            let disk = SimDisk::new(1);
            let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
            writer.meta_bytes_max = meta_bytes_max;
            for number in 0..ROWS {
                writer.put(&key(number), &write(None, false)).expect("it writes");
            }
            writer.finish(properties()).expect("it is intact")
        };

        let ample = write_with(usize::MAX);
        let short = write_with(8 << 10);
        assert!(ample.meta_bytes() > 270_000, "{}", ample.meta_bytes());
        // The partition that crosses the limit keeps its filter.
        assert!(short.meta_bytes() < 95_000, "{}", short.meta_bytes());
        assert!(short.blocks() < ample.blocks() / 4, "{} blocks", short.blocks());
        for key in (0..ROWS).step_by(97).map(key) {
            assert!(short.get(&key, KeyHash::of(&key)).expect("it reads").is_some());
        }
    }

    #[test]
    fn an_empty_table_is_valid() {
        let disk = SimDisk::new(1);
        drop(table(&disk, 0));
        let table =
            SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).expect("it opens");
        assert!(table.get(b"key", KeyHash::of(b"key")).expect("it reads").is_none());
        let range = KeyRange { from: vec![], to: vec![255] };
        assert!(!table.may_have_any(&range.clone().into()));
        assert!(Rows::new(Arc::new(table), range, true).next().expect("it reads").is_none());
    }

    #[test]
    fn rows_out_of_order_are_rejected() {
        let disk = SimDisk::new(1);
        let mut writer = Writer::new(NAME.to_owned(), disk.open(NAME).expect("a file"));
        writer.put(b"", &write(None, false)).expect("the first key of all");
        writer.put(b"b", &write(None, false)).expect("it writes");
        assert!(
            writer.put(b"b", &write(None, false)).is_err()
                && writer.put(b"a", &write(None, false)).is_err()
        );
    }

    #[test]
    fn a_changed_byte_is_noticed_and_costs_at_most_its_block() {
        let disk = SimDisk::new(1);
        drop(table(&disk, 300));
        let whole = disk.content(NAME);
        let first_footer = whole.len() - 2 * FOOTER_BYTES - GAP_BYTES;
        let meta_block =
            parse_footer(&whole[whole.len() - FOOTER_BYTES..]).expect("a footer").0 as usize;
        let copy_bytes = (first_footer - meta_block - GAP_BYTES) / 2;
        let used = (0..meta_block + copy_bytes)
            .chain(first_footer - copy_bytes..first_footer)
            .step_by(101);
        let footers = (first_footer..first_footer + FOOTER_BYTES)
            .chain(whole.len() - FOOTER_BYTES..whole.len());
        for at in used.chain(footers) {
            disk.flip_bit(NAME, at as u64, 4);
            let table =
                SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).expect("it opens");
            table.verify_all();

            let is_in_a_block = (at as u64) < table.block_offset(table.blocks());
            assert!(table.is_damaged(), "byte {at}");
            assert_eq!(table.bad_blocks().len(), usize::from(is_in_a_block), "byte {at}");
            disk.flip_bit(NAME, at as u64, 4);
        }
        disk.replace(NAME, Some(whole[..whole.len() - 1].to_vec()));
        assert!(SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).is_err());
    }

    #[test]
    fn a_table_opens_without_any_one_sector_whether_or_not_it_is_encrypted() {
        const SECTOR_BYTES: usize = 4 << 10;

        for is_encrypted in [false, true] {
            let disk = SimDisk::new(1);
            let open = || -> Arc<dyn DiskFile> {
                let file = disk.open(NAME).expect("a file");
                if is_encrypted {
                    Arc::new(EncryptedFile { file, key: Key([1; 32]) })
                } else {
                    file
                }
            };
            let mut writer = Writer::new(NAME.to_owned(), open());
            writer.put(b"key", &write(None, false)).expect("it writes");
            writer.finish(Properties::default()).expect("it writes");

            let whole = disk.content(NAME);
            for sector in 0..whole.len().div_ceil(SECTOR_BYTES) {
                let mut content = whole.clone();
                content.chunks_mut(SECTOR_BYTES).nth(sector).expect("it exists").fill(0xff);
                disk.replace(NAME, Some(content));
                assert!(SsTable::open(NAME.to_owned(), open()).is_ok(), "sector {sector}");
            }
        }
    }

    #[test]
    fn a_table_matches_the_golden_file() {
        let disk = SimDisk::new(1);
        drop(table(&disk, 7));
        let written = disk.content(NAME);
        let goldens = [
            // The same format has other bytes with another release of the compressor.
            golden::check("sstable-5-watermark-2.bin", &written),
            golden::read("sstable-5-lz4_flex-1.bin", &written),
            golden::read("sstable-5-prefixes.bin", &written),
            golden::read("sstable-5.bin", &written),
        ];

        for content in goldens {
            disk.replace(NAME, Some(content));
            let table = SsTable::open(NAME.to_owned(), disk.open(NAME).expect("a file")).unwrap();
            assert!(table.may_have_any(&KeyRange { from: key(2), to: key(3) }.into()));
            assert_eq!(table.properties.erased == Erased::everything(), table.prefixes.is_none());

            let rows = table.block(0).expect("it reads").into_iter().map(plain);
            assert!(rows.eq((0..7).map(|number| {
                (key(2 * number), value(number), value(number).is_some() && number % 3 == 0)
            })));
        }
    }
}
