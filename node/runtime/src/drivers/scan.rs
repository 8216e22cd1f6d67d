//! The tables as the engine's visibility searches and event logs read them.

use std::cell::Cell;

use everlog_engine::visibility::{Rows, RunState, Stored};
use everlog_raft_store::{Scan, Tables};
use everlog_state::{base::overflow::StateRow, workflow::execution::Execution};

use super::{decoded::state_row, readers::Caller};

/// Reads the tables, and counts the rows that it touches.
pub struct CountingReader<'a> {
    tables: &'a Tables,
    reads: Cell<u64>,
    caller: Option<&'a Caller>,
}

impl<'a> CountingReader<'a> {
    pub fn new(tables: &'a Tables) -> CountingReader<'a> {
        CountingReader { tables, reads: Cell::new(0), caller: None }
    }

    /// Finds no more rows once the caller has gone, which ends any search. Nobody gets its result.
    pub fn until_gone(self, caller: &'a Caller) -> CountingReader<'a> {
        CountingReader { caller: Some(caller), ..self }
    }

    fn tables(&self) -> Option<&Tables> {
        (!self.caller.is_some_and(Caller::has_gone)).then_some(self.tables)
    }

    pub fn rows_read(&self) -> u64 {
        self.reads.get()
    }

    fn counted(&self, mut scan: Scan) -> Rows<'_> {
        let mut known = 0;
        Box::new(std::iter::from_fn(move || {
            let row = self.tables().and_then(|_| scan.next());
            self.reads.set(self.reads.get() + scan.rows_read() - known);
            known = scan.rows_read();
            row.map(|(key, value)| (key, value.to_bytes().to_vec()))
        }))
    }
}

impl Stored for CountingReader<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.reads.set(self.reads.get() + 1);
        self.tables()?.get(key).map(|value| value.to_bytes().to_vec())
    }

    fn run_state(&self, key: &[u8]) -> Option<RunState> {
        self.reads.set(self.reads.get() + 1);
        match state_row::<Execution>(self.tables()?.get(key)?) {
            StateRow::Encoded(bytes) => Some(RunState::Encoded(bytes.into())),
            StateRow::Decoded(state) => Some(RunState::Decoded(state)),
        }
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.counted(self.tables.scan(from, to))
    }

    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.counted(self.tables.scan_back(from, to))
    }
}
