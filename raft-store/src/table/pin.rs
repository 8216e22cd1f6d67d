//! Reading the rows of one moment at leisure.
//!
//! A snapshot wants the rows of one moment, without stopping applies: it freezes the active memtable, and keeps all
//! layers that there are. Only the durable table below them changes, so nothing moves there while somebody reads so.
//! A reader that makes no progress for a while gets an error and asks again.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::{
    Frozen, KeyRange, Mark, Marks, Tables, Value,
    merge::Merge,
    scan::{Left, Stored},
    sstable::SsTable,
};
use crate::Error;

/// A pin that nobody reads through is revoked after so long.
const PIN_IDLE_MAX: Duration = Duration::from_secs(30);

/// Who needs the durable table to stay as it is.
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

    /// Nobody reads any more.
    pub(super) fn revoke_all(&self) {
        for pin in self.lock().iter().filter_map(Weak::upgrade) {
            pin.is_revoked.store(true, Ordering::SeqCst);
        }
    }

    /// Whether anybody reads; those that have been idle for too long do no more.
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
    /// The rows as they are now, to be read at leisure.
    pub fn pin(&self) -> View {
        let pin = Arc::new(Pin { is_revoked: AtomicBool::new(false), last_read: Mutex::new(Instant::now()) });
        // Whatever moves from here on is in a layer that is kept.
        self.shared.checkpoints.pins.lock().push(Arc::downgrade(&pin));
        let mut layers = self.layers_mut();
        layers.freeze();
        let (frozen, sorted, marks) = (layers.frozen.clone(), layers.sorted.clone(), layers.marks.clone());
        drop(layers);
        self.shared.checkpoints.frozen();
        View { tables: self.clone(), frozen, sorted, marks, pin }
    }
}

/// The rows of one moment.
pub struct View {
    marks: Marks,
    tables: Tables,
    frozen: Vec<Arc<Frozen>>,
    sorted: Arc<Vec<Arc<SsTable>>>,
    pin: Arc<Pin>,
}

impl View {
    /// The index up to which the rows of a group reflect its log, if it has them.
    pub fn applied(&self, group: u64) -> Option<u64> {
        self.marks.get(&group).filter(|mark| !mark.is_hollow).and_then(Mark::index)
    }

    /// The size of a range in the SSTables, roughly.
    pub(crate) fn sorted_bytes(&self, range: &KeyRange) -> u64 {
        self.sorted.iter().map(|table| table.bytes_of(range)).sum()
    }

    /// Gives all rows of a range to `row`, in order.
    pub fn read<E: From<Error>>(
        &self,
        range: &KeyRange,
        mut row: impl FnMut(Vec<u8>, Value) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut left = Left::all(range.clone().into());
        let merge = Merge::new(self.tables.base_if_used(), &self.sorted, &left.sought, false)?;
        let mut stored = Stored::new(merge);
        while !left.is_empty() {
            let (rows, next) = left.look(&mut stored, &self.frozen, Vec::new())?;
            self.still_holds()?;
            left.advance(next);
            for (key, value) in rows {
                row(key, value)?;
                // A rate-limited reader of large rows is not idle.
                self.still_holds()?;
            }
        }
        Ok(())
    }

    fn still_holds(&self) -> Result<(), Error> {
        if self.pin.is_revoked.load(Ordering::SeqCst) {
            return Err(Error::SnapshotGone);
        }
        *self.pin.last_read.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        Ok(())
    }
}
