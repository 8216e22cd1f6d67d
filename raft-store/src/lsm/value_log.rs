//! The value log: values that never change, stored in sled and separated from their keys, as in
//! [WiscKey] and RocksDB's BlobDB. Everlog keeps event histories here.
//!
//! A checkpoint appends the values of the [separated](crate::Options::is_separated) rows of a
//! memtable in key order, and writes a [`Pointer`] to each into its SSTable. Compaction moves only
//! pointers, except that it [gathers](super::builder) the small pieces of a series.
//!
//! The log is one space of byte *addresses*, which only grows. It is divided into *generations*:
//! immutable [sled databases](sled), each with a range of addresses. A generation maps the end
//! address of each block, a big-endian `u64`, to the [encoded](super::block) and optionally
//! encrypted block.
//!
//! [Garbage collection](gc) and [repair] change no address, so they never touch the LSM tree and
//! cannot race with an apply.
//!
//! # Invariants
//!
//! - A generation is durable before any SSTable that points into it, and both become visible
//!   together.
//! - A byte is live exactly if an SSTable points to it. Each SSTable lists the addresses that it
//!   points to.
//! - A generation is deleted only when no reader has a [`Version`] that contains it.
//! - There is no manifest. A generation is committed by renaming it to its [`Name`]. Recovery
//!   deletes a generation that has no live byte or that a rewritten one covers.
//! - Every live address lies in a generation. One that is missing from the disk is an empty,
//!   damaged generation.
//!
//! [WiscKey]: https://www.usenix.org/conference/fast16/technical-sessions/presentation/lu

#[cfg(any(test, feature = "testing"))]
pub(crate) mod files;
pub(crate) mod gc;
mod read_ahead;
pub(crate) mod repair;
pub(crate) mod sled;
mod writer;

use std::{
    cmp::Reverse,
    fmt,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::Notify;

pub(crate) use read_ahead::ReadAhead;
pub(crate) use writer::{Appended, Appender};

use super::{
    Version, block,
    cache::CacheId,
    pointer::{Addresses, Pointer, count, difference, intersect, overlap},
    sstable::SsTable,
};
use crate::{Corruption, DamagedFile, Error, Key, Mismatch};

pub(crate) const DIR: &str = "history";
/// The prefix of the name of a generation that is being written.
const NEW: &str = "new-";
/// The suffix of the name of a generation that was written without some live values.
const PARTIAL: &str = "-partial";
/// Bytes of a generation that are verified at once.
const VERIFY_BYTES: u64 = 1 << 20;

/// A directory of immutable maps from numbers to blocks: [sled databases](sled), or files on a
/// simulated disk.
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
    /// If a database does not open, deletes the files that can be rebuilt from its data. Returns
    /// false if it is still too damaged to open.
    fn make_openable(&self, _name: &str) -> bool {
        true
    }
    /// Releases all files, and deletes none from now on, because another store may open the
    /// directory.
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

/// The name of a generation: `START-END-BYTES-REVISION` in hexadecimal, and [`PARTIAL`] if that
/// applies.
#[derive(Clone)]
struct Name {
    addresses: Range<u64>,
    /// The number of addresses that it holds. A rewritten generation has holes.
    value_bytes: u64,
    /// Above that of each generation that it replaces.
    revision: u64,
    is_partial: bool,
}

impl Name {
    fn parse(name: &str) -> Option<Name> {
        let is_partial = name.ends_with(PARTIAL);
        let name = name.strip_suffix(PARTIAL).unwrap_or(name);
        let mut numbers = name.splitn(4, '-').map(|number| u64::from_str_radix(number, 16).ok());
        let addresses = numbers.next()??..numbers.next()??;
        let value_bytes = numbers.next()??;
        let revision = numbers.next()??;
        (!addresses.is_empty()).then_some(Name { addresses, value_bytes, revision, is_partial })
    }

    /// Whether this generation lacks values that another one may have. The revision of a complete
    /// one says nothing: an operator may have restored it after it was replaced as missing.
    fn partly_replaces(&self, other: &Name) -> bool {
        let is_newer = !other.is_partial || self.revision > other.revision;
        self.is_partial && is_newer && intersect(&self.addresses, &other.addresses)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name { addresses, value_bytes, revision, is_partial } = self;
        let suffix = if *is_partial { PARTIAL } else { "" };
        write!(
            f,
            "{:016x}-{:016x}-{value_bytes:x}-{revision:x}{suffix}",
            addresses.start, addresses.end
        )
    }
}

/// One immutable database of the log.
pub(crate) struct Generation {
    database: Owned,
    addresses: Range<u64>,
    value_bytes: u64,
    revision: u64,
    disk_bytes: u64,
    /// Some of its bytes are unreadable, or it lacks a live one.
    is_damaged: AtomicBool,
    /// An erasure waits for its dead bytes to be removed, however few they are.
    must_be_rewritten: AtomicBool,
    /// Its successor after a repair, for the views that still have this one.
    repaired: OnceLock<Arc<Generation>>,
}

impl Generation {
    fn new(database: Owned, name: Name, disk_bytes: u64) -> Arc<Generation> {
        let Name { addresses, value_bytes, revision, is_partial } = name;
        Arc::new(Generation {
            database,
            addresses,
            value_bytes,
            revision,
            disk_bytes,
            is_damaged: is_partial.into(),
            must_be_rewritten: false.into(),
            repaired: OnceLock::new(),
        })
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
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
    pub(crate) first_address: u64,
}

/// The parts of the log that all versions share.
pub(crate) struct ValueLog {
    id: CacheId,
    databases: Arc<dyn Databases>,
    options: ValueLogOptions,
    /// Notified when a generation turns out to be damaged.
    damage_found: Notify,
    /// Unreadable addresses that a repair has given up on: their rows are deleted, or no replica
    /// has them.
    written_off: Mutex<Addresses>,
    /// Unreadable addresses whose repair waits for a replica that does not respond.
    postponed: Mutex<Addresses>,
    /// Generations that others have replaced. They stay on disk while an overlapping generation is
    /// damaged: their own damage may have been temporary, or an operator may have restored them.
    fallbacks: Mutex<Vec<Arc<Generation>>>,
    /// Held while generations are replaced, by garbage collection or by a repair.
    rewriting: Mutex<()>,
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
    /// Recovery: deletes leftover databases, and returns the log and its generations in address
    /// order. Opens only those that have replaced a leftover.
    pub(crate) fn open(
        databases: Arc<dyn Databases>,
        options: ValueLogOptions,
        sstables: &[Arc<SsTable>],
    ) -> Result<(Arc<ValueLog>, Vec<Arc<Generation>>), Error> {
        let mut found = Vec::new();
        for name in databases.list()? {
            match Name::parse(&name) {
                Some(name) => found.push(name),
                None if name.starts_with(NEW) => databases.remove(&name)?,
                None => {}
            }
        }
        // A rewritten generation sorts before those that it replaces.
        found.sort_by_key(|name| {
            (name.addresses.start, Reverse(name.addresses.end), Reverse(name.revision))
        });

        let referenced = sstables.iter().filter_map(|table| table.references().last());
        let ends =
            referenced.chain(found.iter().map(|name| &name.addresses)).map(|range| range.end);
        let next = ends.max().unwrap_or(options.first_address);
        let mut log = ValueLog {
            id: CacheId::new(),
            allocation: Mutex::new(Allocation { next, ..Allocation::default() }),
            databases,
            options,
            damage_found: Notify::new(),
            written_off: Mutex::default(),
            postponed: Mutex::default(),
            fallbacks: Mutex::default(),
            rewriting: Mutex::default(),
            next_new: AtomicU64::new(1),
            orphans: Mutex::default(),
        };

        let mut generations = Vec::<Arc<Generation>>::new();
        let mut orphans = Vec::new();
        let partial: Vec<Name> = found.iter().filter(|name| name.is_partial).cloned().collect();
        for name in found {
            let is_covered =
                generations.last().is_some_and(|last| name.addresses.end <= last.addresses.end);
            if is_covered || partial.iter().any(|partial| partial.partly_replaces(&name)) {
                let fallback = log.generation(name, true)?;
                log.fallbacks.lock().push(fallback);
            } else if sstables.iter().any(|table| table.references().overlaps(&name.addresses)) {
                generations.push(log.generation(name, true)?);
            } else {
                orphans.push(name.to_string());
            }
        }
        log.orphans = orphans.into();

        for addresses in missing_generations(&generations, sstables) {
            let name = Name { addresses, value_bytes: 0, revision: 0, is_partial: false };
            let missing = Generation::new(log.owned(name.to_string(), true), name, 0);
            log.damaged(&missing, Corruption::GenerationMissing);
            generations.push(missing);
        }
        generations.sort_by_key(|generation| generation.addresses.start);

        let version = Version { sstables: sstables.to_vec(), generations, ..Version::default() };
        log.verify_replacements(&version)?;
        log.remove_fallbacks(&version);
        Ok((Arc::new(log), version.generations))
    }

    /// Verifies the generations that overlap a fallback, which an operator may have restored
    /// because they are damaged.
    fn verify_replacements(&self, version: &Version) -> Result<(), Error> {
        let fallbacks: Addresses =
            self.fallbacks.lock().iter().map(|fallback| fallback.addresses()).collect();
        let mut replacements =
            version.generations.iter().filter(|it| fallbacks.overlaps(&it.addresses));
        replacements.try_for_each(|generation| self.verify_whole(version, generation))
    }

    /// Verifies a generation without rate limit. Damage is no error, because it marks the
    /// generation.
    fn verify_whole(&self, version: &Version, generation: &Generation) -> Result<(), Error> {
        let mut progress = Verified::default();
        loop {
            match self.verify(version, generation, &mut progress) {
                Ok(Some(_)) => {}
                Ok(None) | Err(Error::Unreadable(_)) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn generation(&self, name: Name, is_kept: bool) -> Result<Arc<Generation>, Error> {
        let database = self.owned(name.to_string(), is_kept);
        let disk_bytes = self.databases.bytes(&database.name)?;
        Ok(Generation::new(database, name, disk_bytes))
    }

    /// Deletes the fallback generations that overlap no damaged one. The caller must hold
    /// `rewriting`.
    fn remove_fallbacks(&self, version: &Version) {
        let damaged = || version.generations.iter().filter(|generation| generation.is_damaged());
        let is_needless = |fallback: &mut Arc<Generation>| {
            !damaged().any(|it| intersect(&it.addresses, &fallback.addresses))
        };
        let needless: Vec<_> = self.fallbacks.lock().extract_if(.., is_needless).collect();
        for fallback in needless {
            fallback.set_kept(false);
        }
    }

    fn owned(&self, name: String, is_kept: bool) -> Owned {
        Owned { databases: self.databases.clone(), name, is_kept: is_kept.into() }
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

    /// Deletes the generations that a crash has left unreferenced. Call it once the SSTables are
    /// known to be complete: an operator may still restore a missing one.
    pub(crate) fn remove_orphans(&self) {
        let orphans = std::mem::take(&mut *self.orphans.lock());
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

    /// Reads and verifies the first block that ends after an address. All readers use this, so
    /// every bad block is reported.
    fn block_after(&self, generation: &Generation, address: u64) -> Result<Option<Block>, Error> {
        if generation.value_bytes == 0 {
            return Ok(None);
        }

        let read = || self.databases.block_after(&generation.database.name, address);
        // A device can fail once. Only an error that persists is damage.
        let found = read().or_else(|error| if is_lasting(&error) { read() } else { Err(error) });
        let Some((end, stored)) = found.map_err(|error| self.report(generation, error))? else {
            return Ok(None);
        };

        let block = self
            .unseal(end, stored)
            .ok_or_else(|| self.damaged(generation, Corruption::BlockChecksum));
        block.map(Some)
    }

    fn damaged(&self, generation: &Generation, what: Corruption) -> Error {
        self.report(generation, Error::Tables(DamagedFile { path: generation.path(), what }))
    }

    /// Marks a generation for repair if an error shows that it is damaged.
    fn report(&self, generation: &Generation, error: Error) -> Error {
        if !is_lasting(&error) {
            return error;
        }

        let why = match error {
            Error::Tables(file) => file,
            Error::Io { path, error } => DamagedFile { path, what: Corruption::Io(error) },
            other => return other,
        };
        if !generation.is_damaged.swap(true, Ordering::Relaxed) {
            tracing::warn!(why = why.to_string(), "stored history is damaged");
            self.damage_found.notify_one();
        }
        Error::Unreadable(why)
    }

    /// Verifies the next megabyte of a generation, bypassing the caches. Returns the bytes read, or
    /// `None` at the end.
    pub(crate) fn verify(
        &self,
        version: &Version,
        generation: &Generation,
        progress: &mut Verified,
    ) -> Result<Option<u64>, Error> {
        if progress.found.is_empty() {
            self.databases.evict(&generation.database.name);
        }

        let mut bytes = 0;
        while bytes < VERIFY_BYTES
            && let Some(block) = self.block_after(generation, progress.address)?
            && !block.addresses.is_empty()
        {
            progress.address = block.addresses.end;
            bytes += count([block.addresses.clone()]);
            progress.found.insert(block.addresses);
        }
        if bytes > 0 {
            return Ok(Some(bytes));
        }
        self.databases.evict(&generation.database.name);

        let live: Addresses = generation.live(&version.sstables).collect();
        let missing = difference(&difference(&live, &self.written_off.lock()), &progress.found);
        if missing.is_empty() {
            return Ok(None);
        }

        // A repair leaves out deleted rows, whose pointers last until their next compaction, and so
        // across restarts.
        let is_complete = count(progress.found.iter().cloned()) == generation.value_bytes;
        if is_complete && generation.revision > 0 && !generation.is_damaged() {
            self.written_off.lock().extend(missing);
            return Ok(None);
        }
        Err(self.damaged(generation, Corruption::BytesMissing(count(missing))))
    }
}

/// The address ranges of the generations that the SSTables point into, and that are not among
/// `held`. None has more live bytes than a generation should.
fn missing_generations(held: &[Arc<Generation>], sstables: &[Arc<SsTable>]) -> Vec<Range<u64>> {
    let held: Addresses = held.iter().map(|generation| generation.addresses()).collect();

    let mut missing = Vec::<Range<u64>>::new();
    for gap in held.gaps(&(0..u64::MAX)) {
        let live: Addresses =
            sstables.iter().flat_map(|table| overlap(table.references(), gap.clone())).collect();
        let mut capacity = 0;
        for mut range in live {
            while !range.is_empty() {
                if capacity == 0 {
                    missing.push(range.start..range.start);
                    capacity = writer::GENERATION_BYTES;
                }

                let bytes = capacity.min(range.end - range.start);
                capacity -= bytes;
                range.start += bytes;
                missing.last_mut().expect("one was just added").end = range.start;
            }
        }
    }
    missing
}

/// Whether an error comes from the stored data or the device. Opening a database can also fail for
/// lack of a resource.
pub(crate) fn is_unreadable(error: &Error) -> bool {
    error.is_damage() || error.errno() == Some(Errno::IO)
}

/// Whether an error in reading a generation calls for its repair. That includes whatever the file
/// system holds against its files, such as a corrupt inode or wrong permissions, but not the lack
/// of a resource.
fn is_lasting(error: &Error) -> bool {
    let is_shortage =
        |errno| matches!(errno, Errno::NOMEM | Errno::AGAIN | Errno::INTR) || error.is_transient();
    error.is_damage() || error.errno().is_some_and(|errno| !is_shortage(errno))
}

/// The progress of [`ValueLog::verify`].
#[derive(Default)]
pub(crate) struct Verified {
    address: u64,
    found: Addresses,
}

impl Version {
    fn generation_of(&self, address: u64) -> Result<&Arc<Generation>, Error> {
        let at = self.generations.partition_point(|generation| generation.addresses.end <= address);
        let found =
            self.generations.get(at).filter(|generation| generation.addresses.contains(&address));
        found.ok_or(Error::RowsLost(Mismatch::DanglingPointer { address }))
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
    /// This many addresses, whose bytes are lost.
    Gap(u64),
}

impl Extent {
    /// Verifies a block from another store.
    pub(crate) fn of_block(encoded: Bytes) -> Option<Extent> {
        let bytes = block::verify(&encoded)
            .filter(|bytes| (1..=writer::BLOCK_BYTES_MAX).contains(bytes))?;
        Some(Extent::Block { encoded, value_bytes: bytes as u64 })
    }

    /// The number of addresses that it takes.
    pub(crate) fn value_bytes(&self) -> u64 {
        match self {
            Extent::Block { value_bytes, .. } | Extent::Gap(value_bytes) => *value_bytes,
            Extent::Plain(bytes) => bytes.len() as u64,
        }
    }
}

/// Reads the values of one version. It remembers its last block, so reading in address order is
/// cheapest.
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
        match self.log.id.get(pointer.address, || self.value(pointer)) {
            Err(Error::Unreadable(why))
                if self.log.written_off.lock().overlaps(&pointer.addresses()) =>
            {
                Err(Error::Lost(why))
            }
            read => read,
        }
    }

    /// Reads and verifies a value.
    pub(crate) fn value(&mut self, pointer: Pointer) -> Result<Bytes, Error> {
        let mut value = Vec::with_capacity(pointer.bytes as usize);
        let Range { start, end } = pointer.addresses();
        while value.len() < pointer.bytes as usize {
            value.extend_from_slice(&self.content(start + value.len() as u64..end)?);
        }

        if !pointer.matches(&value) {
            return Err(self
                .log
                .damaged(self.version.generation_of(start)?, Corruption::ValueChecksum));
        }
        Ok(value.into())
    }

    /// The part of `wanted` that lies in the block of `address`, and its addresses.
    fn extent(&mut self, address: u64, wanted: &Range<u64>) -> Result<(Range<u64>, Extent), Error> {
        let block = self.block_of(address)?;
        let addresses =
            block.addresses.start.max(wanted.start)..block.addresses.end.min(wanted.end);
        let extent = if addresses == block.addresses {
            Extent::Block {
                encoded: block.encoded.clone(),
                value_bytes: addresses.end - addresses.start,
            }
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
            None => Err(self
                .log
                .damaged(self.version.generation_of(range.start)?, Corruption::BlockInvalid)),
        }
    }

    fn block_of(&mut self, address: u64) -> Result<&mut Block, Error> {
        let has = |block: &Block| block.addresses.contains(&address);
        let block = match self.block.take().filter(has) {
            Some(block) => block,
            None => {
                let generation = self.version.generation_of(address)?;
                match self.log.block_after(generation, address)?.filter(has) {
                    Some(block) => block,
                    // A repair has left this hole on purpose.
                    None if self.log.written_off.lock().contains(&address) => {
                        return Err(Error::Unreadable(DamagedFile {
                            path: generation.path(),
                            what: Corruption::ValueLost,
                        }));
                    }
                    None => return Err(self.log.damaged(generation, Corruption::BlockMissing)),
                }
            }
        };
        Ok(self.block.insert(block))
    }
}
