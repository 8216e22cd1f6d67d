//! Tallies: counters of runs, which answer a count by type and status without reading any run.
//!
//! ```text
//! n namespace, type      the number of runs, by status
//! N namespace, type      the same for runs that were stored before all fields were indexed
//! ```

use std::collections::BTreeMap;

use everlog_state::base::{
    codec::{self, CodecError},
    rows::{Kind, Rows, kind_start, namespace_start, push_text, take_text},
};
use everlog_types::id::{BlockId, NamespaceId};
use serde::{Deserialize, Serialize};

use super::{Stored, fields::NAMESPACE_DIVISION, row::Row, scan};

const TALLY_KIND: u8 = b'U';
const TALLY_VERSION: u8 = 1;

/// The number of runs of one workflow type in a block, by presence of a namespace division and by
/// status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    counts: BTreeMap<(bool, i32), i64>,
}

impl Tally {
    /// The counter to which a run belongs.
    pub(crate) fn class(row: &Row) -> (bool, i32) {
        (row.search_attributes.contains_key(NAMESPACE_DIVISION), row.status)
    }

    /// Each count with its key: whether the runs have a division, and their status.
    pub(super) fn counts(&self) -> impl Iterator<Item = (bool, i32, i64)> + '_ {
        self.counts.iter().map(|((division, status), count)| (*division, *status, *count))
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(TALLY_KIND, TALLY_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Tally, CodecError> {
        codec::decode(TALLY_KIND, TALLY_VERSION, bytes)
    }
}

pub fn key(block: BlockId, row: &Row) -> Vec<u8> {
    let mut key = namespace_start(block, Kind::Tally, &row.namespace_id);
    push_text(&mut key, &row.workflow_type);
    key
}

/// Each workflow type of a namespace in a block, with its tally. A type comes twice if only some of
/// its runs are indexed.
pub(super) fn read<'a>(
    stored: &'a dyn Stored,
    block: BlockId,
    namespace_id: &'a NamespaceId,
) -> impl Iterator<Item = Result<(String, Tally), CodecError>> + 'a {
    [Kind::Tally, Kind::UnindexedTally].into_iter().flat_map(move |kind| {
        let start = namespace_start(block, kind, namespace_id);
        scan::with_prefix(stored, &start).map(move |(key, value)| {
            let (workflow_type, _) = take_text(&key[start.len()..]).ok_or(CodecError::Short)?;
            Ok((workflow_type.to_owned(), Tally::decode(&value)?))
        })
    })
}

/// Whether a block has runs that the index lacks, and which wait for a
/// [rebuild](crate::derived::rebuild).
pub(crate) fn has_unindexed_runs(stored: &dyn Stored, block: BlockId) -> bool {
    scan::with_prefix(stored, &kind_start(block, Kind::UnindexedTally)).next().is_some()
}

/// Adds a run to a [class](Tally::class) of the tally under `key`, or removes one.
pub(crate) fn add(
    rows: &mut impl Rows,
    key: Vec<u8>,
    class: (bool, i32),
    by: i64,
) -> Result<(), CodecError> {
    let mut tally =
        rows.get(&key).map(|bytes| Tally::decode(&bytes)).transpose()?.unwrap_or_default();
    let count = tally.counts.entry(class).or_default();
    *count += by;
    debug_assert!(*count >= 0, "a run leaves only a class that counts it");

    tally.counts.retain(|_, count| *count > 0);
    if tally.counts.is_empty() {
        rows.delete(key);
    } else {
        rows.put(key, tally.encode());
    }
    Ok(())
}
