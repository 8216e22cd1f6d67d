//! Rows that have come to rest: the oldest sorted table moves into the durable one, in order.
//!
//! No durable map promises that so many writes survive a power cut as a whole. Nothing depends on it: the sorted
//! table stays, and hides what is below, until all of its rows are there. What must hold at each moment is the
//! [checksum](super::scrub) of the durable table, which can't be computed from rows of which nobody knows whether
//! they were written. So before some of them are, a note says what the table will hold behind them, in two places by
//! turns; after a start those that may not have been durable are written again.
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
const NOTES_AT: [u64; 2] = [0, 512];
const NOTE_FIELDS: usize = 5;
const NOTE_BYTES: usize = NOTE_FIELDS * 8 + 4;
/// So many bytes of blocks are moved under one note.
const STRETCH_BYTES: u64 = 512 << 10;
/// So many at most have to be written again after a start.
const FLUSH_BYTES: u64 = 16 << 20;
/// Rows are removed, and written, so many at a time; others get a chance in between.
const PIECE_ROWS: usize = 256;

/// How far a table is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    /// The table's last checkpoint.
    table: u64,
    /// Blocks that are durable below, and those that are there or about to be. None: the ranges that the table clears
    /// are about to be empty.
    flushed: u64,
    moved: u64,
    checksum: Checksum,
}

pub(crate) struct Settler {
    base: Arc<dyn OrderedTable>,
    pub(crate) scrubber: Scrubber,
    notes: Arc<dyn DiskFile>,
    /// Held while the rows and their checksum differ, and by the scrub while it compares them.
    writing: Mutex<()>,
}

impl Settler {
    pub(crate) fn open(disk: &dyn Disk, base: Arc<dyn OrderedTable>) -> Result<Settler, Error> {
        let notes = disk.open(PATH).map_err(Error::io(PATH))?;
        disk.sync_dir(DIR).map_err(Error::io(DIR))?;
        let scrubber = Scrubber::open(&*base)?;
        Ok(Settler { base, scrubber, notes, writing: Mutex::default() })
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One [step](Scrubber::step) of the scrub, between two writes.
    pub(crate) fn verify(&self) -> Result<Option<u64>, Error> {
        let _no_writes = self.writing();
        self.scrubber.step(&*self.base)
    }

    /// Makes the checksum that of the rows as they are. An interrupted move of the oldest table is done again, since
    /// its note counts on the old checksum and the old blocks.
    /// Returns whether the rows differed from the checksum; after an interrupted move that cannot be told.
    pub(crate) fn accept(&self, oldest: Option<&SsTable>) -> Result<bool, Error> {
        let (all, (number, expected)) = (keys::all_user(), self.scrubber.last());
        let found = Checksum::of_range(&*self.base, &all.from, &all.to)?;
        self.scrubber.settle(&*self.base, number, found)?;
        self.base.flush()?;
        match oldest {
            Some(oldest) if self.note_of(oldest)?.is_some() => {
                self.notes.set_bytes(0).map_err(Error::io(PATH))?;
                self.settle(oldest, || false).map(|_| false)
            }
            _ => Ok(found != expected),
        }
    }

    /// After a start: the durable table holds again what was last noted of it. Says whether anything was noted of the
    /// oldest table.
    pub(crate) fn resume(&self, oldest: Option<&Arc<SsTable>>) -> Result<bool, Error> {
        let Some(table) = oldest else { return Ok(false) };
        let Some(note) = self.note_of(table)? else { return Ok(false) };
        tracing::info!(table = table.name(), "going on with a move that was interrupted");
        if note.moved == 0 {
            self.clear(table)?;
        }
        self.write(self.rows(table, note.flushed, note.moved)?)?;
        self.scrubber.expect(note.checksum);
        Ok(true)
    }

    /// Moves a table; nothing older is left. False if it was interrupted: the next call goes on.
    pub(super) fn settle(&self, table: &SsTable, is_interrupted: impl Fn() -> bool) -> Result<bool, Error> {
        let mut note = match self.note_of(table)? {
            Some(note) => note,
            None => self.begin(table)?,
        };
        let blocks = table.blocks() as u64;
        while note.moved < blocks {
            if is_interrupted() {
                return Ok(false);
            }
            let to = (note.moved + 1..blocks).find(|to| between(table, note.moved, *to) >= STRETCH_BYTES);
            let to = to.unwrap_or(blocks);
            let rows = self.rows(table, note.moved, to)?;
            let _writing = self.writing();
            note.checksum += self.scrubber.difference(&*self.base, &rows)?;
            note.moved = to;
            self.note(&note)?;
            self.write(rows)?;
            self.scrubber.expect(note.checksum);
            if between(table, note.flushed, to) >= FLUSH_BYTES {
                self.base.flush()?;
                note.flushed = to;
            }
        }
        let marks = table.about().marks.iter();
        let marks = marks.map(|(group, mark)| Ok((keys::applied(*group), Some(mark.encode()?))));
        self.base.write(&marks.collect::<Result<Vec<Row>, Error>>()?)?;
        // Once the durable table says that it has the rows, nobody looks at the others again.
        if !mutant::is(Bug::NoTableFlush) {
            self.base.flush()?;
        }
        self.scrubber.settle(&*self.base, table.about().last, note.checksum)?;
        self.base.flush()?;
        Ok(true)
    }

    /// Notes what is left when the ranges are empty that the table clears, and empties them.
    fn begin(&self, table: &SsTable) -> Result<Note, Error> {
        let mut checksum = self.scrubber.last().1;
        let cleared = &table.about().cleared;
        for range in cleared {
            let old = Checksum::of_range(&*self.base, &keys::user(&range.from), &keys::user(&range.to))?;
            checksum = checksum.without(old);
        }
        let note = Note { table: table.about().last, flushed: 0, moved: 0, checksum };
        self.note(&note)?;
        if !cleared.is_empty() {
            let _writing = self.writing();
            self.scrubber.begin_again();
            self.clear(table)?;
            self.scrubber.expect(checksum);
        }
        Ok(note)
    }

    fn clear(&self, table: &SsTable) -> Result<(), Error> {
        for KeyRange { from, to } in &table.about().cleared {
            loop {
                let old = self.base.range(&keys::user(from), &keys::user(to), PIECE_ROWS, false)?;
                if old.is_empty() {
                    break;
                }
                let gone: Vec<Row> = old.into_iter().map(|(key, _)| (key, None)).collect();
                self.base.write(&gone)?;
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
        for piece in rows.chunks(PIECE_ROWS) {
            self.base.write(piece)?;
            std::thread::yield_now();
        }
        Ok(())
    }

    fn note_of(&self, table: &SsTable) -> Result<Option<Note>, Error> {
        let notes = self.notes()?.into_iter().flatten();
        Ok(notes.filter(|note| note.table == table.about().last).max_by_key(|note| note.moved))
    }

    /// Notes durably what is about to be so. The last note stays until this one is there.
    fn note(&self, note: &Note) -> Result<(), Error> {
        let Checksum { rows, hash } = note.checksum;
        let fields = [note.table, note.flushed, note.moved, rows, hash];
        let mut bytes: Vec<u8> = fields.iter().flat_map(|field| field.to_le_bytes()).collect();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let age = self.notes()?.map(|note| note.map(|note| (note.table, note.moved)));
        let at = NOTES_AT[usize::from(age[0] > age[1])];
        let written = self.notes.write_at(at, &bytes);
        written.and_then(|()| self.notes.sync_data()).map_err(Error::io(PATH))
    }

    fn notes(&self) -> Result<[Option<Note>; 2], Error> {
        let mut notes = [None; 2];
        for (note, at) in notes.iter_mut().zip(NOTES_AT) {
            let mut bytes = [0; NOTE_BYTES];
            self.notes.read_at(at, &mut bytes).map_err(Error::io(PATH))?;
            let (fields, crc) = bytes.split_at(NOTE_BYTES - 4);
            let field =
                |at: usize| fields[8 * at..].first_chunk().map_or(0, |field| u64::from_le_bytes(*field));
            if crc32c::crc32c(fields).to_le_bytes() == crc && field(0) > 0 {
                let checksum = Checksum { rows: field(3), hash: field(4) };
                *note = Some(Note { table: field(0), flushed: field(1), moved: field(2), checksum });
            }
        }
        Ok(notes)
    }
}

/// The bytes of some blocks.
fn between(table: &SsTable, from: u64, to: u64) -> u64 {
    table.block_offset(to as usize) - table.block_offset(from as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{disk::sim::SimDisk, table::memory_table::MemoryTable};

    fn settler(disk: &SimDisk) -> Settler {
        disk.create_dir(DIR).expect("a directory");
        Settler::open(disk, Arc::new(MemoryTable::new(disk))).expect("it opens")
    }

    fn note(moved: u64) -> Note {
        Note { table: 7, flushed: 3, moved, checksum: Checksum { rows: moved, hash: 5 } }
    }

    fn last(settler: &Settler) -> Option<Note> {
        settler.notes().expect("they read").into_iter().flatten().max_by_key(|note| note.moved)
    }

    #[test]
    fn the_last_note_counts_and_the_one_before_it_stays() {
        let disk = SimDisk::new(1);
        let settler = settler(&disk);
        assert_eq!(last(&settler), None);
        for moved in [10, 20, 30] {
            settler.note(&note(moved)).expect("it is noted");
            assert_eq!(last(&settler), Some(note(moved)));
        }
        disk.flip_bit(PATH, NOTES_AT[0], 0);
        assert_eq!(last(&settler), Some(note(20)));
    }

    #[test]
    fn a_note_is_what_it_was() {
        let disk = SimDisk::new(1);
        settler(&disk).note(&note(10)).expect("it is noted");
        let golden = crate::tests::golden::check("settling-1.bin", &disk.content(PATH));
        disk.replace(PATH, Some(golden));
        assert_eq!(last(&settler(&disk)), Some(note(10)));
    }
}
