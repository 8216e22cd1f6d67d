//! Key layout of the base table. A one-byte prefix separates the rows of state machines from the store's metadata.
//!
//! ```text
//! c            the checksum of all rows
//! a group      the watermark of a group
//! u key        a row of a state machine
//! ```
//!
//! An implementation of the base table may add its own structures below this, such as chunks of large values.

use crate::lsm::KeyRange;

const APPLIED: u8 = b'a';
const USER: u8 = b'u';
pub(crate) const CHECKSUM: &[u8] = b"c";

/// The stored key of a state machine's row.
pub(crate) fn user(key: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(1 + key.len());
    stored.push(USER);
    stored.extend_from_slice(key);
    stored
}

pub(crate) fn all_user() -> KeyRange {
    all(USER)
}

pub(crate) fn applied(group: u64) -> Vec<u8> {
    of_group(APPLIED, group)
}

pub(crate) fn all_applied() -> KeyRange {
    all(APPLIED)
}

/// Extracts the group from a key built by [`applied`].
pub(crate) fn group(stored: &[u8]) -> Option<u64> {
    stored.get(1..)?.try_into().ok().map(u64::from_be_bytes)
}

fn of_group(prefix: u8, group: u64) -> Vec<u8> {
    [&[prefix], &group.to_be_bytes()[..]].concat()
}

fn all(prefix: u8) -> KeyRange {
    KeyRange { from: vec![prefix], to: vec![prefix + 1] }
}
