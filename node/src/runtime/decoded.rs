//! States that stay decoded while they are in the memtable.

use std::{any::Any, sync::Arc};

use everlog_engine::base::{codec::CodecError, rows::StoredState};
use everlog_raft_store::{Deferred, Value};

/// A state that stays decoded in the memtable, and is encoded only when it is flushed.
pub struct Decoded<S> {
    pub state: Arc<S>,
    pub heap_bytes: usize,
}

impl<S: StoredState> Deferred for Decoded<S> {
    fn to_bytes(&self) -> Vec<u8> {
        self.state.encode()
    }

    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }

    fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    fn digest(&self) -> u64 {
        self.state.digest()
    }
}

/// The state in a row. Decodes it unless it is still in the memtable.
pub fn state_of<S: StoredState>(value: Value) -> Result<Arc<S>, CodecError> {
    match value {
        Value::Deferred(deferred) => match deferred.clone().as_any().downcast::<Decoded<S>>() {
            Ok(decoded) => Ok(decoded.state.clone()),
            Err(_) => S::decode(&deferred.to_bytes()).map(Arc::new),
        },
        Value::Bytes(bytes) => S::decode(&bytes).map(Arc::new),
    }
}
