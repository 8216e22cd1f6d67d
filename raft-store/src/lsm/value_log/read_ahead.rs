//! Read-ahead for the values of a snapshot or a backup.
//!
//! Opening a generation takes a dozen dependent reads and syncs, and sled then reads one leaf at a time. So a single
//! reader would mostly wait for the disk. Here, several threads read the next batches, which are consumed in order.

use std::{collections::VecDeque, ops::Range, panic::resume_unwind};

use bytes::Bytes;

use super::{Addresses, DIR, Pointer, Reader};
use crate::{
    Error,
    threads::{self, JoinHandle},
};

const BATCH_BYTES: u64 = 1 << 20;
/// The batches in flight. Each keeps a generation open, and the smallest default cache holds this many.
const BATCHES_AHEAD: usize = 4;

/// The bytes at a set of addresses, in ascending order. After an error, it must not be used again.
pub(crate) struct ReadAhead {
    reader: Reader,
    batches: Box<dyn Iterator<Item = Vec<Range<u64>>> + Send>,
    in_flight: VecDeque<JoinHandle<Result<Vec<u8>, Error>>>,
    /// The unconsumed part of the current batch.
    batch: Bytes,
}

impl ReadAhead {
    pub(crate) fn new(reader: Reader, addresses: Addresses) -> ReadAhead {
        let batches = Box::new(batches(addresses));
        ReadAhead { reader, batches, in_flight: VecDeque::new(), batch: Bytes::new() }
    }

    /// Returns the next bytes, at most `limit` of them, or `None` at the end.
    pub(crate) fn next(&mut self, limit: usize) -> Result<Option<Bytes>, Error> {
        if self.batch.is_empty() {
            self.spawn_readers()?;
            let Some(reader) = self.in_flight.pop_front() else { return Ok(None) };
            self.batch = reader.join().unwrap_or_else(|panic| resume_unwind(panic))?.into();
            self.spawn_readers()?;
        }
        Ok(Some(self.batch.split_to(limit.min(self.batch.len()))))
    }

    /// Reads and verifies the value of a pointer, which must point to the next bytes.
    pub(crate) fn value(&mut self, pointer: Pointer) -> Result<Bytes, Error> {
        let bytes = pointer.bytes as usize;
        let mut value = Vec::with_capacity(bytes);
        while value.len() < bytes
            && let Some(piece) = self.next(bytes - value.len())?
        {
            value.extend_from_slice(&piece);
        }
        self.reader.verified(pointer, value)
    }

    fn spawn_readers(&mut self) -> Result<(), Error> {
        while self.in_flight.len() < BATCHES_AHEAD
            && let Some(batch) = self.batches.next()
        {
            let mut reader = Reader::new(self.reader.log.clone(), self.reader.version.clone());
            let read = move || {
                let mut bytes = Vec::with_capacity(BATCH_BYTES as usize);
                batch.into_iter().try_for_each(|range| reader.append_to(&mut bytes, range)).map(|()| bytes)
            };
            self.in_flight.push_back(threads::spawn("read-ahead", read).map_err(Error::io(DIR))?);
        }
        Ok(())
    }
}

impl Drop for ReadAhead {
    /// Waits for the readers, because they keep generations open.
    fn drop(&mut self) {
        if !self.in_flight.is_empty() {
            crate::blocking(|| self.in_flight.drain(..).for_each(|reader| drop(reader.join())));
        }
    }
}

/// Divides the addresses into batches of [`BATCH_BYTES`]; the last may be smaller.
fn batches(addresses: Addresses) -> impl Iterator<Item = Vec<Range<u64>>> {
    let mut ranges = addresses.into_iter().peekable();
    std::iter::from_fn(move || {
        let (mut batch, mut left) = (Vec::new(), BATCH_BYTES);
        while left > 0
            && let Some(range) = ranges.peek_mut()
        {
            let bytes = left.min(range.end - range.start);
            batch.push(range.start..range.start + bytes);
            range.start += bytes;
            left -= bytes;
            ranges.next_if(Range::is_empty);
        }
        (!batch.is_empty()).then_some(batch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::value_log::count;

    #[test]
    fn batches_are_full_and_cover_the_addresses_in_order() {
        let addresses = Addresses::from_iter([5..15, 20..2 * BATCH_BYTES + 20, 1 << 40..(1 << 40) + 7]);
        let batches: Vec<_> = batches(addresses.clone()).collect();
        assert!(batches.iter().cloned().map(count).eq([BATCH_BYTES, BATCH_BYTES, 17]));
        assert!(batches.concat().is_sorted_by_key(|range| range.start));
        assert_eq!(Addresses::from_iter(batches.concat()), addresses);
    }
}
