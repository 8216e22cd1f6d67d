//! The size of a run: its charge to the [usage counters](everlog_state::base::usage), and the index
//! of large open histories.
//!
//! ```text
//! G namespace, measure, rounded size (descending), run      the workflow type
//! ```

use std::collections::BTreeMap;

use everlog_proto::api::common::v1::Payload;
use everlog_state::{
    base::{
        codec::Proto,
        rows::{self, Kind, StoredState},
        usage::{Account, Amount, Charge},
    },
    workflow::execution::Execution,
};
use everlog_types::id::{BlockId, NamespaceId};
use prost::Message;

use crate::visibility::index;

/// The typical size of a run's state, visibility row and index rows, and the number of its id's
/// copies in them.
const RUN_BYTES: usize = 2_200;
const ID_COPIES: usize = 8;
const OPEN_RUN_UNIT_BYTES: u64 = 2 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Measure {
    Events = b'e',
    Bytes = b'b',
}

impl Measure {
    pub const ALL: [Measure; 2] = [Measure::Events, Measure::Bytes];

    /// The rounded size under which a run is indexed, or `None` if it is closed or small.
    pub(super) fn class(self, run: &Execution) -> Option<u64> {
        let (size, unit) = match self {
            Measure::Events => (run.history_length().unsigned_abs(), 100),
            Measure::Bytes => (run.history_bytes.unsigned_abs(), 100_000),
        };
        (size >= unit && run.is_running()).then(|| rounded(size, unit))
    }

    /// The key prefix of a namespace's runs in the block of `slot`.
    pub(crate) fn start(self, block: BlockId, namespace_id: &NamespaceId) -> Vec<u8> {
        let mut key = rows::namespace_start(block, Kind::LargeHistory, namespace_id);
        key.push(self as u8);
        key
    }

    pub fn row(self, run: &Execution) -> Option<rows::Row> {
        let class = self.class(run)?;
        let workflow = &run.key().workflow;

        let mut key = self.start(workflow.slot().block(), &workflow.namespace_id);
        key.extend((!class).to_be_bytes());
        rows::push_text(&mut key, run.workflow_id());
        rows::push_text(&mut key, run.run_id());
        Some((key, run.workflow_type().into()))
    }
}

/// A run's charge: its history, the payloads in its state, and an estimate of its other rows.
pub fn charge(run: &Execution) -> Charge<'_> {
    let visible = run.visible.memo.iter().chain(&run.visible.search_attributes);
    let visible: usize = visible.map(|(name, value)| name.len() + value.encoded_len()).sum();
    let others = RUN_BYTES
        + ID_COPIES * run.workflow_id().len()
        + 2 * visible
        + run.activities.summary().payload_bytes;
    let bytes = run.history_bytes.unsigned_abs() + others as u64;

    let amount = if run.is_running() {
        Amount { bytes: rounded(bytes, OPEN_RUN_UNIT_BYTES), open: 1, closed: 0 }
    } else {
        Amount { bytes, open: 0, closed: 1 }
    };
    let workflow = &run.key().workflow;
    Charge {
        slot: workflow.slot(),
        owner: &workflow.namespace_id,
        account: Account::Workflows,
        workflow_type: run.workflow_type(),
        amount,
    }
}

/// The memory that applying takes per written or deleted row, excluding its value and the workflow
/// id in its key.
const ROW_BYTES: usize = 256;

/// Estimates the memory that applying and the event log take for a change, on the high side,
/// without encoding anything.
pub fn output_bytes(before: &Execution, after: &Execution) -> usize {
    let index_rows = |run: &Execution| {
        index::entries_max(run.visible.search_attributes.values().map(|value| value.data.len()))
    };
    let bytes = |fields: &BTreeMap<String, Proto<Payload>>| {
        fields.iter().map(|(name, value)| name.len() + value.encoded_len()).sum::<usize>()
    };

    // An attribute is in the keys as a whole and as words, and the footprint has those keys again.
    let index_bytes =
        |run: &Execution| index_rows(run) * ROW_BYTES + 4 * bytes(&run.visible.search_attributes);
    let index = index_bytes(before) + index_bytes(after);
    // Any activity may get a new task row.
    let state =
        after.heap_bytes() + after.activities.len() * (2 * ROW_BYTES + after.workflow_id().len());
    // The event log has a copy of the visibility row, without the memo.
    let listed = bytes(&after.visible.memo) + 2 * bytes(&after.visible.search_attributes);
    let deleted_rows = if after.deleted { after.history_length() as usize } else { 0 };
    index + state + listed + deleted_rows * (ROW_BYTES + after.workflow_id().len())
}

/// Rounds a size to four significant bits, and to a multiple of `unit`. So a growing object rarely
/// changes its rows.
fn rounded(size: u64, unit: u64) -> u64 {
    let step = (1 << size.max(1).ilog2().saturating_sub(3)).max(unit);
    (size + step / 2) / step * step
}
