//! Writing generations.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;

use super::{Extent, Generation, NEW, Name, NewDatabase, Owned, Pointer, ValueLog};
use crate::{Error, lsm::block};

/// A block ends with the value that crosses this size, so the adjacent rows of a run are compressed
/// together.
const BLOCK_BYTES: usize = 16 << 10;
/// Values are split to keep a block below this size. sled reads eight blocks at a time, so a huge
/// one would make its neighbours slow.
pub(super) const BLOCK_BYTES_MAX: usize = 32 << 10;
/// A generation ends with the value that crosses this size. sled keeps all of it in memory while it
/// is written.
pub(super) const GENERATION_BYTES: u64 = 32 << 20;
/// Addresses are reserved in advance of their use, because the size of a compaction's output is not
/// known.
const EXTRA_ADDRESSES: u64 = 1 << 30;

/// Writes one generation.
pub(super) struct Writer {
    log: Arc<ValueLog>,
    /// Dropped before `temporary`, which deletes it.
    database: Box<dyn NewDatabase>,
    temporary: Owned,
    start: u64,
    /// The unfinished block, and the address at which it ends.
    block: Vec<u8>,
    end: u64,
    value_bytes: u64,
    /// Some live values are left out.
    pub(super) is_partial: bool,
}

impl Writer {
    /// Starts a generation whose addresses begin at `start`.
    pub(super) fn new(log: &Arc<ValueLog>, start: u64) -> Result<Writer, Error> {
        let temporary =
            log.owned(format!("{NEW}{}", log.next_new.fetch_add(1, Ordering::Relaxed)), false);
        let database = log.databases.create(&temporary.name)?;
        let block = Vec::with_capacity(BLOCK_BYTES_MAX);
        Ok(Writer {
            log: log.clone(),
            database,
            temporary,
            start,
            block,
            end: start,
            value_bytes: 0,
            is_partial: false,
        })
    }

    /// Writes an extent at an address after all earlier ones.
    pub(super) fn write(&mut self, address: u64, extent: Extent) -> Result<(), Error> {
        assert!(address >= self.end, "addresses ascend");

        match extent {
            Extent::Gap(_) => {
                self.is_partial = true;
                Ok(())
            }
            Extent::Plain(bytes) => self.write_plain(address, &bytes),
            Extent::Block { encoded, value_bytes } => {
                self.end_block()?;
                self.value_bytes += value_bytes;
                self.end = address + value_bytes;
                self.database.put(self.end, self.log.seal(self.end, encoded.into())?)
            }
        }
    }

    fn write_plain(&mut self, mut address: u64, bytes: &[u8]) -> Result<(), Error> {
        self.value_bytes += bytes.len() as u64;
        for piece in bytes.chunks(BLOCK_BYTES_MAX) {
            let is_full =
                self.block.len() >= BLOCK_BYTES || self.block.len() + piece.len() > BLOCK_BYTES_MAX;
            if is_full || address != self.end {
                self.end_block()?;
            }
            self.block.extend_from_slice(piece);
            address += piece.len() as u64;
            self.end = address;
        }
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), Error> {
        if !self.block.is_empty() {
            let mut encoded = Vec::new();
            block::encode(&self.block, &mut encoded);
            self.database.put(self.end, self.log.seal(self.end, encoded)?)?;
            self.block.clear();
        }
        Ok(())
    }

    /// Commits the generation, with addresses up to `end`. It is deleted on drop unless it is then
    /// kept.
    pub(super) fn finish(mut self, end: u64, revision: u64) -> Result<Arc<Generation>, Error> {
        assert!(self.end <= end, "a generation covers the addresses of its values");

        self.end_block()?;
        let name = Name {
            addresses: self.start..end,
            value_bytes: self.value_bytes,
            revision,
            is_partial: self.is_partial,
        };
        self.database.commit(&name.to_string())?;
        self.temporary.is_kept.store(true, Ordering::Relaxed);
        self.log.generation(name, false)
    }
}

/// Appends the values of a checkpoint, a compaction or a snapshot to the log.
pub(crate) struct Appender {
    writer: Option<Writer>,
    appended: Appended,
    /// The reserved addresses that are not yet used.
    free: Range<u64>,
}

/// Durable generations that are not yet in a version. Their addresses stay reserved until this
/// value is dropped, so that no rewritten generation spans them.
pub(crate) struct Appended {
    log: Arc<ValueLog>,
    reserved: Vec<Range<u64>>,
    pub(crate) generations: Vec<Arc<Generation>>,
}

impl Drop for Appended {
    fn drop(&mut self) {
        for reserved in self.reserved.drain(..) {
            self.log.allocation.lock().reserved.remove(reserved);
        }
    }
}

impl Appender {
    pub(crate) fn new(log: &Arc<ValueLog>) -> Appender {
        let appended = Appended { log: log.clone(), reserved: Vec::new(), generations: Vec::new() };
        Appender { writer: None, appended, free: 0..0 }
    }

    /// Ensures that the next `bytes` get consecutive addresses, and returns the first.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<u64, Error> {
        if self.free.end - self.free.start < bytes {
            self.end_generation()?;

            let mut allocation = self.appended.log.allocation.lock();
            self.free = allocation.next..allocation.next + bytes + EXTRA_ADDRESSES;
            allocation.next = self.free.end;
            allocation.reserved.insert(self.free.clone());
            self.appended.reserved.push(self.free.clone());
        }
        Ok(self.free.start)
    }

    pub(crate) fn append_value(&mut self, value: &Bytes) -> Result<Pointer, Error> {
        let address = self.append(Extent::Plain(value.clone()))?;
        Ok(Pointer { address, bytes: value.len() as u32, crc: crc32c::crc32c(value) })
    }

    /// Appends an extent, and returns its address.
    pub(crate) fn append(&mut self, extent: Extent) -> Result<u64, Error> {
        let address = self.reserve(extent.value_bytes())?;
        if extent.value_bytes() == 0 {
            return Ok(address);
        }

        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(Writer::new(&self.appended.log, address)?),
        };
        self.free.start += extent.value_bytes();
        writer.write(address, extent)?;
        if self.free.start - writer.start >= GENERATION_BYTES {
            self.end_generation()?;
        }
        Ok(address)
    }

    fn end_generation(&mut self) -> Result<(), Error> {
        if let Some(writer) = self.writer.take() {
            self.appended.generations.push(writer.finish(self.free.start, 0)?);
        }
        Ok(())
    }

    /// Makes all values durable.
    pub(crate) fn finish(mut self) -> Result<Appended, Error> {
        self.end_generation()?;
        Ok(self.appended)
    }
}
