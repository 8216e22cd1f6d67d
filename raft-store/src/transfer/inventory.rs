//! The inventory of a backup: the sequence numbers of the rows that existed at its cut.
//!
//! An incremental backup reads only the layers that were written since its base. The oldest of them
//! may also have earlier rows, if compaction has merged it. The sequence number at which those
//! layers begin is the *floor* of the inventory. A row of an earlier backup is restored unless:
//!
//! - it is above the floor of a later inventory, which lacks it; or
//! - a later backup has a row or a tombstone with its key.
//!
//! Compaction drops a tombstone only together with the row that it hides, and the floor then lies
//! below that row. So the store retains nothing for backups.

use std::{collections::BTreeMap, io};

use roaring::RoaringTreemap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::chunk::{ChunkReader, ChunkWriter, Record, damaged};

/// The most sequence numbers in one record. Each takes at most two bytes, unless they are very
/// sparse.
const SEQUENCES_PER_RECORD: usize = 1 << 16;

/// The rows of one group that are above a floor.
#[derive(Default)]
pub(super) struct LiveRows {
    floor: u64,
    sequences: RoaringTreemap,
    /// The sum of the hashes of each key with its sequence number.
    checksum: u64,
}

impl LiveRows {
    pub(super) fn above(floor: u64) -> LiveRows {
        LiveRows { floor, ..LiveRows::default() }
    }

    pub(super) fn insert(&mut self, key: &[u8], sequence: u64) -> io::Result<()> {
        if sequence <= self.floor {
            return Err(io::Error::other(format!("row {sequence} is older than its SSTable")));
        }
        if !self.sequences.insert(sequence) {
            return Err(io::Error::other(format!("two rows have the sequence number {sequence}")));
        }
        self.checksum = self.checksum.wrapping_add(xxh3_64_with_seed(key, sequence));
        Ok(())
    }

    pub(super) fn write(self, group: u64, out: &mut ChunkWriter<'_>) -> io::Result<()> {
        if self.floor > 0 {
            out.put(&Record::Floor { group, sequence: self.floor })?;
        }

        let mut sequences = self.sequences.into_iter().peekable();
        while sequences.peek().is_some() {
            let mut bitmap = Vec::new();
            RoaringTreemap::from_iter(sequences.by_ref().take(SEQUENCES_PER_RECORD))
                .serialize_into(&mut bitmap)?;
            out.put(&Record::Sequences { group, bitmap: &bitmap })?;
        }
        out.put(&Record::Checksum { group, checksum: self.checksum })
    }
}

/// The inventories of a chain of backups. They take at most about two bytes of memory for each row.
///
/// Those of a group are ordered newest first, and each has a lower floor than the one before it.
#[derive(Default)]
pub struct Inventory(BTreeMap<u64, Vec<LiveRows>>);

impl Inventory {
    /// Whether the newest inventory that covers a row lists it.
    pub(crate) fn contains(&self, group: u64, sequence: u64) -> bool {
        let mut inventories = self.0.get(&group).into_iter().flatten();
        inventories.find(|it| it.floor < sequence).is_some_and(|it| it.sequences.contains(sequence))
    }
}

/// Checks that a chain of backups has each row of its [`Inventory`] exactly once. Read the **newest
/// backup first**.
#[derive(Default)]
pub struct Verifier {
    /// The hash of each row that is found is subtracted from the checksums.
    inventory: Inventory,
    /// The inventories whose checksum is still to come, by group.
    incomplete: BTreeMap<u64, LiveRows>,
    /// The sequence number that each group of the current backup must have reached, or a later
    /// backup is missing.
    floors: BTreeMap<u64, u64>,
    lost_bytes: u64,
}

impl Verifier {
    /// The size of the separated values in the streams so far that were lost when those were
    /// written.
    pub fn lost_bytes(&self) -> u64 {
        self.lost_bytes
    }

    /// Verifies the next chunk of a stream, and returns the number of its rows.
    pub fn read(&mut self, stream: &mut ChunkReader, chunk: &[u8]) -> io::Result<u64> {
        let mut rows = 0;
        stream.read(chunk, |group, record| {
            match record {
                Record::Floor { group, sequence } => {
                    self.incomplete.insert(group, LiveRows::above(sequence));
                }
                Record::Sequences { group, bitmap } => {
                    self.incomplete.entry(group).or_default().sequences |=
                        RoaringTreemap::deserialize_from(bitmap)?;
                }
                Record::Checksum { group, checksum } => {
                    let live = self.incomplete.remove(&group).unwrap_or_default();
                    let newer = self.inventory.0.entry(group).or_default();
                    if newer.last().is_none_or(|newer| live.floor < newer.floor) {
                        self.floors.extend(newer.last().map(|newer| (group, newer.floor)));
                        newer.push(LiveRows { checksum, ..live });
                    }
                }
                Record::Group { group, sequence }
                    if self.floors.remove(&group) > Some(sequence) =>
                {
                    return Err(damaged());
                }
                Record::Row { key, sequence, .. } => {
                    rows += 1;
                    let inventories = self.inventory.0.get_mut(&group).ok_or_else(damaged)?;
                    let hash = xxh3_64_with_seed(key, sequence);
                    for live in inventories.iter_mut().filter(|it| it.sequences.contains(sequence))
                    {
                        live.checksum = live.checksum.wrapping_sub(hash);
                    }
                }
                Record::Gap(bytes) => self.lost_bytes = self.lost_bytes.saturating_add(bytes),
                _ => {}
            }
            Ok(())
        })?;
        Ok(rows)
    }

    /// Fails with `InvalidData` unless the rows of each of these groups match its inventory.
    pub fn finish(self, groups: impl IntoIterator<Item = u64>) -> io::Result<Inventory> {
        for group in groups {
            let inventories = self.inventory.0.get(&group).map_or(&[][..], Vec::as_slice);
            let covers_all = inventories.last().is_some_and(|oldest| oldest.floor == 0);
            if !covers_all || inventories.iter().any(|live| live.checksum != 0) {
                let why = format!(
                    "the rows of group {group} differ from those that the last backup lists"
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        }
        Ok(self.inventory)
    }
}
