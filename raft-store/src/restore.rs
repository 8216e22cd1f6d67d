//! Restores a chain of backups into an empty store. Each stream becomes one SSTable.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
};

use crate::{
    StateMachine,
    lsm::sstable::{Erased, Properties},
    transfer::{Importer, Inventory},
};

/// A restore in progress. Pass it the backups **oldest first**. All methods block.
pub struct Restore<'a> {
    groups: &'a mut [StateMachine],
    inventory: Inventory,
    /// The streams of the current backup.
    streams: BTreeMap<u64, Importer>,
    /// Whether the full backup has ended.
    is_increment: bool,
    /// The last sequence number. Rows get new ones, because those of several groups may end up in
    /// one.
    sequence: u64,
}

impl<'a> Restore<'a> {
    /// `groups` are all groups of the store, which need not be those of the backups.
    pub fn new(groups: &'a mut [StateMachine], inventory: Inventory) -> Self {
        assert!(!groups.is_empty(), "a store has a group");
        Restore { groups, inventory, streams: BTreeMap::new(), is_increment: false, sequence: 0 }
    }

    /// Writes the next chunk of one of the current backup's streams.
    pub fn write(&mut self, stream: u64, chunk: &[u8]) -> io::Result<()> {
        let StateMachine { tables, flusher, .. } = &self.groups[0];
        let importer = match self.streams.entry(stream) {
            Entry::Occupied(found) => found.into_mut(),
            Entry::Vacant(vacant) => {
                let mut importer = Importer::new(tables, &flusher.table_set, None)?;
                importer.is_increment = self.is_increment;
                vacant.insert(importer)
            }
        };

        importer.write(chunk, |group, sequence| {
            if !self.inventory.contains(group, sequence) {
                return None;
            }
            self.sequence += 1;
            Some(self.sequence)
        })
    }

    /// Adds the rows of the current backup to the tables.
    pub fn end_backup(&mut self) -> io::Result<()> {
        for group in &mut *self.groups {
            group.watermark.sequence = self.sequence;
        }

        let StateMachine { tables, flusher, group, watermark, .. } = &self.groups[0];
        for importer in std::mem::take(&mut self.streams).into_values() {
            let received = importer.finish()?;
            tables.wait_for_compaction();
            // Nothing tells which of the rows that an increment removes were deleted explicitly.
            let erased = if self.is_increment { Erased::everything() } else { Erased::default() };
            let properties = Properties { erased, ..Properties::default() };
            flusher.install(
                tables,
                &received.file,
                &received.values,
                properties,
                *group,
                watermark,
            )?;
        }

        self.is_increment = true;
        Ok(())
    }
}
