//! The starts that wait for the outcomes of one origin's deliveries.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Held<T> {
    /// By the number of their delivery.
    starts: BTreeMap<u64, Vec<T>>,
    count: usize,
}

impl<T> Held<T> {
    pub(super) fn new() -> Held<T> {
        Held { starts: BTreeMap::new(), count: 0 }
    }

    /// The number of starts.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.starts.keys().copied().collect()
    }

    pub(super) fn starts(&self) -> impl Iterator<Item = &T> {
        self.starts.values().flatten()
    }

    pub(super) fn insert(&mut self, number: u64, start: T) {
        // Most deliveries have one start, and a growing vector would begin with four.
        self.starts.entry(number).or_insert_with(|| Vec::with_capacity(1)).push(start);
        self.count += 1;
    }

    pub(super) fn take(&mut self, number: u64) -> Vec<T> {
        let starts = self.starts.remove(&number).unwrap_or_default();
        self.count -= starts.len();
        starts
    }

    /// Removes the starts of the delivery with the lowest number.
    pub(super) fn take_first(&mut self) -> Vec<T> {
        let first = self.starts.keys().next().copied();
        first.map_or_else(Vec::new, |number| self.take(number))
    }
}
