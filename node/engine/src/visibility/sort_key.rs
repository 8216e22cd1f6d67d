//! The default list order.
//!
//! Open runs come first, then closed runs by descending close time; ties are broken by descending
//! start time. The order is encoded in the bytes of a sort key, so the tables store rows in list
//! order.

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_types::mutant::{self, Mutant};
use xxhash_rust::xxh3::xxh3_64;

use super::row::Row;

/// The key prefix of open runs, which sorts before all closed runs.
const OPEN: [u8; 8] = [0; 8];

impl Row {
    /// The key of the row in the default list order.
    pub fn sort_key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(24 + self.run_id.len());
        match self.close_time {
            None => key.extend(OPEN),
            Some(close) => key.extend(latest_first(close).max(1).to_be_bytes()),
        }
        self.push_tiebreaker(&mut key);
        key
    }

    /// Appends the suffix that makes a sort key unique. The run id alone is not enough, because an
    /// import can store one history under several workflow ids. The workflow id is hashed, since it
    /// may be long.
    fn push_tiebreaker(&self, key: &mut Vec<u8>) {
        key.extend(latest_first(self.start_time).to_be_bytes());
        key.extend(self.run_id.as_bytes());
        let workflow_id =
            if mutant::is(Mutant::ListKeyNotUnique) { "" } else { &*self.workflow_id };
        key.extend(xxh3_64(workflow_id.as_bytes()).to_be_bytes());
    }
}

/// The start time and the close time in a sort key.
pub(super) fn times(sort_key: &[u8]) -> Option<(i64, Option<i64>)> {
    let time = |bytes: &[u8; 8]| (!u64::from_be_bytes(*bytes) ^ (1 << 63)) as i64;
    let (close, rest) = sort_key.split_first_chunk()?;
    Some((time(rest.first_chunk()?), (*close != OPEN).then(|| time(close))))
}

/// The least key that is greater than this one.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Whether runs with this status are sorted among the closed ones.
pub(super) fn is_closed(status: i32) -> bool {
    use WorkflowExecutionStatus::{Paused, Running, Unspecified};
    ![Unspecified, Running, Paused].map(|open| open as i32).contains(&status)
}

/// Maps times to integers in descending order.
fn latest_first(nanos: i64) -> u64 {
    !((nanos as u64) ^ (1 << 63))
}

/// A range of sort keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SortKeys {
    pub(super) from: Vec<u8>,
    /// Exclusive.
    pub(super) to: Vec<u8>,
}

impl SortKeys {
    pub(super) fn all() -> SortKeys {
        SortKeys { from: Vec::new(), to: vec![u8::MAX; 9] }
    }

    /// Whether the range covers only open runs.
    pub(super) fn is_open(&self) -> bool {
        self.to.starts_with(&OPEN)
    }
}

/// The sort key just before the open runs that started at `nanos`, and after those that started
/// later.
pub(super) fn after_start(nanos: i64) -> Vec<u8> {
    [OPEN, latest_first(nanos).to_be_bytes()].concat()
}

/// The sort key just before the runs that closed at `nanos`, and after those that closed later.
pub(super) fn after_close(nanos: i64) -> Vec<u8> {
    latest_first(nanos).max(1).to_be_bytes().to_vec()
}
