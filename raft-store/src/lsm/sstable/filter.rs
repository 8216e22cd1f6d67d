//! Cache-line [blocked Bloom filters], which let a read skip most SSTables that lack a key.
//!
//! A filter holds each key and also its prefix without the last eight bytes, so one probe answers
//! for all numbered rows with that prefix. Filters are partitioned: a table has one per run of
//! blocks, built once its number of keys is known.
//!
//! [blocked Bloom filters]: https://doi.org/10.1145/1498698.1594230

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// With six bits set per hash, the false positive rate is about 1 %.
const BITS_PER_HASH: usize = 10;
const BITS_SET: u32 = 6;
/// All bits of a hash are in one CPU cache line.
const LINE_WORDS: usize = 8;
const LINE_BITS_LOG: u32 = 9;
const NUMBER_BYTES: usize = size_of::<u64>();
const PREFIX_SEED: u64 = 1;

/// An empty filter lets every key pass.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Filter {
    words: Vec<u64>,
}

/// The hash of a key, computed once to probe many filters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> KeyHash {
        KeyHash(xxh3_64(key))
    }

    /// The hash that represents all keys consisting of `prefix` and a `u64`.
    pub(crate) fn of_prefix(prefix: &[u8]) -> KeyHash {
        KeyHash(xxh3_64_with_seed(prefix, PREFIX_SEED))
    }
}

fn prefix(key: &[u8]) -> Option<&[u8]> {
    key.get(..key.len().checked_sub(NUMBER_BYTES)?)
}

/// The builder of a filter.
#[derive(Default)]
pub(super) struct Hashes {
    hashes: Vec<KeyHash>,
    last_prefix: Option<u64>,
}

impl Hashes {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.hashes.push(KeyHash::of(key));
        if let Some(prefix) = prefix(key).map(KeyHash::of_prefix)
            && self.last_prefix.replace(prefix.0) != Some(prefix.0)
        {
            self.hashes.push(prefix);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.hashes.len()
    }

    pub(super) fn take(&mut self) -> Filter {
        self.last_prefix = None;

        let lines = (self.hashes.len() * BITS_PER_HASH).div_ceil(1 << LINE_BITS_LOG);
        let mut filter = Filter { words: vec![0; lines * LINE_WORDS] };
        for hash in self.hashes.drain(..) {
            let line = filter.line(hash);
            for (word, bit) in bits(hash) {
                filter.words[line + word] |= bit;
            }
        }
        filter
    }
}

impl Filter {
    pub(super) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.words[..])
    }

    pub(super) fn may_have(&self, hash: KeyHash) -> bool {
        let line = self.line(hash);
        let Some(line) = self.words.get(line..line + LINE_WORDS) else { return true };
        bits(hash).all(|(word, bit)| line[word] & bit != 0)
    }

    /// The first word of a hash's line.
    fn line(&self, hash: KeyHash) -> usize {
        let lines = (self.words.len() / LINE_WORDS) as u64;
        (((hash.0 >> 32) * lines) >> 32) as usize * LINE_WORDS
    }
}

/// The bits of a hash within its line, derived from its lower half. The upper half selects the
/// line.
fn bits(hash: KeyHash) -> impl Iterator<Item = (usize, u64)> {
    const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
    let mixed = (hash.0 & u64::from(u32::MAX)).wrapping_mul(MIX);
    (0..BITS_SET).map(move |number| {
        let bit =
            (mixed >> (u64::BITS - (number + 1) * LINE_BITS_LOG)) & ((1 << LINE_BITS_LOG) - 1);
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        const KEYS: u64 = 20_000;
        let key =
            |number: u64| [b"some key ", &number.to_be_bytes()[..], &7u64.to_be_bytes()].concat();
        let mut hashes = Hashes::default();
        (0..KEYS).for_each(|number| hashes.add(&key(number)));
        let filter = hashes.take();
        assert!((0..KEYS).all(|number| filter.may_have(KeyHash::of(&key(number)))));
        let all = |number| KeyHash::of_prefix(&key(number)[..17]);
        assert!((0..KEYS).all(|number| filter.may_have(all(number))));
        let others = KEYS..2 * KEYS;
        let wrong =
            others.clone().filter(|number| filter.may_have(KeyHash::of(&key(*number)))).count();
        assert!(wrong < KEYS as usize / 40, "{wrong} false positives for keys");
        let wrong = others.filter(|number| filter.may_have(all(*number))).count();
        assert!(wrong < KEYS as usize / 40, "{wrong} false positives for prefixes");
    }
}
