//! Writes an SSTable together with the generations that it points into, and gathers the pieces of
//! each series.
//!
//! A *series* is the separated rows whose keys differ only in their last eight bytes, such as the
//! history of a run. A *piece* is a part of a series that is contiguous in the value log. Each
//! checkpoint adds a piece to every series that has grown, and reading a piece may have to open a
//! database. So:
//!
//! 1. Every value is appended to the value log at its first checkpoint.
//! 2. If its piece is small, and neither begins nor ends the series, the SSTable also holds a copy,
//!    which reads use.
//! 3. Compaction brings those copies together. Once they reach [`PIECE_BYTES_MIN`], or lie between
//!    two pieces without copies, it appends them to the value log as one piece, and keeps only the
//!    pointers, and the addresses from which the values came.
//!
//! Gathering reads no generation and looks nothing up. A series that spans at most two checkpoints
//! is never copied.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Stored, Tables, Write,
    pointer::Pointer,
    sstable::{Properties, SsTable, Writer},
    table_set::NewFile,
    value_log::{Appended, Appender, ValueLog},
};
use crate::Error;

/// A piece of this size is worth the opening of a database. At most one smaller piece lies between
/// two such pieces, so a read opens at most one database for each half of this size, apart from
/// those at its ends.
const PIECE_BYTES_MIN: usize = 512 << 10;

pub(crate) struct TableBuilder {
    table: Writer,
    log: Arc<ValueLog>,
    values: Appender,
    /// The key prefix of the current series.
    series: Vec<u8>,
    /// Whether the row before `piece` belongs to the series, and has no copy.
    follows_pointer: bool,
    /// Adjacent rows of the series that wait for the decision whether they keep a copy.
    piece: Vec<PendingRow>,
    /// The size of the current piece, including the rows that were written when it became large.
    piece_bytes: usize,
}

struct PendingRow {
    key: Vec<u8>,
    value: Bytes,
    /// `None` if the value is not yet in the value log.
    pointer: Option<Pointer>,
    /// The earlier address of a value that is appended again.
    origin: Option<u64>,
    sequence: u64,
    is_new: bool,
}

impl TableBuilder {
    pub(crate) fn new(file: &NewFile, tables: &Tables) -> TableBuilder {
        let log = tables.value_log();
        TableBuilder {
            table: file.writer(tables.meta_bytes()),
            log: log.clone(),
            values: Appender::new(log),
            series: Vec::new(),
            follows_pointer: false,
            piece: Vec::new(),
            piece_bytes: 0,
        }
    }

    /// The end of the value log, for values that arrive before their rows.
    pub(crate) fn values(&mut self) -> &mut Appender {
        &mut self.values
    }

    /// Adds a row. Keys must be strictly ascending.
    pub(crate) fn put(&mut self, key: &[u8], write: Write<Stored>) -> Result<(), Error> {
        let series = &key[..key.len().saturating_sub(size_of::<u64>())];
        if series != self.series {
            self.end_piece(false)?;
            series.clone_into(&mut self.series);
        }

        let (value, pointer) = match &write.value {
            Some(Stored::Copied(pointer, value)) => (value.clone(), Some(*pointer)),
            Some(Stored::Inline(value)) if self.log.is_separated(key) => (value.to_bytes(), None),
            _ => (Bytes::new(), None),
        };
        if value.is_empty() {
            self.end_piece(matches!(write.value, Some(Stored::Separated { .. })))?;
            return self.table.put(key, &write);
        }

        let Write { sequence, is_new, .. } = write;
        self.piece_bytes += value.len();
        let key = key.to_vec();
        self.piece.push(PendingRow { key, value, pointer, origin: None, sequence, is_new });
        if self.piece_bytes >= PIECE_BYTES_MIN {
            self.forget_pointers();
            self.write_piece(false)?;
        }
        Ok(())
    }

    /// Writes the pending rows. `precedes_pointer` means that the next row belongs to the series,
    /// and has no copy.
    fn end_piece(&mut self, precedes_pointer: bool) -> Result<(), Error> {
        let is_enclosed = self.follows_pointer && precedes_pointer;
        self.follows_pointer = precedes_pointer;
        self.piece_bytes = 0;

        let is_boundary = |row: &PendingRow| self.log.is_boundary(&row.key, &row.value);
        let has_boundary = self.piece.first().is_some_and(is_boundary)
            || self.piece.last().is_some_and(is_boundary);
        let keeps_copies = !is_enclosed && !has_boundary;
        if !keeps_copies && !self.is_contiguous() {
            self.forget_pointers();
        }
        self.write_piece(keeps_copies)
    }

    /// Whether the pending rows are already adjacent in the value log.
    fn is_contiguous(&self) -> bool {
        self.piece.windows(2).all(|pair| {
            let pointers = pair[0].pointer.zip(pair[1].pointer);
            pointers.is_some_and(|(before, after)| before.addresses().end == after.address)
        })
    }

    /// Causes the pending rows to be appended again. Their old addresses become garbage.
    fn forget_pointers(&mut self) {
        for row in &mut self.piece {
            row.origin = row.pointer.take().map(|pointer| pointer.address);
        }
    }

    fn write_piece(&mut self, keeps_copies: bool) -> Result<(), Error> {
        for PendingRow { key, value, pointer, origin, sequence, is_new } in self.piece.drain(..) {
            debug_assert!(!value.is_empty(), "an empty value stays in its SSTable");
            let pointer = match pointer {
                Some(pointer) => pointer,
                None => self.values.append_value(&value)?,
            };
            let stored = if keeps_copies {
                assert!(origin.is_none(), "a value is gathered only once");
                Stored::Copied(pointer, value)
            } else {
                Stored::Separated { pointer, origin }
            };
            self.table.put(&key, &Write { value: Some(stored), sequence, is_new })?;
        }
        Ok(())
    }

    /// Makes the generations durable, and completes the table, which is not yet durable.
    pub(crate) fn finish(mut self, properties: Properties) -> Result<(SsTable, Appended), Error> {
        self.end_piece(false)?;
        let values = self.values.finish()?;
        Ok((self.table.finish(properties)?, values))
    }
}
