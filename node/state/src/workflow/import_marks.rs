//! The marks of the runs that were imported while they were open. They outlive the runs, so that a
//! repeated import does not run a workflow again. A deletion on request removes them.
//!
//! ```text
//! i namespace, hash of the workflow id, hash of a run id      empty
//! ```

use everlog_types::{
    id::{BlockId, NamespaceId},
    key::{RunKey, WorkflowKey},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    base::{
        codec::{self, CodecError},
        rows::{self, Kind, Rows},
    },
    workflow::execution::Execution,
};

pub const COMMAND_KIND: u8 = b'i';
const VERSION: u8 = 1;
/// The seeds that keep the mark of a first run apart from that of its chain.
const RUN_SEED: u64 = 0;
const CHAIN_SEED: u64 = 1;

/// Identifies a mark. It is also the Raft log entry that removes one from a deleted namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImportMark {
    pub namespace_id: NamespaceId,
    pub block: BlockId,
    /// The end of the key. It has no ids, which may be personal data.
    pub hashes: [u8; 16],
}

impl ImportMark {
    pub fn of_run(run: &RunKey) -> ImportMark {
        ImportMark::new(&run.workflow, &run.run_id, RUN_SEED)
    }

    /// The mark that a run shares with its predecessors and successors. Old servers name no chain.
    pub fn of_chain(run: &Execution) -> Option<ImportMark> {
        let first = &run.start.first_execution_run_id;
        (!first.is_empty()).then(|| ImportMark::new(&run.key().workflow, first, CHAIN_SEED))
    }

    fn new(workflow: &WorkflowKey, run_id: &str, seed: u64) -> ImportMark {
        let of_workflow = u128::from(xxh3_64(workflow.workflow_id.as_bytes()));
        let of_run = u128::from(xxh3_64_with_seed(run_id.as_bytes(), seed));
        ImportMark {
            namespace_id: workflow.namespace_id.clone(),
            block: workflow.slot().block(),
            hashes: ((of_workflow << u64::BITS) | of_run).to_be_bytes(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_KIND, VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<ImportMark, CodecError> {
        codec::decode(COMMAND_KIND, VERSION, bytes)
    }

    pub fn key(&self) -> Vec<u8> {
        let mut key = rows::namespace_start(self.block, Kind::ImportMark, &self.namespace_id);
        key.extend(self.hashes);
        key
    }

    /// Writes nothing if the mark is missing, as it is for most runs.
    pub fn remove(&self, rows: &mut impl Rows) {
        let key = self.key();
        if rows.get(&key).is_some() {
            rows.delete(key);
        }
    }
}

pub(super) fn add(rows: &mut impl Rows, run: &Execution) {
    for mark in ImportMark::of_chain(run).into_iter().chain([ImportMark::of_run(run.key())]) {
        rows.upsert(mark.key(), Vec::new());
    }
}

/// Lets a run be imported again. Only the last run of a chain takes the chain's mark along.
pub(super) fn remove(rows: &mut impl Rows, run: &Execution) {
    ImportMark::of_run(run.key()).remove(rows);
    if let Some(mark) = ImportMark::of_chain(run).filter(|_| run.new_run_id.is_empty()) {
        mark.remove(rows);
    }
}

/// Removes all marks of a workflow id. It needs no state, so that may be unreadable.
pub(super) fn remove_all(rows: &mut impl Rows, workflow: &WorkflowKey) {
    let mut prefix = ImportMark::new(workflow, "", RUN_SEED).key();
    prefix.truncate(prefix.len() - size_of::<u64>());
    let end = rows::end_of(&prefix);
    for (key, _) in rows.scan(prefix, end) {
        rows.delete(key);
    }
}
