//! Migration of the oldest SSTable into the base table, the last level of the LSM tree.
//!
//! The base table cannot write that many rows atomically across a power cut, and does not need to: the SSTable stays in
//! place and shadows the base table until all of its rows are durable there.
//!
//! Invariant: after recovery the [checksum](super::scrub) of the base table matches its rows. It cannot be computed
//! while it is unknown which writes survived, so migration uses an intent log. Before each chunk of rows is written, a
//! synced *intent* records the progress and the checksum after that chunk. Recovery rewrites the rows that may not have
//! been durable. Intents alternate between two slots, so a torn write leaves the previous one intact.
//!
//! ```text
//! byte 0, 512:  table u64 | flushed blocks u64 | moved blocks u64 | checksum: rows u64, hash u64 |
//!               crc32c of the above u32
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{
    KeyRange, OrderedTable, Row,
    scrub::{Checksum, Scrubber},
    sstable::SsTable,
    table_set::DIR,
};
use crate::{
    Error,
    disk::{Disk, DiskFile},
    keys,
    mutant::{self, Bug},
};

const PATH: &str = "sorted/settling";
const SLOT_OFFSETS: [u64; 2] = [0, 512];
const INTENT_FIELDS: usize = 5;
const INTENT_BYTES: usize = INTENT_FIELDS * 8 + 4;
/// Bytes of SSTable blocks that one intent covers.
const CHUNK_BYTES: u64 = 512 << 10;
/// The base table is flushed after this many bytes, which bounds the work of recovery.
const FLUSH_BYTES: u64 = 16 << 20;
/// Rows are deleted and written in batches of this size, so that other threads can run in between.
const BATCH_ROWS: usize = 256;

/// The progress of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Intent {
    /// Identifies the table by its last checkpoint number.
    table: u64,
    /// `flushed` blocks are durable in the base table, and `moved` blocks are written or about to be. If `moved` is 0,
    /// the table's range tombstones are being applied.
    flushed: u64,
    moved: u64,
    checksum: Checksum,
}

pub(crate) struct Migrator {
    base: Arc<dyn OrderedTable>,
    pub(crate) scrubber: Scrubber,
    intents: Arc<dyn DiskFile>,
    /// Held while the rows and their checksum disagree, and by the scrub while it compares them.
    writing: Mutex<()>,
}

impl Migrator {
    pub(crate) fn open(disk: &dyn Disk, base: Arc<dyn OrderedTable>) -> Result<Migrator, Error> {
        let intents = disk.open(PATH).map_err(Error::io(PATH))?;
        disk.sync_dir(DIR).map_err(Error::io(DIR))?;
        let scrubber = Scrubber::open(&*base)?;
        Ok(Migrator { base, scrubber, intents, writing: Mutex::default() })
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one [step](Scrubber::step) of the scrub, excluding concurrent writes.
    pub(crate) fn verify(&self) -> Result<Option<u64>, Error> {
        let _no_writes = self.writing();
        self.scrubber.step(&*self.base)
    }

    /// Resets the checksum to match the current rows, for a salvage. An interrupted migration of the oldest table is
    /// restarted, since its intent refers to the old checksum and blocks. Returns whether the rows differed from the
    /// checksum; after an interrupted migration that is unknown, and the result is false.
    pub(crate) fn accept(&self, oldest: Option<&SsTable>) -> Result<bool, Error> {
        let (all, (number, expected)) = (keys::all_user(), self.scrubber.last());
        let found = Checksum::of_range(&*self.base, &all.from, &all.to)?;
        self.scrubber.persist(&*self.base, number, found)?;
        self.base.flush()?;
        match oldest {
            Some(oldest) if self.intent_for(oldest)?.is_some() => {
                self.intents.set_bytes(0).map_err(Error::io(PATH))?;
                self.migrate(oldest, || false).map(|_| false)
            }
            _ => Ok(found != expected),
        }
    }

    /// Recovery: redoes the writes of the last intent. Returns whether the oldest table was being migrated.
    pub(crate) fn resume(&self, oldest: Option<&Arc<SsTable>>) -> Result<bool, Error> {
        let Some(table) = oldest else { return Ok(false) };
        let Some(intent) = self.intent_for(table)? else { return Ok(false) };
        tracing::info!(table = table.name(), "resuming an interrupted migration into sled");
        if intent.moved == 0 {
            self.clear(table)?;
        }
        self.write(self.rows(table, intent.flushed, intent.moved)?)?;
        self.scrubber.expect(intent.checksum);
        Ok(true)
    }

    /// Migrates a table, which must be the oldest. Returns false if interrupted; the next call resumes.
    pub(super) fn migrate(&self, table: &SsTable, is_interrupted: impl Fn() -> bool) -> Result<bool, Error> {
        let mut intent = match self.intent_for(table)? {
            Some(intent) => intent,
            None => self.begin(table)?,
        };
        let blocks = table.blocks() as u64;
        while intent.moved < blocks {
            if is_interrupted() {
                return Ok(false);
            }
            let to =
                (intent.moved + 1..blocks).find(|to| stored_bytes(table, intent.moved, *to) >= CHUNK_BYTES);
            let to = to.unwrap_or(blocks);
            let rows = self.rows(table, intent.moved, to)?;
            let _writing = self.writing();
            intent.checksum += self.scrubber.difference(&*self.base, &rows)?;
            intent.moved = to;
            self.write_intent(&intent)?;
            self.write(rows)?;
            self.scrubber.expect(intent.checksum);
            if stored_bytes(table, intent.flushed, to) >= FLUSH_BYTES {
                self.base.flush()?;
                intent.flushed = to;
            }
        }
        let watermarks = table.properties().watermarks.iter();
        let watermarks =
            watermarks.map(|(group, watermark)| Ok((keys::applied(*group), Some(watermark.encode()?))));
        self.base.write(&watermarks.collect::<Result<Vec<Row>, Error>>()?)?;
        // The rows must be durable before the checksum record, after which recovery discards the SSTable.
        if !mutant::is(Bug::NoTableFlush) {
            self.base.flush()?;
        }
        self.scrubber.persist(&*self.base, table.properties().last, intent.checksum)?;
        self.base.flush()?;
        Ok(true)
    }

    /// Writes the first intent, with the checksum after the table's range tombstones, and then applies those.
    fn begin(&self, table: &SsTable) -> Result<Intent, Error> {
        let mut checksum = self.scrubber.last().1;
        let cleared = &table.properties().cleared;
        for range in cleared {
            let old = Checksum::of_range(&*self.base, &keys::user(&range.from), &keys::user(&range.to))?;
            checksum = checksum.without(old);
        }
        let intent = Intent { table: table.properties().last, flushed: 0, moved: 0, checksum };
        self.write_intent(&intent)?;
        if !cleared.is_empty() {
            let _writing = self.writing();
            self.scrubber.restart();
            self.clear(table)?;
            self.scrubber.expect(checksum);
        }
        Ok(intent)
    }

    fn clear(&self, table: &SsTable) -> Result<(), Error> {
        for KeyRange { from, to } in &table.properties().cleared {
            loop {
                let old = self.base.range(&keys::user(from), &keys::user(to), BATCH_ROWS, false)?;
                if old.is_empty() {
                    break;
                }
                let deletions: Vec<Row> = old.into_iter().map(|(key, _)| (key, None)).collect();
                self.base.write(&deletions)?;
            }
        }
        self.base.flush()
    }

    fn rows(&self, table: &SsTable, from: u64, to: u64) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        for block in from..to {
            rows.extend(table.block(block as usize)?.iter().map(|row| (keys::user(&row.key), row.value())));
        }
        Ok(rows)
    }

    fn write(&self, rows: Vec<Row>) -> Result<(), Error> {
        for batch in rows.chunks(BATCH_ROWS) {
            self.base.write(batch)?;
            std::thread::yield_now();
        }
        Ok(())
    }

    fn intent_for(&self, table: &SsTable) -> Result<Option<Intent>, Error> {
        let intents = self.intents()?.into_iter().flatten();
        Ok(intents.filter(|intent| intent.table == table.properties().last).max_by_key(|intent| intent.moved))
    }

    /// Durably writes an intent into the older slot.
    fn write_intent(&self, intent: &Intent) -> Result<(), Error> {
        let Checksum { rows, hash } = intent.checksum;
        let fields = [intent.table, intent.flushed, intent.moved, rows, hash];
        let mut bytes: Vec<u8> = fields.iter().flat_map(|field| field.to_le_bytes()).collect();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let age = self.intents()?.map(|intent| intent.map(|intent| (intent.table, intent.moved)));
        let at = SLOT_OFFSETS[usize::from(age[0] > age[1])];
        let written = self.intents.write_at(at, &bytes);
        written.and_then(|()| self.intents.sync_data()).map_err(Error::io(PATH))
    }

    fn intents(&self) -> Result<[Option<Intent>; 2], Error> {
        let mut intents = [None; 2];
        for (intent, at) in intents.iter_mut().zip(SLOT_OFFSETS) {
            let mut bytes = [0; INTENT_BYTES];
            self.intents.read_at(at, &mut bytes).map_err(Error::io(PATH))?;
            let (fields, crc) = bytes.split_at(INTENT_BYTES - 4);
            let field =
                |at: usize| fields[8 * at..].first_chunk().map_or(0, |field| u64::from_le_bytes(*field));
            if crc32c::crc32c(fields).to_le_bytes() == crc && field(0) > 0 {
                let checksum = Checksum { rows: field(3), hash: field(4) };
                *intent = Some(Intent { table: field(0), flushed: field(1), moved: field(2), checksum });
            }
        }
        Ok(intents)
    }
}

/// The stored size of the blocks `from..to`.
fn stored_bytes(table: &SsTable, from: u64, to: u64) -> u64 {
    table.block_offset(to as usize) - table.block_offset(from as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{disk::sim::SimDisk, lsm::memory_table::MemoryTable};

    fn migrator(disk: &SimDisk) -> Migrator {
        disk.create_dir(DIR).expect("a directory");
        Migrator::open(disk, Arc::new(MemoryTable::new(disk))).expect("it opens")
    }

    fn intent(moved: u64) -> Intent {
        Intent { table: 7, flushed: 3, moved, checksum: Checksum { rows: moved, hash: 5 } }
    }

    fn last(migrator: &Migrator) -> Option<Intent> {
        migrator.intents().expect("they read").into_iter().flatten().max_by_key(|intent| intent.moved)
    }

    #[test]
    fn a_damaged_intent_falls_back_to_the_previous_one() {
        let disk = SimDisk::new(1);
        let migrator = migrator(&disk);
        assert_eq!(last(&migrator), None);
        for moved in [10, 20, 30] {
            migrator.write_intent(&intent(moved)).expect("it is written");
            assert_eq!(last(&migrator), Some(intent(moved)));
        }
        disk.flip_bit(PATH, SLOT_OFFSETS[0], 0);
        assert_eq!(last(&migrator), Some(intent(20)));
    }

    #[test]
    fn an_intent_matches_the_golden_file() {
        let disk = SimDisk::new(1);
        migrator(&disk).write_intent(&intent(10)).expect("it is written");
        let golden = crate::tests::golden::check("settling-1.bin", &disk.content(PATH));
        disk.replace(PATH, Some(golden));
        assert_eq!(last(&migrator(&disk)), Some(intent(10)));
    }
}
