//! Digests of the sequences that leave no events, and that no later release may change.
//!
//! A workflow task that has extended such a sequence records the digest of all of it among its SDK
//! flags. A replay must have the same digest at that task. So a release can extend a sequence after
//! its last recorded task, and any other change fails the task.

use crate::random::Random;

/// A flag has this bit, then two bits for its sequence, and then the digest. The flags of other
/// SDKs count from 1, and those of [`super::unknown`] are greater.
const FLAG_BIT: u32 = 1 << 29;
const DIGEST_BITS: u32 = 27;

/// The numbers of the variants are recorded.
#[derive(Clone, Copy)]
pub(super) enum Sequence {
    Uuid,
    Random,
    RandomBelow,
    /// The origins and topics of the items of the stream.
    Items,
}

impl Sequence {
    /// Finds the digest of this sequence among the flags of a task.
    pub(super) fn flag_in(self, flags: &[u32]) -> Option<u32> {
        flags.iter().copied().find(|flag| flag >> DIGEST_BITS == self.prefix() >> DIGEST_BITS)
    }

    fn prefix(self) -> u32 {
        FLAG_BIT | (self as u32) << DIGEST_BITS
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Digest {
    value: u64,
    /// The value at the last task that has a flag for it.
    recorded: u64,
}

impl Digest {
    pub(super) fn add(&mut self, element: u64) {
        self.value = Random::from_seed(self.value ^ element).next_u64();
    }

    /// The flag for the live task, unless the history already covers the whole sequence.
    pub(super) fn unrecorded_flag(&self, sequence: Sequence) -> Option<u32> {
        (self.value != self.recorded).then(|| self.flag(sequence))
    }

    /// Returns false if the flags of a completed task have another digest.
    pub(super) fn check(&mut self, sequence: Sequence, flags: &[u32]) -> bool {
        let Some(flag) = sequence.flag_in(flags) else { return true };
        self.recorded = self.value;
        flag == self.flag(sequence)
    }

    fn flag(&self, sequence: Sequence) -> u32 {
        let digest = (self.value >> (u64::BITS - DIGEST_BITS)) as u32;
        sequence.prefix() | digest
    }
}
