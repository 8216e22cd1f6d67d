//! Bloom filters: they say of most keys that are not in a table that they are not, without a look at it.
//!
//! Beside each key there is its beginning without the last eight bytes, so that rows that are numbered there are
//! answered for together. A table has a filter for each stretch of its blocks, made when the number of its keys is
//! known.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// With six bits set for each hash, about one question in a hundred is answered wrongly with "perhaps".
const BITS_PER_HASH: usize = 10;
const BITS_SET: u32 = 6;
/// All bits of a hash are in one line of the processor's cache.
const LINE_WORDS: usize = 8;
const LINE_BITS_LOG: u32 = 9;
const NUMBER_BYTES: usize = size_of::<u64>();
const BEGINNING_SEED: u64 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Filter {
    words: Vec<u64>,
}

/// Of a key, to be asked of many filters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> KeyHash {
        KeyHash(xxh3_64(key))
    }

    /// Of all keys that are this and a number.
    pub(crate) fn of_beginning(beginning: &[u8]) -> KeyHash {
        KeyHash(xxh3_64_with_seed(beginning, BEGINNING_SEED))
    }
}

fn beginning(key: &[u8]) -> Option<&[u8]> {
    key.get(..key.len().checked_sub(NUMBER_BYTES)?)
}

/// What a filter will have.
#[derive(Default)]
pub(super) struct Hashes {
    hashes: Vec<KeyHash>,
    last_beginning: Option<u64>,
}

impl Hashes {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.hashes.push(KeyHash::of(key));
        if let Some(beginning) = beginning(key).map(KeyHash::of_beginning)
            && self.last_beginning.replace(beginning.0) != Some(beginning.0)
        {
            self.hashes.push(beginning);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.hashes.len()
    }

    pub(super) fn take(&mut self) -> Filter {
        self.last_beginning = None;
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
    pub(super) fn may_have(&self, hash: KeyHash) -> bool {
        let line = self.line(hash);
        let Some(line) = self.words.get(line..line + LINE_WORDS) else { return false };
        bits(hash).all(|(word, bit)| line[word] & bit != 0)
    }

    /// The first word of a hash's line.
    fn line(&self, hash: KeyHash) -> usize {
        let lines = (self.words.len() / LINE_WORDS) as u64;
        (((hash.0 >> 32) * lines) >> 32) as usize * LINE_WORDS
    }
}

/// The bits of a hash in its line. They follow from its lower half, which did not choose the line.
fn bits(hash: KeyHash) -> impl Iterator<Item = (usize, u64)> {
    const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
    let mixed = (hash.0 & u64::from(u32::MAX)).wrapping_mul(MIX);
    (0..BITS_SET).map(move |number| {
        let bit = (mixed >> (u64::BITS - (number + 1) * LINE_BITS_LOG)) & ((1 << LINE_BITS_LOG) - 1);
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_is_found_and_little_else() {
        const KEYS: u64 = 20_000;
        let key = |number: u64| [b"some key ", &number.to_be_bytes()[..], &7u64.to_be_bytes()].concat();
        let mut hashes = Hashes::default();
        (0..KEYS).for_each(|number| hashes.add(&key(number)));
        let filter = hashes.take();
        assert!((0..KEYS).all(|number| filter.may_have(KeyHash::of(&key(number)))));
        let all = |number| KeyHash::of_beginning(&key(number)[..17]);
        assert!((0..KEYS).all(|number| filter.may_have(all(number))));
        let others = KEYS..2 * KEYS;
        let wrong = others.clone().filter(|number| filter.may_have(KeyHash::of(&key(*number)))).count();
        assert!(wrong < KEYS as usize / 40, "{wrong} keys that are not there may be there");
        let wrong = others.filter(|number| filter.may_have(all(*number))).count();
        assert!(wrong < KEYS as usize / 40, "{wrong} beginnings");
        assert!(!Hashes::default().take().may_have(KeyHash::of(b"key")), "nothing is in nothing");
    }
}
