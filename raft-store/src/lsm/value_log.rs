//! The value log: values that never change, stored in sled and separated from their keys, as in WiscKey and RocksDB's
//! BlobDB. Everlog keeps event histories here.
//!
//! A checkpoint appends the values of the [separated](crate::Options::is_separated) rows of a memtable in key order,
//! and writes a [`Pointer`] to each into its SSTable. Compaction moves only pointers, except that it
//! [gathers](super::builder) the small pieces of a series.
//!
//! The log is one space of byte *addresses*, which only grows. It is divided into *generations*: immutable
//! [sled databases](sled), each with a range of addresses. A generation maps the end address of each block, a
//! big-endian `u64`, to the [encoded](super::block) and optionally encrypted block.
//!
//! [Garbage collection](gc) changes no address, so it never touches the LSM tree and cannot race with an apply.
//!
//! # Invariants
//!
//! - A generation is durable before any SSTable that points into it, and both become visible together.
//! - A byte is live exactly if an SSTable points to it. Each SSTable lists the addresses that it points to.
//! - A generation is deleted only when no reader has a [`Version`] that contains it.
//! - There is no manifest. A generation is committed by renaming it to `START-END-BYTES`: its addresses, and how many
//!   of them it holds. Recovery deletes a generation that has no live byte or that a rewritten one covers, and reports
//!   a live address without a generation as damage.

#[cfg(any(test, feature = "testing"))]
pub(crate) mod files;
pub(crate) mod gc;
mod read_ahead;
pub(crate) mod sled;
mod writer;

use std::{
    cmp::Reverse,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

pub(crate) use read_ahead::ReadAhead;
pub(crate) use writer::{Appended, Appender};

use super::{
    Version, block,
    cache::CacheId,
    pointer::{Addresses, Pointer, count, overlap},
    sstable::SsTable,
};
use crate::{Error, Key, damage::DamageRecord};

pub(crate) const DIR: &str = "history";
/// The prefix of the name of a generation that is being written.
const NEW: &str = "new-";
/// Bytes of a generation that are verified at once.
const VERIFY_BYTES: u64 = 1 << 20;

/// A directory of immutable maps from numbers to blocks: [sled databases](sled), or files on a simulated disk.
pub(crate) trait Databases: Send + Sync + 'static {
    fn list(&self) -> Result<Vec<String>, Error>;
    /// Starts a database under a temporary name.
    fn create(&self, name: &str) -> Result<Box<dyn NewDatabase>, Error>;
    /// The block with the lowest key above `key`.
    fn block_after(&self, name: &str, key: u64) -> Result<Option<(u64, Bytes)>, Error>;
    /// The size of a database on disk.
    fn bytes(&self, name: &str) -> Result<u64, Error>;
    fn remove(&self, name: &str) -> Result<(), Error>;
    /// How often a read had to open a database.
    fn opens(&self) -> u64;
    /// Drops a database from all caches, so that the next read comes from the device.
    fn evict(&self, _name: &str) {}
    /// If a database does not open, deletes the files that can be rebuilt from its data.
    fn repair(&self, _name: &str) {}
    /// Releases all files, and deletes none from now on, because another store may open the directory.
    fn close(&self) {}
}

/// A database that is being written.
pub(crate) trait NewDatabase: Send {
    /// Keys must be strictly ascending.
    fn put(&mut self, key: u64, block: Vec<u8>) -> Result<(), Error>;
    /// Makes the database durable under its final name.
    fn commit(self: Box<Self>, name: &str) -> Result<(), Error>;
}

/// A name in [`Databases`]. The database is deleted on drop, unless it is kept.
struct Owned {
    databases: Arc<dyn Databases>,
    name: String,
    is_kept: AtomicBool,
}

impl Drop for Owned {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed)
            && let Err(error) = self.databases.remove(&self.name)
        {
            tracing::warn!(%error, "cannot delete an obsolete generation; the next start does");
        }
    }
}

/// One immutable database of the log.
pub(crate) struct Generation {
    database: Owned,
    addresses: Range<u64>,
    /// The number of addresses that it holds. A rewritten generation has holes.
    value_bytes: u64,
    disk_bytes: u64,
    is_damaged: AtomicBool,
    /// An erasure waits for its dead bytes to be removed, however few they are.
    must_be_rewritten: AtomicBool,
}

impl Generation {
    fn name(addresses: &Range<u64>, value_bytes: u64) -> String {
        format!("{:016x}-{:016x}-{value_bytes:x}", addresses.start, addresses.end)
    }

    fn parse(name: &str) -> Option<(Range<u64>, u64)> {
        let mut numbers = name.splitn(3, '-').map(|number| u64::from_str_radix(number, 16).ok());
        let addresses = numbers.next()??..numbers.next()??;
        let value_bytes = numbers.next()??;
        (!addresses.is_empty()).then_some((addresses, value_bytes))
    }

    /// The path within the data directory.
    pub(crate) fn path(&self) -> String {
        format!("{DIR}/{}", self.database.name)
    }

    pub(crate) fn addresses(&self) -> Range<u64> {
        self.addresses.clone()
    }

    /// The uncompressed size of the values, live or not.
    pub(crate) fn value_bytes(&self) -> u64 {
        self.value_bytes
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Sets whether the database outlives its last handle.
    pub(crate) fn set_kept(&self, is_kept: bool) {
        self.database.is_kept.store(is_kept, Ordering::Relaxed);
    }

    /// The addresses that these SSTables point to. No two tables point to the same byte.
    fn live<'a>(&self, sstables: &'a [Arc<SsTable>]) -> impl Iterator<Item = Range<u64>> + use<'a> {
        let addresses = self.addresses();
        sstables.iter().flat_map(move |table| overlap(table.references(), addresses.clone()))
    }
}

/// The part of the store's [options](crate::Options) that concerns the value log.
pub(crate) struct ValueLogOptions {
    pub(crate) key: Option<Key>,
    pub(crate) is_separated: fn(&[u8]) -> bool,
    pub(crate) is_boundary: fn(&[u8], &[u8]) -> bool,
}

/// The parts of the log that all versions share.
pub(crate) struct ValueLog {
    id: CacheId,
    databases: Arc<dyn Databases>,
    options: ValueLogOptions,
    damage: Arc<DamageRecord>,
    allocation: Mutex<Allocation>,
    next_new: AtomicU64,
    /// The generations that no SSTable pointed into at startup.
    orphans: Mutex<Vec<String>>,
}

#[derive(Default)]
struct Allocation {
    /// The lowest address that was never reserved.
    next: u64,
    /// The addresses of generations that are being written, or are not yet in a version.
    reserved: Addresses,
}

impl ValueLog {
    /// Recovery: deletes leftover databases, and returns the log and its generations in address order. Opens none of
    /// them.
    pub(crate) fn open(
        databases: Arc<dyn Databases>,
        options: ValueLogOptions,
        damage: Arc<DamageRecord>,
        sstables: &[Arc<SsTable>],
    ) -> Result<(Arc<ValueLog>, Vec<Arc<Generation>>), Error> {
        let mut found = Vec::new();
        for name in databases.list()? {
            match Generation::parse(&name) {
                Some((addresses, value_bytes)) => found.push((addresses, value_bytes)),
                None if name.starts_with(NEW) => databases.remove(&name)?,
                None => {}
            }
        }
        // A rewritten generation sorts before those that it replaces.
        found.sort_by_key(|(addresses, value_bytes)| (addresses.start, Reverse(addresses.end), *value_bytes));

        let referenced = sstables.iter().filter_map(|table| table.references().last());
        let ends = referenced.chain(found.iter().map(|(addresses, _)| addresses)).map(|range| range.end);
        let mut log = ValueLog {
            id: CacheId::new(),
            allocation: Mutex::new(Allocation { next: ends.max().unwrap_or(0), ..Allocation::default() }),
            databases,
            options,
            damage,
            next_new: AtomicU64::new(1),
            orphans: Mutex::default(),
        };

        let mut generations = Vec::<Arc<Generation>>::new();
        let mut orphans = Vec::new();
        for (addresses, value_bytes) in found {
            let is_covered = generations.last().is_some_and(|last| addresses.end <= last.addresses.end);
            let name = Generation::name(&addresses, value_bytes);
            if is_covered {
                log.databases.remove(&name)?;
            } else if sstables.iter().any(|table| table.references().overlaps(&addresses)) {
                generations.push(log.generation(addresses, value_bytes, true)?);
            } else {
                orphans.push(name);
            }
        }
        log.orphans = orphans.into();
        Ok((Arc::new(log), generations))
    }

    fn generation(
        &self,
        addresses: Range<u64>,
        value_bytes: u64,
        is_kept: bool,
    ) -> Result<Arc<Generation>, Error> {
        let database = self.owned(Generation::name(&addresses, value_bytes), is_kept);
        let disk_bytes = self.databases.bytes(&database.name)?;
        Ok(Arc::new(Generation {
            database,
            addresses,
            value_bytes,
            disk_bytes,
            is_damaged: false.into(),
            must_be_rewritten: false.into(),
        }))
    }

    fn owned(&self, name: String, is_kept: bool) -> Owned {
        Owned { databases: self.databases.clone(), name, is_kept: is_kept.into() }
    }

    fn allocation(&self) -> MutexGuard<'_, Allocation> {
        self.allocation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the value of a row belongs in the log, unless it is empty.
    pub(crate) fn is_separated(&self, key: &[u8]) -> bool {
        (self.options.is_separated)(key)
    }

    /// Whether a separated row is the first or the last of its series.
    pub(crate) fn is_boundary(&self, key: &[u8], value: &[u8]) -> bool {
        (self.options.is_boundary)(key, value)
    }

    /// How often a read had to open a database.
    pub(crate) fn opens(&self) -> u64 {
        self.databases.opens()
    }

    /// Deletes the generations that a crash has left unreferenced. Call it once the SSTables are known to be complete:
    /// an operator may still restore a missing one.
    pub(crate) fn remove_orphans(&self) {
        let orphans = std::mem::take(&mut *self.orphans.lock().unwrap_or_else(PoisonError::into_inner));
        for name in orphans {
            drop(self.owned(name, false));
        }
    }

    /// Releases the databases. Reads remain possible, but slow.
    pub(crate) fn close(&self) {
        self.databases.close();
    }

    /// Encrypts an encoded block, if the store has a key.
    fn seal(&self, end: u64, encoded: Vec<u8>) -> Result<Vec<u8>, Error> {
        match self.options.key {
            Some(key) => key.seal(&end.to_be_bytes(), &encoded).map_err(Error::io(DIR)),
            None => Ok(encoded),
        }
    }

    fn unseal(&self, end: u64, stored: Bytes) -> Option<Block> {
        let encoded = match self.options.key {
            Some(key) => key.open(&end.to_be_bytes(), &stored)?.into(),
            None => stored,
        };
        let start = end.checked_sub(block::verify(&encoded)? as u64)?;
        Some(Block { addresses: start..end, encoded, content: None })
    }

    /// Reads and verifies the first block that ends after an address. All readers use this, so every bad block is
    /// reported.
    fn block_after(&self, generation: &Generation, address: u64) -> Result<Option<Block>, Error> {
        let read = || self.databases.block_after(&generation.database.name, address);
        // A device can fail once. Only an error that persists is damage.
        let found = read().or_else(|error| if is_unreadable(&error) { read() } else { Err(error) });
        let Some((end, stored)) = found.map_err(|error| self.report(generation, error))? else {
            return Ok(None);
        };

        let block =
            self.unseal(end, stored).ok_or_else(|| self.damaged(generation, "checksum mismatch in a block"));
        block.map(Some)
    }

    fn damaged(&self, generation: &Generation, what: &str) -> Error {
        self.report(generation, Error::Tables(format!("{}: {what}", generation.path())))
    }

    fn report(&self, generation: &Generation, error: Error) -> Error {
        if is_unreadable(&error) {
            generation.is_damaged.store(true, Ordering::Relaxed);
            self.damage.found(&generation.path(), &error);
        }
        error
    }

    /// Verifies the next megabyte of a generation, bypassing the caches. Returns the bytes read, or `None` at the end.
    pub(crate) fn verify(
        &self,
        generation: &Generation,
        progress: &mut Verified,
    ) -> Result<Option<u64>, Error> {
        let before = progress.value_bytes;
        if before == 0 {
            self.databases.evict(&generation.database.name);
        }

        while progress.value_bytes < before + VERIFY_BYTES
            && let Some(block) = self.block_after(generation, progress.address)?
        {
            progress.address = block.addresses.end;
            progress.value_bytes += count([block.addresses]);
        }
        if progress.value_bytes > before {
            return Ok(Some(progress.value_bytes - before));
        }

        self.databases.evict(&generation.database.name);
        if before != generation.value_bytes {
            let what = format!("{} bytes were written, but {before} were found", generation.value_bytes);
            return Err(self.damaged(generation, &what));
        }
        Ok(None)
    }

    /// Makes a generation readable again if only its derived files are damaged.
    pub(crate) fn repair(&self, generation: &Generation) {
        self.databases.repair(&generation.database.name);
    }

    /// Verifies a whole generation.
    pub(crate) fn verify_all(&self, generation: &Generation) -> Result<(), Error> {
        let mut progress = Verified::default();
        while self.verify(generation, &mut progress)?.is_some() {}
        Ok(())
    }
}

/// Whether an error comes from the stored data or the device. Opening a database can also fail for lack of a resource.
pub(crate) fn is_unreadable(error: &Error) -> bool {
    error.is_damage() || error.errno() == Some(rustix::io::Errno::IO)
}

/// The progress of [`ValueLog::verify`].
#[derive(Default)]
pub(crate) struct Verified {
    address: u64,
    value_bytes: u64,
}

impl Version {
    /// The addresses that an SSTable points to and that no generation has.
    pub(crate) fn missing_addresses(&self) -> Addresses {
        let held: Addresses = self.generations.iter().map(|generation| generation.addresses()).collect();
        let gaps = || held.gaps(&(0..u64::MAX));
        self.sstables
            .iter()
            .flat_map(|table| gaps().flat_map(|gap| overlap(table.references(), gap)))
            .collect()
    }

    fn generation_of(&self, address: u64) -> Result<&Generation, Error> {
        let at = self.generations.partition_point(|generation| generation.addresses.end <= address);
        let found = self.generations.get(at).filter(|generation| generation.addresses.contains(&address));
        Ok(found
            .ok_or_else(|| Error::RowsLost(format!("{DIR}: no generation has the address {address:x}")))?)
    }
}

/// A decrypted block whose checksum is valid.
struct Block {
    addresses: Range<u64>,
    encoded: Bytes,
    /// Decompressed on demand.
    content: Option<Bytes>,
}

/// Adjacent bytes of the log on their way to another generation.
pub(crate) enum Extent {
    /// A whole block, which need not be compressed again.
    Block {
        encoded: Bytes,
        value_bytes: u64,
    },
    Plain(Bytes),
}

impl Extent {
    /// Verifies a block from another store.
    pub(crate) fn of_block(encoded: Bytes) -> Option<Extent> {
        let bytes = block::verify(&encoded).filter(|bytes| (1..=writer::BLOCK_BYTES_MAX).contains(bytes))?;
        Some(Extent::Block { encoded, value_bytes: bytes as u64 })
    }

    /// The number of addresses that it takes.
    pub(crate) fn value_bytes(&self) -> u64 {
        match self {
            Extent::Block { value_bytes, .. } => *value_bytes,
            Extent::Plain(bytes) => bytes.len() as u64,
        }
    }
}

/// Reads the values of one version. It remembers its last block, so reading in address order is cheapest.
pub(crate) struct Reader {
    log: Arc<ValueLog>,
    version: Arc<Version>,
    block: Option<Block>,
}

impl Reader {
    pub(crate) fn new(log: Arc<ValueLog>, version: Arc<Version>) -> Reader {
        Reader { log, version, block: None }
    }

    pub(crate) fn version(&self) -> &Arc<Version> {
        &self.version
    }

    /// Reads a value through the cache.
    pub(crate) fn cached(&mut self, pointer: Pointer) -> Result<Bytes, Error> {
        self.log.id.get(pointer.address, || self.value(pointer))
    }

    /// Reads and verifies a value.
    pub(crate) fn value(&mut self, pointer: Pointer) -> Result<Bytes, Error> {
        let mut value = Vec::with_capacity(pointer.bytes as usize);
        let Range { start, end } = pointer.addresses();
        while value.len() < pointer.bytes as usize {
            value.extend_from_slice(&self.content(start + value.len() as u64..end)?);
        }

        if crc32c::crc32c(&value) != pointer.crc {
            return Err(self.log.damaged(self.version.generation_of(start)?, "checksum mismatch in a value"));
        }
        Ok(value.into())
    }

    /// The part of `wanted` that lies in the block of `address`, and its addresses.
    fn extent(&mut self, address: u64, wanted: &Range<u64>) -> Result<(Range<u64>, Extent), Error> {
        let block = self.block_of(address)?;
        let addresses = block.addresses.start.max(wanted.start)..block.addresses.end.min(wanted.end);
        let extent = if addresses == block.addresses {
            Extent::Block { encoded: block.encoded.clone(), value_bytes: addresses.end - addresses.start }
        } else {
            // A slice would keep the whole block in memory.
            Extent::Plain(Bytes::copy_from_slice(&self.content(addresses.clone())?))
        };
        Ok((addresses, extent))
    }

    /// The bytes of a range, up to the end of its first block.
    fn content(&mut self, range: Range<u64>) -> Result<Bytes, Error> {
        let Block { addresses, encoded, content } = self.block_of(range.start)?;
        let offset = |address: u64| (address.min(addresses.end) - addresses.start) as usize;
        if content.is_none() {
            *content = block::decompress(encoded, offset(addresses.end)).map(Bytes::from);
        }

        match content {
            Some(content) => Ok(content.slice(offset(range.start)..offset(range.end))),
            None => Err(self.log.damaged(self.version.generation_of(range.start)?, "a block is invalid")),
        }
    }

    fn block_of(&mut self, address: u64) -> Result<&mut Block, Error> {
        let has = |block: &Block| block.addresses.contains(&address);
        let block = match self.block.take().filter(has) {
            Some(block) => block,
            None => {
                let generation = self.version.generation_of(address)?;
                let block = self.log.block_after(generation, address)?.filter(has);
                block.ok_or_else(|| self.log.damaged(generation, "a block is missing"))?
            }
        };
        Ok(self.block.insert(block))
    }
}
