//! Finds the closed runs that are waiting for the archiver, and derives their visibility rows.

use std::sync::Arc;

use everlog_state::{
    base::{
        codec,
        rows::{self, Kind},
    },
    entity::{Entity, quarantine},
    workflow::execution::{Archival, Execution},
};
use everlog_types::id::{BlockId, NamespaceId};
use serde::{Deserialize, Serialize};

use crate::{
    visibility::{Row, Stored},
    workflow::read,
};

/// A page ends after the row that reaches this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Some of the runs of a shard that are waiting, the oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Unarchived {
    pub rows: Vec<Row>,
    /// The position after which the next page begins. `None` on the last page.
    pub next: Option<Vec<u8>>,
    /// The runs to remove from the archive. They come before all others.
    #[serde(rename = "+deleted", default, skip_serializing_if = "codec::is_default")]
    pub deleted: Vec<Row>,
}

impl Unarchived {
    /// Reads up to `runs_max` runs after a position, which is empty at first. A quarantined run is
    /// left out: it does not expire, and could not be marked as archived.
    pub fn read(
        stored: &dyn Stored,
        blocks: &[BlockId],
        namespace_id: &NamespaceId,
        after: &[u8],
        runs_max: usize,
    ) -> Unarchived {
        let mut positions = Vec::new();
        for block in blocks {
            let prefix = rows::namespace_start(*block, Kind::Unarchived, namespace_id);
            let keys = stored.scan([&prefix, after, &[0]].concat(), rows::end_of(&prefix));
            positions.extend(keys.take(runs_max).map(|(key, _)| key[prefix.len()..].to_vec()));
        }
        positions.sort();

        let mut page = Unarchived::default();
        let mut bytes = 0;
        for (count, position) in (1..).zip(positions) {
            if let Some(run) = run_at(stored, namespace_id, &position) {
                let row = Row::for_archive(&run);
                bytes += codec::size(&row);
                let is_deleted = run.archival == Archival::Deleting;
                if is_deleted { &mut page.deleted } else { &mut page.rows }.push(row);
            }
            if count == runs_max || bytes >= PAGE_BYTES_MAX {
                page.next = Some(position);
                break;
            }
        }
        page
    }
}

fn run_at(
    stored: &dyn Stored,
    namespace_id: &NamespaceId,
    position: &[u8],
) -> Option<Arc<Execution>> {
    let run = rows::parse_ranked_run(namespace_id, position)?;
    if stored.get(&quarantine::row_key(&Entity::Workflow(run.workflow.clone()))).is_some() {
        return None;
    }

    read::execution(stored, &run).filter(|execution| execution.awaits_archival())
}
