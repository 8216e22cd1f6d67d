//! Reads the state of a run from the tables, outside of its shard.

use std::sync::Arc;

use everlog_state::{
    base::{
        overflow::{self, StateRow},
        rows::execution_key,
    },
    workflow::execution::Execution,
};
use everlog_types::key::RunKey;

use crate::visibility::{RunState, Stored};

/// Reads the state of a run. One in the memtable is shared.
pub fn execution(stored: &dyn Stored, run: &RunKey) -> Option<Arc<Execution>> {
    let key = execution_key(run);
    overflow::read(&key, || row(stored, &key), |from, to| stored.scan(from, to).collect()).ok()?
}

/// Like [`execution`], but the result may have only the [core](Execution::decode_core).
pub fn execution_core(stored: &dyn Stored, run: &RunKey) -> Option<Arc<Execution>> {
    match row(stored, &execution_key(run))? {
        StateRow::Decoded(state) => Some(state),
        StateRow::Encoded(bytes) => Execution::decode_core(&bytes).ok().map(Arc::new),
    }
}

/// The state row with this key, without its overflow rows.
pub fn row(stored: &dyn Stored, key: &[u8]) -> Option<StateRow<Execution>> {
    match stored.run_state(key)? {
        RunState::Decoded(state) => state.downcast().ok().map(StateRow::Decoded),
        RunState::Encoded(bytes) => Some(StateRow::Encoded(bytes.into())),
    }
}
