//! A range filter: the distinct first bytes of a table's keys.
//!
//! A scan reads a block of every SSTable, even to learn that its range is empty, and a Bloom filter
//! answers only for whole keys. A new leader scans thousands of ranges, one for each slot and kind
//! of row, and most are empty. This filter answers for those from memory.

use serde::{Deserialize, Serialize};

use crate::lsm::KeyRange;

/// In a node's keys, these are the slot and the kind of row.
const PREFIX_BYTES: usize = 3;

/// The first bytes of a key, padded with zeros. A greater key never has a lesser prefix.
type Prefix = [u8; PREFIX_BYTES];

/// The prefixes of all rows and tombstones of a table, in ascending order.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Prefixes(Vec<Prefix>);

impl Prefixes {
    /// Adds a key. Keys must ascend.
    pub(super) fn add(&mut self, key: &[u8]) {
        let prefix = prefix_of(key);
        if self.0.last() != Some(&prefix) {
            self.0.push(prefix);
        }
    }

    /// False if no key that was added is in the range.
    pub(super) fn may_have_any(&self, range: &KeyRange) -> bool {
        let from = prefix_of(&range.from);
        let first = self.0.partition_point(|prefix| *prefix < from);
        self.0.get(first).is_some_and(|prefix| *least_key(prefix) < *range.to)
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }
}

fn prefix_of(key: &[u8]) -> Prefix {
    std::array::from_fn(|at| key.get(at).copied().unwrap_or(0))
}

/// The least key with a prefix, whose last zeros may be padding.
fn least_key(prefix: &Prefix) -> &[u8] {
    let zeros = prefix.iter().rev().take_while(|byte| **byte == 0).count();
    &prefix[..PREFIX_BYTES - zeros]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All keys of zeros and ones, up to one byte longer than a prefix.
    fn short_keys() -> impl Iterator<Item = Vec<u8>> {
        let key = |length, bits: u8| (0..length).map(|at| (bits >> at) & 1).collect();
        (0..=PREFIX_BYTES + 1)
            .flat_map(move |length| (0..1 << length).map(move |bits| key(length, bits)))
    }

    #[test]
    fn a_range_that_has_a_key_always_passes() {
        for key in short_keys() {
            let mut prefixes = Prefixes::default();
            prefixes.add(&key);

            for from in short_keys().filter(|from| *from <= key) {
                for to in short_keys().filter(|to| key < *to) {
                    let range = KeyRange { from: from.clone(), to };
                    assert!(prefixes.may_have_any(&range), "{key:?} is in {range:?}");
                }
            }
        }
    }
}
