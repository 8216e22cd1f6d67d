//! The entities whose timers are due, by namespace. Wake-up rows are ordered by time alone, so they
//! are read ahead to here: otherwise the timers of one namespace would wait for all that another
//! has in the same second.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_state::base::entity::EntityKey;
use everlog_types::{
    id::{NamespaceId, SlotId},
    time::Time,
};

/// Maximum number of rows that are read ahead, for each kind of entity in a shard. The others stay
/// in the store. One namespace can take all, and the timers of others then wait until their rows
/// are reached.
pub(super) const DUE_ROWS_MAX: usize = 8_192;
/// Rows that are due within the same interval of this length are handled slot by slot, since the
/// rows and states of a slot share storage blocks.
const SLOT_GROUPING: Duration = Duration::from_secs(10);

/// The order in which the rows of a slot that are due `at` a time are handled.
pub(super) fn order(at: Time, slot: SlotId) -> (i64, SlotId) {
    (at.0 / SLOT_GROUPING.as_nanos() as i64, slot)
}

/// One due entity.
pub(super) enum Wake<K> {
    /// It was active or parked when it became due.
    InMemory(K),
    /// Its row is due, for the run with this id.
    Row(K, String),
}

#[derive(Debug)]
pub(super) struct Due<K> {
    namespaces: BTreeMap<NamespaceId, OfNamespace<K>>,
    rows: usize,
    /// The namespace that had the last turn.
    latest: NamespaceId,
}

#[derive(Debug)]
struct OfNamespace<K> {
    in_memory: BTreeSet<(Time, K)>,
    rows: BTreeSet<((i64, SlotId), K, String)>,
    /// The two take turns, so that the short timeouts of actors do not wait for a mass of rows.
    are_rows_next: bool,
}

impl<K> Default for Due<K> {
    fn default() -> Due<K> {
        Due { namespaces: BTreeMap::new(), rows: 0, latest: NamespaceId::default() }
    }
}

impl<K: EntityKey> Due<K> {
    pub(super) fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// The number of rows that may still be added.
    pub(super) fn free_rows(&self) -> usize {
        DUE_ROWS_MAX.saturating_sub(self.rows)
    }

    pub(super) fn add_in_memory(&mut self, at: Time, key: K) {
        self.of(&key).in_memory.insert((at, key));
    }

    pub(super) fn add_row(&mut self, at: Time, key: K, run_id: String) {
        let is_new = self.of(&key).rows.insert((order(at, key.slot()), key, run_id));
        self.rows += usize::from(is_new);
    }

    /// The namespaces with the number of their due entities, starting after the one that had the
    /// last turn.
    pub(super) fn in_turn(&self) -> Vec<(NamespaceId, usize)> {
        let count = |(id, due): (&NamespaceId, &OfNamespace<K>)| {
            (id.clone(), due.in_memory.len() + due.rows.len())
        };
        let mut all: Vec<_> = self.namespaces.iter().map(count).collect();
        let served = all.partition_point(|(id, _)| *id <= self.latest);
        all.rotate_left(served);
        all
    }

    /// Removes the next entity of a namespace.
    pub(super) fn pop(&mut self, namespace_id: &NamespaceId) -> Option<Wake<K>> {
        let due = self.namespaces.get_mut(namespace_id)?;
        let is_row = due.in_memory.is_empty() || due.are_rows_next && !due.rows.is_empty();
        due.are_rows_next = !is_row;

        let wake = if is_row {
            self.rows -= 1;
            due.rows.pop_first().map(|(_, key, run_id)| Wake::Row(key, run_id))
        } else {
            due.in_memory.pop_first().map(|(_, key)| Wake::InMemory(key))
        };

        if due.in_memory.is_empty() && due.rows.is_empty() {
            self.namespaces.remove(namespace_id);
        }
        self.latest = namespace_id.clone();
        wake
    }

    fn of(&mut self, key: &K) -> &mut OfNamespace<K> {
        let empty = || OfNamespace {
            in_memory: BTreeSet::new(),
            rows: BTreeSet::new(),
            are_rows_next: false,
        };
        self.namespaces.entry(key.named().1.clone()).or_insert_with(empty)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let all = || self.namespaces.values();
        assert_eq!(
            self.rows,
            all().map(|due| due.rows.len()).sum::<usize>(),
            "the due rows are counted"
        );
        assert!(
            all().all(|due| due.in_memory.len() + due.rows.len() > 0),
            "a listed namespace has a due entity"
        );
    }
}
