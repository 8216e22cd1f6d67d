//! Read-ahead for the values of a snapshot.
//!
//! A group has a small part of every generation, and opening one takes a dozen dependent reads and syncs. So a single
//! reader would mostly wait for the disk. Here, several threads read the next batches, which are consumed in order.

use std::{collections::VecDeque, ops::Range, panic::resume_unwind, thread};

use super::{Addresses, DIR, Reader};
use crate::Error;

const BATCH_BYTES: u64 = 1 << 20;
/// The batches in flight. Each keeps a generation open, and the smallest default cache holds this many.
const BATCHES_AHEAD: usize = 4;

impl Reader {
    /// Passes the bytes at these addresses to `consume`, in ascending order.
    pub(crate) fn read_ahead<E: From<Error>>(
        &self,
        addresses: Addresses,
        mut consume: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        thread::scope(|scope| {
            let spawn = |batch| {
                let thread = thread::Builder::new().name("read-ahead".to_owned());
                thread.spawn_scoped(scope, || self.read_batch(batch)).map_err(Error::io(DIR))
            };
            let mut readers = batches(addresses).map(spawn);
            let mut in_flight: VecDeque<_> = readers.by_ref().take(BATCHES_AHEAD).collect();
            while let Some(reader) = in_flight.pop_front() {
                let bytes = reader?.join().unwrap_or_else(|panic| resume_unwind(panic))?;
                in_flight.extend(readers.next());
                consume(&bytes)?;
            }
            Ok(())
        })
    }

    fn read_batch(&self, batch: Vec<Range<u64>>) -> Result<Vec<u8>, Error> {
        let mut reader = Reader::new(self.log.clone(), self.version.clone());
        let mut bytes = Vec::with_capacity(BATCH_BYTES as usize);
        batch.into_iter().try_for_each(|range| reader.append_to(&mut bytes, range))?;
        Ok(bytes)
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
