//! The draft of a run that a reset is creating from a long history.
//!
//! One entry with the whole history would block its shard. So the leader writes the new run's
//! history beforehand, in small entries, and keeps its state in a row that no request, list or
//! timer sees. The reset itself then [adopts](Record::Drafted) the draft. One that is not adopted
//! is discarded with its history.

use std::sync::Arc;

use everlog_types::key::{RunKey, WorkflowKey};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, CodecError},
        field::Visitor,
        rows::{self, ApplyError, Kind, Rows, StoredState, check_version},
    },
    workflow::{apply::apply, execution::Execution, history_rows, record::Record},
};

pub const COMMAND_KIND: u8 = b'D';
const COMMAND_VERSION: u8 = 1;

/// A Raft log entry that changes a draft.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DraftCommand {
    /// Adds records to a draft that has had `step` such commands. Ignored if it was discarded.
    Extend { run: RunKey, step: u64, records: Vec<Record> },
    /// Ignored if the draft was adopted.
    Discard { run: RunKey },
}

impl DraftCommand {
    pub fn run(&self) -> &RunKey {
        match self {
            DraftCommand::Extend { run, .. } | DraftCommand::Discard { run } => run,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_KIND, COMMAND_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<DraftCommand, CodecError> {
        codec::decode(COMMAND_KIND, COMMAND_VERSION, bytes)
    }

    pub fn apply(&self, rows: &mut impl Rows) -> Result<(), CodecError> {
        match self {
            DraftCommand::Extend { run, step, records } => {
                let mut execution = match rows.state::<StoredDraft>(&key(run))? {
                    None if *step == 0 => Execution::fresh(run.clone()),
                    Some(draft) if draft.0.version == *step => draft.0.clone(),
                    _ => return Ok(()),
                };
                for record in records {
                    apply(&mut execution, record);
                }
                execution.version += 1;

                history_rows::append(rows, run, records);
                rows.put_state(key(run), Arc::new(StoredDraft(execution)));
            }
            DraftCommand::Discard { run } => {
                if rows.get(&key(run)).is_some() {
                    rows.delete(key(run));
                    rows.delete_numbered(rows::history_start(run));
                    // These are copies, which a later deletion of their source would miss.
                    rows.erase(rows::history_start(run));
                }
            }
        }
        Ok(())
    }
}

/// Deletes the row of a draft that has had `steps` commands, and returns the state from which its
/// run begins.
pub(super) fn adopt(
    rows: &mut impl Rows,
    run: &RunKey,
    steps: u64,
) -> Result<Execution, ApplyError> {
    let draft = rows.state::<StoredDraft>(&key(run))?;
    // A discarded draft counts as version 0, and so fails the check.
    let execution = draft.map(|draft| draft.0.clone()).unwrap_or_default();
    check_version(run, steps, execution.version)?;

    rows.delete(key(run));
    Ok(Execution { version: 0, ..execution })
}

/// The number of commands that the draft in a row has had.
pub fn steps(row: &[u8]) -> Option<u64> {
    Some(Execution::decode_core(row).ok()?.version)
}

/// The key prefix of a workflow's drafts. They are stored by block, so that abandoned ones are
/// cheap to find.
pub fn start(workflow: &WorkflowKey) -> Vec<u8> {
    let mut key =
        rows::namespace_start(workflow.slot().block(), Kind::Draft, &workflow.namespace_id);
    rows::push_text(&mut key, &workflow.workflow_id);
    key
}

pub fn key(run: &RunKey) -> Vec<u8> {
    let mut key = start(&run.workflow);
    rows::push_text(&mut key, &run.run_id);
    key
}

/// The state of a draft. Its version counts the commands. It lives for seconds, so nothing
/// overflows.
#[derive(Clone)]
struct StoredDraft(Execution);

impl StoredState for StoredDraft {
    fn fields(_: &mut impl Visitor<Self>) {}

    fn encode(&self) -> Vec<u8> {
        self.0.encode()
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Execution::decode(bytes).map(StoredDraft)
    }

    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }

    fn digest(&self) -> u64 {
        self.0.digest()
    }
}
