//! The footprint of a state: the keys of its derived rows, and its contributions to counters.
//!
//! ```text
//! f the rest of the state's key      the footprint
//! ```

use std::collections::{BTreeMap, BTreeSet};

use everlog_state::base::{
    codec::{self, CodecError},
    entity::catch_panic,
    rows::{self, Kind, Rows},
    usage::{self, Amount},
};
use everlog_types::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{
    problem::{self, Group},
    version::Version,
};
use crate::visibility::tally;

const KIND: u8 = b'f';
const VERSION: u8 = 1;
const SLOT_BYTES: usize = size_of::<u16>();
/// The slot and the kind of a key.
const HEAD_BYTES: usize = SLOT_BYTES + size_of::<Kind>();

/// The two sections change at different times, and are replaced separately.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Footprint {
    pub(super) version: Version,
    /// Visibility and problems.
    pub(super) listing: Section,
    pub(super) usage: Section,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Section {
    /// See [`pack`].
    keys: ByteBuf,
    pub(super) counts: Vec<(ByteBuf, Count)>,
}

/// The rows of a section, and its contributions by the key of their counter.
#[derive(Default)]
pub struct Derived {
    pub(super) rows: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) counts: Vec<(ByteBuf, Count)>,
    pub(super) groups: Groups,
}

/// Groups of problems by the key of their count. They may be large, so a footprint has only that
/// key.
pub(super) type Groups = BTreeMap<Vec<u8>, Group>;

/// A contribution to a counter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Count {
    Usage(Amount),
    Tally((bool, i32)),
    Problem,
}

/// The key of a state's footprint, or the prefix of those of all states with a prefix.
pub fn key(state_key: &[u8]) -> Vec<u8> {
    let (slot, rest) = state_key.split_at(SLOT_BYTES);
    [slot, &[Kind::Footprint as u8], rest].concat()
}

/// The inverse of [`key`].
pub(super) fn state_key(key: &[u8]) -> Vec<u8> {
    [&key[..SLOT_BYTES], &key[HEAD_BYTES..]].concat()
}

/// Deletes the derived rows of all states whose keys have this prefix. The states need not be
/// readable.
pub(crate) fn remove_all(rows: &mut impl Rows, state_prefix: &[u8]) {
    let from = key(state_prefix);
    let to = rows::end_of(&from);
    for (key, row) in rows.scan(from, to) {
        // This is the operator's last resort, so one unreadable row must not keep the others.
        rows.delete(key);
        let Ok(Footprint { listing, usage, .. }) = Footprint::decode(&row) else { continue };
        for section in [listing, usage] {
            for key in section.keys().unwrap_or_default() {
                rows.delete(key);
            }
            for (key, count) in section.counts {
                let _ = rows.attempt(|rows| catch_panic(|| count.subtract(rows, key.into_vec())));
            }
        }
    }
}

impl Footprint {
    pub(super) fn empty(version: Version) -> Footprint {
        Footprint { version, listing: Section::default(), usage: Section::default() }
    }

    /// Deletes the footprint under `key`, with all that it lists.
    pub(super) fn remove(mut self, rows: &mut impl Rows, key: Vec<u8>) -> Result<(), CodecError> {
        self.listing.replace(rows, Derived::default())?;
        self.usage.replace(rows, Derived::default())?;
        rows.delete(key);
        Ok(())
    }

    /// The bytes for which the state is charged.
    pub(super) fn charged_bytes(&self) -> u64 {
        match self.usage.counts.first() {
            Some((_, Count::Usage(amount))) => amount.bytes,
            _ => 0,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        // The memtable would copy a value that has spare capacity.
        let mut bytes = Vec::with_capacity([KIND, VERSION].len() + codec::size(self));
        bytes.extend([KIND, VERSION]);
        codec::append(&mut bytes, self);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Footprint, CodecError> {
        codec::decode(KIND, VERSION, bytes)
    }
}

impl Section {
    /// Replaces the rows and contributions of this section, and records the new ones.
    pub(super) fn replace(&mut self, rows: &mut impl Rows, new: Derived) -> Result<(), CodecError> {
        let mut old_keys = self.keys()?;
        self.keys = pack(new.rows.keys());

        for (key, value) in new.rows {
            if !old_keys.remove(&key) {
                rows.put_new(key, value);
            } else if !value.is_empty() {
                // A kind of row either always has a value, or never. So an empty row is unchanged.
                rows.put(key, value);
            }
        }
        for key in old_keys {
            if !(mutant::is(Mutant::IndexRowLeft) && key[SLOT_BYTES] == Kind::Index as u8) {
                rows.delete(key);
            }
        }

        replace_counts(rows, &self.counts, &new.counts, &new.groups)?;
        self.counts = new.counts;
        Ok(())
    }

    pub(super) fn keys(&self) -> Result<BTreeSet<Vec<u8>>, CodecError> {
        let mut keys = BTreeSet::<Vec<u8>>::new();
        let mut packed = &self.keys[..];
        while !packed.is_empty() {
            let previous = keys.last().map_or(&[][..], |key| &key[HEAD_BYTES..]);
            keys.insert(unpack_next(&mut packed, previous).ok_or(CodecError::Short)?);
        }
        Ok(keys)
    }
}

/// Encodes ascending keys without the bytes that each shares with the previous one: usually the
/// namespace, and the run's sort key.
///
/// ```text
/// slot and kind | length of the shared prefix u8 | of the shared suffix u8 | of the middle u32 |
/// the middle ```
fn pack<'a>(keys: impl ExactSizeIterator<Item = &'a Vec<u8>>) -> ByteBuf {
    const TYPICAL_KEY_BYTES: usize = 96;
    let mut packed = ByteBuf::with_capacity(keys.len() * TYPICAL_KEY_BYTES);
    let mut previous = &[][..];
    for key in keys {
        let (head, body) = key.split_at(HEAD_BYTES);
        let shared_prefix = shared_bytes(body.iter().zip(previous));
        let rest = &body[shared_prefix.into()..];
        let shared_suffix = shared_bytes(rest.iter().rev().zip(previous.iter().rev()));
        let middle = &rest[..rest.len() - usize::from(shared_suffix)];

        packed.extend(head);
        packed.extend([shared_prefix, shared_suffix]);
        packed.extend((middle.len() as u32).to_le_bytes());
        packed.extend(middle);
        previous = body;
    }
    packed
}

fn unpack_next(packed: &mut &[u8], previous: &[u8]) -> Option<Vec<u8>> {
    let (head, rest) = packed.split_at_checked(HEAD_BYTES)?;
    let (&[shared_prefix, shared_suffix], rest) = rest.split_first_chunk()?;
    let (&length, rest) = rest.split_first_chunk()?;
    let (middle, rest) = rest.split_at_checked(u32::from_le_bytes(length) as usize)?;
    *packed = rest;

    let prefix = previous.get(..shared_prefix.into())?;
    let suffix = &previous[previous.len().checked_sub(shared_suffix.into())?..];
    Some([head, prefix, middle, suffix].concat())
}

fn shared_bytes<'a>(pairs: impl Iterator<Item = (&'a u8, &'a u8)>) -> u8 {
    pairs.take(u8::MAX.into()).take_while(|(own, other)| own == other).count() as u8
}

fn replace_counts(
    rows: &mut impl Rows,
    old: &[(ByteBuf, Count)],
    new: &[(ByteBuf, Count)],
    groups: &Groups,
) -> Result<(), CodecError> {
    // A state that grows is the frequent case, and needs only one write.
    if let ([(old_key, Count::Usage(removed))], [(key, Count::Usage(added))]) = (old, new)
        && old_key == key
    {
        usage::update(rows, key.to_vec(), *removed, *added);
        return Ok(());
    }

    for (key, count) in old.iter().filter(|count| !new.contains(count)) {
        count.subtract(rows, key.to_vec())?;
    }
    for (key, count) in new.iter().filter(|count| !old.contains(count)) {
        count.add(rows, key.to_vec(), groups)?;
    }
    Ok(())
}

impl Count {
    pub(super) fn add(
        &self,
        rows: &mut impl Rows,
        key: Vec<u8>,
        groups: &Groups,
    ) -> Result<(), CodecError> {
        match self {
            Count::Usage(amount) => usage::update(rows, key, Amount::default(), *amount),
            Count::Tally(class) => tally::add(rows, key, *class, 1)?,
            Count::Problem => problem::rows::add_run(rows, key.clone(), &groups[&key])?,
        }
        Ok(())
    }

    fn subtract(&self, rows: &mut impl Rows, key: Vec<u8>) -> Result<(), CodecError> {
        match self {
            Count::Usage(amount) => usage::update(rows, key, *amount, Amount::default()),
            Count::Tally(class) => tally::add(rows, key, *class, -1)?,
            Count::Problem => problem::rows::remove_run(rows, key)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packing_of_keys_never_changes() {
        let keys = BTreeSet::from([b"00Ins-type-run".to_vec(), b"00Vns-run".to_vec()]);
        let section = Section { keys: pack(keys.iter()), counts: Vec::new() };
        assert_eq!(section.keys, b"00I\0\0\x0b\0\0\0ns-type-run00V\x03\x03\0\0\0\0");
        assert_eq!(section.keys().unwrap(), keys);
    }
}
