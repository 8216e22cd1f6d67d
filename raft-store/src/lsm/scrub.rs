//! The checksum of the base table, and its incremental verification.
//!
//! The checksum is a row count and a sum of row hashes. Both are additive, so updating it costs one lookup of each
//! replaced row. It is stored in the base table with the number of the last migrated checkpoint, and during a migration
//! also in the [intent](super::migrate), so it is valid after a power cut at any point. A small table is verified when
//! it is opened, a large one by the [scrub](crate::scrub).
//!
//! The checksum is computed from the table's contents before and after each write, never from a writer's `is_new` hint:
//! a wrong hint would be the same on all members, and would make all of them look damaged at once.

use std::{
    ops::AddAssign,
    sync::{Mutex, MutexGuard, PoisonError},
};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{KeyRange, OrderedTable, Row};
use crate::{Error, codec, keys};

/// A table with at most this many rows is fully verified when it is opened.
const ROWS_AT_OPENING_MAX: u64 = 10_000;
/// The corresponding limit after an interrupted migration, which may indicate a power cut.
const ROWS_AFTER_INTERRUPTION_MAX: u64 = 500_000;
/// Rows per read.
const BATCH_ROWS: usize = 128;

/// The checksum of a set of rows, or a difference between two. All arithmetic wraps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub(crate) rows: u64,
    pub(crate) hash: u64,
}

impl Checksum {
    fn row(key: &[u8], value_hash: u64) -> Checksum {
        Checksum { rows: 1, hash: xxh3_64_with_seed(key, value_hash) }
    }

    pub(crate) fn without(self, other: Checksum) -> Checksum {
        Checksum { rows: self.rows.wrapping_sub(other.rows), hash: self.hash.wrapping_sub(other.hash) }
    }

    /// Computes the checksum of a range of the table.
    pub(crate) fn of_range(base: &dyn OrderedTable, from: &[u8], to: &[u8]) -> Result<Checksum, Error> {
        let (mut sum, mut from) = (Checksum::default(), from.to_vec());
        while let (Some(next), _) = read_batch(base, &from, to, &mut sum)? {
            from = next;
        }
        Ok(sum)
    }
}

impl AddAssign for Checksum {
    fn add_assign(&mut self, other: Checksum) {
        self.rows = self.rows.wrapping_add(other.rows);
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

/// Adds the next batch of rows to `sum`. Returns the key to continue from and the bytes read.
fn read_batch(
    base: &dyn OrderedTable,
    from: &[u8],
    to: &[u8],
    sum: &mut Checksum,
) -> Result<(Option<Vec<u8>>, u64), Error> {
    let rows = base.range(from, to, BATCH_ROWS, false)?;
    for (key, value) in &rows {
        *sum += Checksum::row(key, xxh3_64(value));
    }
    let bytes = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
    let last = rows.into_iter().nth(BATCH_ROWS - 1);
    Ok((last.map(|(key, _)| [&key[..], &[0]].concat()), bytes))
}

/// The expected checksum of the base table, and the progress of its verification.
pub(crate) struct Scrubber {
    state: Mutex<Expectation>,
}

struct Expectation {
    /// The number of the last migrated checkpoint.
    number: u64,
    expected: Checksum,
    /// `None` once all rows are verified.
    progress: Option<Progress>,
}

struct Progress {
    from: Vec<u8>,
    found: Checksum,
}

impl Progress {
    fn new() -> Progress {
        Progress { from: keys::all_user().from, found: Checksum::default() }
    }
}

/// The stored form: checkpoint number, rows, hash.
type Stored = (u64, u64, u64);

impl Expectation {
    fn write(&self, base: &dyn OrderedTable) -> Result<(), Error> {
        let stored: Stored = (self.number, self.expected.rows, self.expected.hash);
        let encoded = codec::encode(&stored).map_err(|error| Error::Tables(error.to_string()))?;
        base.write(&[(keys::CHECKSUM.to_vec(), Some(encoded.into()))])
    }
}

impl Scrubber {
    pub(crate) fn open(base: &dyn OrderedTable) -> Result<Scrubber, Error> {
        let unreadable = |error| Error::Tables(format!("cannot decode the checksum: {error}"));
        let stored = base.get(keys::CHECKSUM)?;
        let stored: Option<Stored> =
            stored.map(|stored| codec::decode(&stored).map_err(unreadable)).transpose()?;
        let (number, rows, hash) = stored.unwrap_or_default();
        let (expected, progress) = (Checksum { rows, hash }, Some(Progress::new()));
        Ok(Scrubber { state: Mutex::new(Expectation { number, expected, progress }) })
    }

    fn lock(&self) -> MutexGuard<'_, Expectation> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of the last migrated checkpoint, and the expected checksum.
    pub(crate) fn last(&self) -> (u64, Checksum) {
        let state = self.lock();
        (state.number, state.expected)
    }

    /// Computes how writing `rows` will change the checksum. Call it before they are written.
    pub(super) fn difference(&self, base: &dyn OrderedTable, rows: &[Row]) -> Result<Checksum, Error> {
        let old = base.value_hashes(&rows.iter().map(|(key, _)| &key[..]).collect::<Vec<_>>())?;
        let mut state = self.lock();
        let mut all = Checksum::default();
        for ((key, value), old) in rows.iter().zip(old) {
            let new = value.as_ref().map(|value| Checksum::row(key, xxh3_64(value))).unwrap_or_default();
            let difference = new.without(old.map(|hash| Checksum::row(key, hash)).unwrap_or_default());
            all += difference;
            if let Some(progress) = state.progress.as_mut().filter(|progress| *key < progress.from) {
                progress.found += difference;
            }
        }
        Ok(all)
    }

    /// Sets the expected checksum in memory, during a migration.
    pub(crate) fn expect(&self, expected: Checksum) {
        self.lock().expected = expected;
    }

    /// Sets the checkpoint number and the expected checksum, and writes them to the table.
    pub(crate) fn persist(
        &self,
        base: &dyn OrderedTable,
        number: u64,
        expected: Checksum,
    ) -> Result<(), Error> {
        let mut state = self.lock();
        (state.number, state.expected) = (number, expected);
        state.write(base)
    }

    /// Restarts the verification from the first row.
    pub(crate) fn restart(&self) {
        self.lock().progress = Some(Progress::new());
    }

    /// Verifies a small table at startup. A large one is left to [`step`](Scrubber::step).
    pub(crate) fn opened(&self, base: &dyn OrderedTable, was_interrupted: bool) -> Result<(), Error> {
        let is_there =
            |range: KeyRange| Ok::<_, Error>(!base.range(&range.from, &range.to, 1, false)?.is_empty());
        if self.last().0 == 0
            && !was_interrupted
            && (is_there(keys::all_applied())? || is_there(keys::all_user())?)
        {
            return Err(Error::RowsLost("the checksum is missing".to_owned()));
        }
        let rows_max = if was_interrupted { ROWS_AFTER_INTERRUPTION_MAX } else { ROWS_AT_OPENING_MAX };
        if self.last().1.rows <= rows_max {
            self.verify_all(base)?;
        }
        Ok(())
    }

    /// Compares all rows with the checksum now.
    pub(crate) fn verify_all(&self, base: &dyn OrderedTable) -> Result<(), Error> {
        self.restart();
        while self.step(base)?.is_some() {}
        Ok(())
    }

    /// Verifies the next batch and returns its size in bytes, or `None` if the pass is complete. The caller must
    /// exclude concurrent writes.
    pub(crate) fn step(&self, base: &dyn OrderedTable) -> Result<Option<u64>, Error> {
        let mut state = self.lock();
        let expected = state.expected;
        let Some(progress) = &mut state.progress else { return Ok(None) };
        let (next, bytes) = read_batch(base, &progress.from, &keys::all_user().to, &mut progress.found)?;
        if let Some(next) = next {
            progress.from = next;
            return Ok(Some(bytes));
        }
        let found = progress.found;
        state.progress = None;
        if found == expected {
            return Ok(Some(bytes));
        }
        Err(Error::RowsLost(if found.rows == expected.rows {
            format!("some of {} rows have changed", expected.rows)
        } else {
            format!("{} rows were written, but {} were found", expected.rows, found.rows)
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use bytes::Bytes;
    use openraft::{
        Membership,
        type_config::alias::{LogIdOf, StoredMembershipOf},
    };

    use super::*;
    use crate::{
        disk::sim::SimDisk,
        lsm::{Watermark, checkpoint::read_watermarks, memory_table::MemoryTable},
        types::{Member, Types},
    };

    /// A watermark, a row and the checksum, each under its key.
    #[test]
    fn base_table_records_match_the_golden_file() {
        let leader_id = openraft::impls::leader_id_adv::LeaderId { term: 3, node_id: 2 };
        let applied = Some(LogIdOf::<Types> { leader_id, index: 9 });
        let member = Member { peer_address: "peer:1".to_owned(), api_address: "api:2".to_owned() };
        let nodes: BTreeMap<u64, Member> = [(2, member)].into();
        let membership = Membership::new(vec![[2].into()], nodes).expect("a membership");
        let membership = Arc::new(StoredMembershipOf::<Types>::new(applied, membership));
        let watermark = Watermark { applied, membership, installed: Some(5), is_metadata_only: false };

        let new = MemoryTable::new(&SimDisk::new(1));
        let rows = [
            (keys::applied(7), Some(watermark.encode().expect("it encodes"))),
            (keys::user(b"key"), Some(Bytes::from_static(b"value"))),
        ];
        new.write(&rows).expect("it writes");
        let user = keys::all_user();
        let checksum = Checksum::of_range(&new, &user.from, &user.to).expect("it reads");
        Scrubber::open(&new).expect("it opens").persist(&new, 4, checksum).expect("it writes");
        let written = new.range(&[], &[255], 10, false).expect("it reads");
        let written: Vec<(Vec<u8>, Vec<u8>)> =
            written.into_iter().map(|(key, value)| (key, value.to_vec())).collect();
        let written = bincode::serialize(&written).expect("it encodes");
        let golden = crate::tests::golden::check("table-records-1.bin", &written);

        let old = MemoryTable::new(&SimDisk::new(1));
        for (key, value) in bincode::deserialize::<Vec<(Vec<u8>, Vec<u8>)>>(&golden).expect("rows") {
            old.write(&[(key, Some(Bytes::from(value)))]).expect("it writes");
        }
        assert_eq!(read_watermarks(&old).expect("they decode").get(&7), Some(&watermark));
        let scrubber = Scrubber::open(&old).expect("it opens");
        assert_eq!(scrubber.last(), (4, checksum));
        scrubber.opened(&old, false).expect("the rows have their checksum");
    }
}
