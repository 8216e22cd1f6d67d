//! Pinned views: consistent point-in-time reads for snapshots and backups, without stopping applies.
//!
//! A view freezes the active memtable and holds references to all memtables and SSTables, which are immutable. Only the
//! base table is mutable, so no migration starts while a view is pinned. To bound that delay, an idle view is revoked;
//! its reader gets an error and has to start over.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::{
    FrozenMemtable, KeyRange, Tables, Value, Watermark, Watermarks,
    merge::Merge,
    scan::{Cursor, DiskRows},
    sstable::SsTable,
};
use crate::Error;

/// A pin that is not read for this long may be revoked.
const PIN_IDLE_MAX: Duration = Duration::from_secs(30);

/// The pins that block migration into the base table.
#[derive(Default)]
pub(super) struct Pins {
    pins: Mutex<Vec<Weak<Pin>>>,
}

struct Pin {
    is_revoked: AtomicBool,
    last_read: Mutex<Instant>,
}

impl Pins {
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<Pin>>> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Revokes all pins.
    pub(super) fn revoke_all(&self) {
        for pin in self.lock().iter().filter_map(Weak::upgrade) {
            pin.is_revoked.store(true, Ordering::SeqCst);
        }
    }

    /// Revokes idle pins, and returns whether any pin remains.
    pub(super) fn are_held(&self) -> bool {
        let mut pins = self.lock();
        pins.retain(|pin| {
            let Some(pin) = pin.upgrade() else { return false };
            let last_read = *pin.last_read.lock().unwrap_or_else(PoisonError::into_inner);
            if last_read.elapsed() > PIN_IDLE_MAX {
                pin.is_revoked.store(true, Ordering::SeqCst);
            }
            !pin.is_revoked.load(Ordering::SeqCst)
        });
        !pins.is_empty()
    }
}

impl Tables {
    /// Pins a point-in-time view of all rows.
    pub fn pin(&self) -> View {
        let pin = Arc::new(Pin { is_revoked: AtomicBool::new(false), last_read: Mutex::new(Instant::now()) });
        // Register first: any table that is migrated from now on is one that the view holds.
        self.shared.checkpoints.pins.lock().push(Arc::downgrade(&pin));
        let mut layers = self.layers_mut();
        layers.freeze();
        let (frozen, sstables, watermarks) =
            (layers.frozen.clone(), layers.sstables.clone(), layers.watermarks.clone());
        drop(layers);
        self.shared.checkpoints.frozen();
        View { tables: self.clone(), frozen, sstables, watermarks, pin }
    }
}

/// A point-in-time view of all rows.
pub struct View {
    watermarks: Watermarks,
    tables: Tables,
    frozen: Vec<Arc<FrozenMemtable>>,
    sstables: Arc<Vec<Arc<SsTable>>>,
    pin: Arc<Pin>,
}

impl View {
    /// The applied index of a group in this view, or `None` if the view has no rows of the group.
    pub fn applied(&self, group: u64) -> Option<u64> {
        self.watermarks.get(&group).filter(|watermark| !watermark.is_metadata_only).and_then(Watermark::index)
    }

    /// The size of a range in the SSTables, roughly.
    pub(crate) fn sstable_bytes(&self, range: &KeyRange) -> u64 {
        self.sstables.iter().map(|table| table.bytes_of(range)).sum()
    }

    /// Calls `row` for each row of a range, in key order. Fails with [`Error::SnapshotGone`] if the view was revoked.
    pub fn read<E: From<Error>>(
        &self,
        range: &KeyRange,
        mut row: impl FnMut(Vec<u8>, Value) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut cursor = Cursor::all(range.clone().into());
        let merge = Merge::new(self.tables.base_if_used(), &self.sstables, &cursor.selection, false)?;
        let mut disk_rows = DiskRows::new(merge);
        while !cursor.is_empty() {
            let (rows, next) = cursor.read_batch(&mut disk_rows, &self.frozen, Vec::new())?;
            self.renew()?;
            cursor.advance(next);
            for (key, value) in rows {
                row(key, value)?;
                // A rate-limited reader of large rows is not idle.
                self.renew()?;
            }
        }
        Ok(())
    }

    fn renew(&self) -> Result<(), Error> {
        if self.pin.is_revoked.load(Ordering::SeqCst) {
            return Err(Error::SnapshotGone);
        }
        *self.pin.last_read.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        Ok(())
    }
}
