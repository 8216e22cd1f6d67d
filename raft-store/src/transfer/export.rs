//! The sending side of a stream.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    chunk::{ChunkWriter, Record},
    inventory::LiveRows,
};
use crate::{
    Error,
    lsm::{
        Gaps, KeyRange, Stored, View, Write,
        pointer::{self, Addresses},
        value_log::Extent,
    },
};

/// After an unreadable block, this many bytes are read one block at a time. It exceeds a batch of
/// the read-ahead.
const BYTES_AFTER_DAMAGE: u64 = 8 << 20;

/// The rows of one group that a stream contains.
#[derive(Clone, Debug)]
pub struct Export {
    pub group: u64,
    pub ranges: Vec<KeyRange>,
    /// Selects only what has changed since this backup.
    pub base: Option<BackupEnd>,
}

/// The last log entry and the last [sequence number](View::sequence) of a group that a backup
/// includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEnd {
    pub index: u64,
    pub sequence: u64,
    /// Sequence numbers are comparable only if [this](crate::Store::migrated_at) is the same.
    #[serde(rename = "+migrated_at", default, skip_serializing_if = "is_zero")]
    pub migrated_at: u64,
}

impl BackupEnd {
    /// The end of a backup of this view. `None` if it has no rows of the group.
    pub fn of(view: &View, group: u64) -> Option<BackupEnd> {
        let index = view.applied(group)?;
        Some(BackupEnd {
            index,
            sequence: view.sequence(group),
            migrated_at: view.migrated_at(group),
        })
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// An export, with the layers that it has to read.
struct Source<'a> {
    export: &'a Export,
    layers: View,
    /// The rows up to this sequence number are in older layers.
    floor: u64,
    /// The rows up to this sequence number are in the base.
    after: u64,
}

impl Source<'_> {
    fn new<'a>(view: &View, export: &'a Export) -> Source<'a> {
        let Some(base) = export.base else {
            return Source { export, layers: view.clone(), floor: 0, after: 0 };
        };
        let (layers, floor) = view.since(export.group, &export.ranges, base.index);
        Source { export, layers, floor, after: base.sequence }
    }
}

impl View {
    /// Passes the chunks of a backup to `send`: the selected rows, and the
    /// [inventory](super::Inventory) of their groups. Scans the SSTables that were written since
    /// the base twice, and reads only the selected values from sled. Blocks.
    pub fn back_up(
        &self,
        exports: &[Export],
        mut send: impl FnMut(Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        export(self, exports, true, Gaps::Lost, &mut send).map(drop)
    }
}

/// Sends a whole stream, and returns the number of its rows.
pub(crate) fn export(
    view: &View,
    exports: &[Export],
    has_inventory: bool,
    gaps: Gaps,
    send: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> io::Result<u64> {
    let mut out = ChunkWriter::new(send);

    let sources: Vec<Source<'_>> = exports.iter().map(|it| Source::new(view, it)).collect();
    let mut addresses = Addresses::new();
    for Source { export, layers, floor, after } in &sources {
        // A restored cluster has a log of its own.
        let forks = view.forks(export.group);
        if !has_inventory && !forks.is_empty() {
            out.put(&Record::Forks(forks.iter().copied().map(Into::into).collect()))?;
        }
        let migrated_at = view.migrated_at(export.group);
        if !has_inventory && migrated_at > 0 {
            out.put(&Record::MigratedAt(migrated_at))?;
        }

        let mut live = has_inventory.then(|| LiveRows::above(*floor));
        let mut rows = layers.rows(export.ranges.clone());
        while let Some(row) = rows.next()? {
            if let Some(live) = &mut live {
                live.insert(&row.key, row.sequence)?;
            }
            if let Stored::Separated { pointer, .. } = row.value
                && row.sequence > *after
            {
                addresses.insert(pointer.addresses());
            }
        }
        if let Some(live) = live {
            live.write(export.group, &mut out)?;
        }
    }

    let offsets = Offsets::new(&addresses);
    send_values(view, addresses, gaps, &mut out)?;
    let rows = send_rows(&sources, &offsets, &mut out)?;
    out.finish()?;
    Ok(rows)
}

fn send_values(
    view: &View,
    mut left: Addresses,
    gaps: Gaps,
    out: &mut ChunkWriter<'_>,
) -> io::Result<()> {
    out.put(&Record::Size(pointer::count(left.iter().cloned())))?;
    while !left.is_empty() {
        let mut values = view.values(left.clone());
        loop {
            match values.next() {
                Ok(Some(batch)) => {
                    batch.iter().try_for_each(|extent| send_extent(extent, &mut left, out))?
                }
                Ok(None) | Err(Error::Unreadable(_)) => break,
                Err(error) => return Err(error.into()),
            }
            view.check_open()?;
        }
        drop(values);

        let repaired = view.repaired_values(gaps);
        let mut bytes = 0;
        while bytes < BYTES_AFTER_DAMAGE
            && let Some(range) = left.first()
        {
            let extent = repaired.extent(range)?;
            bytes += extent.value_bytes();
            send_extent(&extent, &mut left, out)?;
        }
    }
    Ok(())
}

/// Sends the extent with which `left` begins, and removes its addresses.
fn send_extent(extent: &Extent, left: &mut Addresses, out: &mut ChunkWriter<'_>) -> io::Result<()> {
    let first = left.first().expect("only requested addresses are read");
    let sent = first.start..first.start + extent.value_bytes();
    assert!(sent.end <= first.end, "an extent lies within one range");
    left.remove(sent);

    out.put(&match extent {
        Extent::Block { encoded, .. } => Record::Block { bytes: encoded.len() as u32, encoded },
        Extent::Plain(bytes) => Record::Values(bytes),
        Extent::Gap(bytes) => Record::Gap(*bytes),
    })
}

fn send_rows(
    sources: &[Source<'_>],
    offsets: &Offsets,
    out: &mut ChunkWriter<'_>,
) -> io::Result<u64> {
    let mut in_key_order = BTreeMap::new();
    for source in sources {
        let ranges = source.export.ranges.iter();
        in_key_order.extend(ranges.map(|range| (&range.from, (range, source))));
    }

    let mut count = 0;
    for (range, Source { export, layers, floor, after }) in in_key_order.into_values() {
        out.put(&Record::Group { group: export.group, sequence: layers.sequence(export.group) })?;
        let mut rows = layers.rows(vec![range.clone()]);
        while let Some((key, Write { value, sequence, .. })) = rows.next_write()? {
            let Some(value) = value else {
                // The inventory tells of all deleted rows above its floor.
                if *floor > 0 {
                    out.put(&Record::Tombstone(&key))?;
                }
                continue;
            };
            if sequence <= *after {
                continue;
            }

            let mut put = |is_pointer, value: &[u8]| {
                out.put(&Record::Row { key: &key, sequence, is_pointer, value })
            };
            match value {
                Stored::Inline(value) => put(false, &value.to_bytes())?,
                // The receiver appends it to its own value log, next to the other copies of its
                // series.
                Stored::Copied(_, value) => put(false, &value)?,
                Stored::Separated { mut pointer, .. } => {
                    pointer.address = offsets.of(pointer.address);
                    put(true, &pointer.encode())?;
                }
            }
            count += 1;
        }
    }
    Ok(count)
}

/// The first address of each range that is sent, and its offset among all values.
struct Offsets(Vec<(u64, u64)>);

impl Offsets {
    fn new(addresses: &Addresses) -> Offsets {
        let mut offsets = Vec::with_capacity(addresses.len());
        let mut offset = 0;
        for range in addresses.iter() {
            offsets.push((range.start, offset));
            offset += range.end - range.start;
        }
        Offsets(offsets)
    }

    fn of(&self, address: u64) -> u64 {
        let (start, offset) = self.0[self.0.partition_point(|(start, _)| *start <= address) - 1];
        offset + (address - start)
    }
}
