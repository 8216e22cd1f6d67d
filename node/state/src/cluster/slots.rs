//! The assignment of slots to shards.

use everlog_types::key::{SLOTS, SLOTS_PER_BLOCK};
use serde::{Deserialize, Serialize};

/// Maximum number of shards. Each is a Raft group with its own heartbeats, so more would cost more than they gain.
pub const SHARDS_MAX: u16 = 64;
const BLOCKS: u16 = SLOTS / SLOTS_PER_BLOCK;

/// Ranges of slots in order: each begins at its first slot and ends where the next begins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMap {
    ranges: Vec<Range>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Range {
    first: u16,
    shard: u16,
}

impl SlotMap {
    /// Divides the slots into contiguous ranges of whole blocks, as evenly as possible.
    pub fn even(shards: u16) -> SlotMap {
        let shards = shards.clamp(1, SHARDS_MAX);
        let first = |shard: u16| shard * BLOCKS / shards * SLOTS_PER_BLOCK;
        SlotMap { ranges: (0..shards).map(|shard| Range { first: first(shard), shard }).collect() }
    }

    pub fn shard_of(&self, slot: u16) -> Option<u16> {
        let after = self.ranges.partition_point(|range| range.first <= slot);
        self.ranges.get(after.checked_sub(1)?).map(|range| range.shard)
    }

    pub fn slots_of(&self, shard: u16) -> impl Iterator<Item = u16> + '_ {
        let ends = self.ranges.iter().skip(1).map(|range| range.first).chain([SLOTS]);
        self.ranges
            .iter()
            .zip(ends)
            .filter(move |(range, _)| range.shard == shard)
            .flat_map(|(range, end)| range.first..end)
    }

    /// The shards in use, each once.
    pub fn shards(&self) -> Vec<u16> {
        let mut shards: Vec<u16> = self.ranges.iter().map(|range| range.shard).collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_maps_cover_every_slot_once() {
        for shards in [1, 2, 3, 7, 16, 64] {
            let map = SlotMap::even(shards);
            let sizes: Vec<usize> = (0..shards).map(|shard| map.slots_of(shard).count()).collect();
            assert_eq!(sizes.iter().sum::<usize>(), SLOTS as usize, "{shards} shards");
            let spread = sizes.iter().max().unwrap() - sizes.iter().min().unwrap();
            assert!(spread <= SLOTS_PER_BLOCK as usize, "{shards} shards");
            for slot in 0..SLOTS {
                assert_eq!(
                    map.shard_of(slot),
                    map.shard_of(everlog_types::key::block(slot)),
                    "a block is in one shard"
                );
            }
            for shard in 0..shards {
                assert!(map.slots_of(shard).all(|slot| map.shard_of(slot) == Some(shard)));
            }
        }
    }

    #[test]
    fn an_empty_map_knows_no_shard() {
        assert_eq!(SlotMap::default().shard_of(0), None);
    }
}
