//! Snapshot isolation for short reads, such as one page of a list.
//!
//! A [view](super::View) freezes the active memtable, which is too costly to do for every call. An
//! isolated reader instead leaves it in place, and has an *undo log*: each commit first saves the
//! writes that it replaces. All other layers are immutable, so the reader just holds on to them.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included},
    sync::Arc,
};

use super::{
    FrozenMemtable, Layers, Memtable, Tables, Value, Version, Write,
    scan::{Cursor, MemtableRows, copy},
};

/// The changes to the active memtable since a reader began.
pub(super) struct UndoLog {
    group: u64,
    /// The earlier write of each changed key, or `None` if the memtable had none.
    replaced: BTreeMap<Vec<u8>, Option<Write<Value>>>,
    /// The memtable, once it is frozen. The log then stops growing.
    frozen: Option<Arc<FrozenMemtable>>,
}

/// The layers that an isolated reader holds. Dropping it ends the undo log.
pub(super) struct Isolation {
    tables: Tables,
    id: u64,
    frozen: Vec<Arc<FrozenMemtable>>,
    version: Arc<Version>,
}

impl Drop for Isolation {
    fn drop(&mut self) {
        let undo_log = self.tables.shared.layers.write().undo_logs.remove(&self.id);
        // It may hold the last reference to a memtable, so free it outside the lock.
        drop(undo_log);
    }
}

/// The layers as one handle sees them.
pub(super) struct Visible<'a> {
    active: &'a Memtable,
    undo_log: Option<&'a UndoLog>,
    /// Oldest first.
    pub(super) frozen: &'a [Arc<FrozenMemtable>],
    pub(super) version: &'a Arc<Version>,
}

impl Tables {
    /// Returns a handle whose [`get`](Self::get) and scans see the rows of a group as they are now,
    /// whatever is applied later. It must not read the rows of other groups.
    ///
    /// It costs each write of that group a copy, so it should live for less than a second.
    pub fn isolated(&self, group: u64) -> Tables {
        assert!(self.isolation.is_none(), "isolation does not nest");
        let mut layers = self.shared.layers.write();
        let id = layers.undo_logs.last_key_value().map_or(0, |(last, _)| last + 1);
        layers.undo_logs.insert(id, UndoLog { group, replaced: BTreeMap::new(), frozen: None });

        let frozen = layers.frozen.clone();
        let version = layers.version.clone();
        let isolation = Isolation { tables: self.clone(), id, frozen, version };
        Tables { isolation: Some(Arc::new(isolation)), ..self.clone() }
    }

    pub(super) fn visible<'a>(&'a self, layers: &'a Layers) -> Visible<'a> {
        let Some(isolation) = &self.isolation else {
            let Layers { active, frozen, version, .. } = layers;
            return Visible { active, undo_log: None, frozen, version };
        };

        let undo_log = &layers.undo_logs[&isolation.id];
        Visible {
            active: undo_log.frozen.as_ref().map_or(&layers.active, |frozen| &frozen.rows),
            undo_log: Some(undo_log),
            frozen: &isolation.frozen,
            version: &isolation.version,
        }
    }
}

impl Layers {
    /// Saves the active memtable's write of a key, which a commit of `group` is about to replace.
    pub(super) fn save_for_undo(&mut self, group: u64, key: &[u8]) {
        for undo_log in self.undo_logs.values_mut() {
            let is_affected = undo_log.group == group && undo_log.frozen.is_none();
            if is_affected && !undo_log.replaced.contains_key(key) {
                undo_log.replaced.insert(key.to_vec(), self.active.get(key).cloned());
            }
        }
    }

    /// Tells the readers of the active memtable that it has been frozen.
    pub(super) fn end_undo_logs(&mut self, frozen: &Arc<FrozenMemtable>) {
        for undo_log in self.undo_logs.values_mut() {
            undo_log.frozen.get_or_insert_with(|| frozen.clone());
        }
    }
}

impl<'a> Visible<'a> {
    /// The newest write of a key in the memtables.
    pub(super) fn recent(&self, key: &[u8]) -> Option<&'a Write<Value>> {
        let active = match self.undo_log.and_then(|undo_log| undo_log.replaced.get(key)) {
            Some(replaced) => replaced.as_ref(),
            None => self.active.get(key),
        };
        active.or_else(|| self.frozen.iter().rev().find_map(|frozen| frozen.rows.get(key)))
    }

    /// The next batch of the active memtable. The cursor must not be empty.
    pub(super) fn active_batch(&self, cursor: &Cursor) -> MemtableRows {
        let Some(UndoLog { replaced, .. }) = self.undo_log else {
            return cursor.batch_of(self.active).map(copy).collect();
        };

        let range = &cursor.selection.range;
        let bounds = (Included(&range.from[..]), Excluded(&range.to[..]));
        let unchanged = self.active.range::<[u8], _>(bounds);
        let unchanged = unchanged.filter(|(key, _)| !replaced.contains_key(*key));
        let restored = replaced.range::<[u8], _>(bounds);
        let restored = restored.filter_map(|(key, write)| Some((key, write.as_ref()?)));

        let mut rows: Vec<_> = cursor.batch(unchanged).chain(cursor.batch(restored)).collect();
        rows.sort_by(|(one, _), (other, _)| cursor.order(one, other));
        rows.into_iter().take(cursor.batch_rows).map(copy).collect()
    }
}
