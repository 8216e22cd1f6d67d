//! Writing generations.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;

use super::{DIR, Generation, NEW, NewDatabase, Owned, Pointer, ValueLog};
use crate::{
    Error,
    lsm::{Stored, Value},
};

/// A block ends with the value that crosses this size, so the adjacent rows of a run are compressed together.
const BLOCK_BYTES: usize = 16 << 10;
/// Values are split to keep a block below this size. sled reads eight blocks at a time, so a huge one would make its
/// neighbours slow.
const BLOCK_BYTES_MAX: usize = 32 << 10;
/// A generation ends with the value that crosses this size. sled keeps all of it in memory while it is written.
pub(super) const GENERATION_BYTES: u64 = 32 << 20;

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
}

impl Writer {
    /// Starts a generation whose addresses begin at `start`.
    pub(super) fn new(log: &Arc<ValueLog>, start: u64) -> Result<Writer, Error> {
        let temporary = log.owned(format!("{NEW}{}", log.next_new.fetch_add(1, Ordering::Relaxed)), false);
        let (database, block) = (log.databases.create(&temporary.name)?, Vec::with_capacity(BLOCK_BYTES_MAX));
        Ok(Writer { log: log.clone(), database, temporary, start, block, end: start, value_bytes: 0 })
    }

    /// Writes bytes at an address after all earlier ones.
    pub(super) fn write(&mut self, mut address: u64, bytes: &[u8]) -> Result<(), Error> {
        for piece in bytes.chunks(BLOCK_BYTES_MAX) {
            let is_full = self.block.len() >= BLOCK_BYTES || self.block.len() + piece.len() > BLOCK_BYTES_MAX;
            if is_full || address != self.end {
                self.end_block()?;
            }
            self.block.extend_from_slice(piece);
            address += piece.len() as u64;
            self.end = address;
        }
        self.value_bytes += bytes.len() as u64;
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), Error> {
        if !self.block.is_empty() {
            self.database.put(self.end, self.log.encode(self.end, &self.block)?)?;
            self.block.clear();
        }
        Ok(())
    }

    /// Commits the generation, with addresses up to `end`. It is deleted on drop unless it is then kept.
    pub(super) fn finish(mut self, end: u64) -> Result<Arc<Generation>, Error> {
        self.end_block()?;
        self.database.commit(&Generation::name(&(self.start..end), self.value_bytes))?;
        self.temporary.is_kept.store(true, Ordering::Relaxed);
        self.log.generation(self.start..end, self.value_bytes, false)
    }
}

/// Appends the values of a checkpoint or a snapshot to the log.
pub(crate) struct Appender {
    writer: Option<Writer>,
    appended: Appended,
    next: u64,
}

/// Durable generations that are not yet in a version. Their addresses stay reserved until this value is dropped, so
/// that no rewritten generation spans them.
pub(crate) struct Appended {
    log: Arc<ValueLog>,
    reserved: Range<u64>,
    pub(crate) generations: Vec<Arc<Generation>>,
}

impl Drop for Appended {
    fn drop(&mut self) {
        if !self.reserved.is_empty() {
            self.log.allocation().reserved.remove(self.reserved.clone());
        }
    }
}

impl Appender {
    /// Reserves the addresses for this many bytes.
    pub(crate) fn new(log: &Arc<ValueLog>, bytes: u64) -> Appender {
        let mut allocation = log.allocation();
        let reserved = allocation.next..allocation.next + bytes;
        allocation.next = reserved.end;
        if !reserved.is_empty() {
            allocation.reserved.insert(reserved.clone());
        }
        let next = reserved.start;
        Appender {
            writer: None,
            appended: Appended { log: log.clone(), reserved, generations: Vec::new() },
            next,
        }
    }

    /// The addresses of the bytes that were appended.
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.appended.reserved.start..self.next
    }

    /// Returns the form in which an SSTable stores the value of a row, and appends the value if it is separated.
    pub(crate) fn store(&mut self, key: &[u8], value: Bytes) -> Result<Stored, Error> {
        if value.is_empty() || !self.appended.log.is_separated(key) {
            return Ok(Stored::Inline(Value::Bytes(value)));
        }
        let pointer = Pointer { address: self.next, bytes: value.len() as u32, crc: crc32c::crc32c(&value) };
        self.append(&value)?;
        Ok(Stored::Separated(pointer))
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let end = self.next + bytes.len() as u64;
        if end > self.appended.reserved.end {
            return Err(Error::io(DIR)(std::io::Error::other("more values than were announced")));
        }
        if bytes.is_empty() {
            return Ok(());
        }
        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(Writer::new(&self.appended.log, self.next)?),
        };
        writer.write(self.next, bytes)?;
        self.next = end;
        if writer.value_bytes >= GENERATION_BYTES { self.end_generation() } else { Ok(()) }
    }

    fn end_generation(&mut self) -> Result<(), Error> {
        if let Some(writer) = self.writer.take() {
            self.appended.generations.push(writer.finish(self.next)?);
        }
        Ok(())
    }

    /// Makes all values durable.
    pub(crate) fn finish(mut self) -> Result<Appended, Error> {
        self.end_generation()?;
        Ok(self.appended)
    }
}
