//! A cyclic scan for keys that are stored and not in memory.

/// The position of the scan. The default has nothing to look for.
#[derive(Debug, Default)]
pub(super) struct Rotation<K> {
    next: K,
    /// How often the scan must still reach the end to have passed all missing keys.
    laps: u8,
}

impl<K: Copy + Default + Ord> Rotation<K> {
    /// A scan for which any key may be missing. `K::default()` must be the lowest key.
    pub(super) fn over_all() -> Rotation<K> {
        Rotation { next: K::default(), laps: 1 }
    }

    /// The key at which the scan continues, or `None` if all keys are in memory.
    pub(super) fn next(&self) -> Option<K> {
        (self.laps > 0).then_some(self.next)
    }

    /// Moves to a key, or with `None` past the last one.
    pub(super) fn advance(&mut self, to: Option<K>) {
        debug_assert!(self.laps > 0, "a finished scan does not advance");
        if to.is_none() {
            self.laps -= 1;
        }
        self.next = to.unwrap_or_default();
    }

    /// Makes the scan pass a key that is not in memory.
    pub(super) fn include(&mut self, key: K) {
        self.laps = self.laps.max(if key >= self.next { 1 } else { 2 });
    }
}
