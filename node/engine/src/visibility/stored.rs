//! The interface through which searches read the tables.

use std::{any::Any, collections::BTreeSet, sync::Arc};

use everlog_types::id::{BlockId, NamespaceId};

use super::row::Row;

pub type Rows<'a> = Box<dyn Iterator<Item = (Vec<u8>, Vec<u8>)> + 'a>;

/// The state of a run, as the tables hold it.
pub enum RunState {
    Decoded(Arc<dyn Any + Send + Sync>),
    Encoded(Vec<u8>),
}

/// Read access to the tables.
pub trait Stored {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
    /// Lazily iterates over the rows of `from..to` in key order.
    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_>;
    /// Like [`scan`](Stored::scan), in descending order.
    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_>;

    /// The state of a run. Unlike [`get`](Stored::get), it does not encode one that is still in the
    /// memtable.
    fn run_state(&self, key: &[u8]) -> Option<RunState> {
        self.get(key).map(RunState::Encoded)
    }

    /// A run's values of the computed attribute [`QUEUED_TASK`](super::QUEUED_TASK).
    fn queued_tasks(&self, _row: &Row) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// The sort keys of a superset of a block's runs that have one of these values, or `None` if
    /// finding them would read more than `tasks_max` tasks.
    fn runs_with_queued_tasks(
        &self,
        _block: BlockId,
        _namespace_id: &NamespaceId,
        _names: &[String],
        _tasks_max: usize,
    ) -> Option<Vec<Vec<u8>>> {
        None
    }
}
