//! Heavy hitters in bounded memory: a Misra-Gries sketch over a hopping window.
//!
//! A full sketch evicts half of its items at once, which amortizes the cost of ranking them
//! ([Anderson et al., 2017]). An item's value covers the time since it was inserted, so it is never
//! too high.
//!
//! [Anderson et al., 2017]: https://arxiv.org/abs/1705.07001

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use everlog_common::random;
use everlog_types::{budget::interleave, id::NamespaceId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum items of one period. Beyond it, the lighter half is evicted.
const ITEMS_MAX: usize = 256;
/// The window is the current period and the one before it.
const PERIOD_SECONDS: u64 = 10;

/// Values by namespace and name. All times are monotonic, and count from the same origin.
pub(super) struct Sketch<V> {
    seed: u64,
    period: u64,
    /// By the hash of namespace and name.
    current: HashMap<u64, Item<V>>,
    previous: HashMap<u64, Item<V>>,
}

pub(super) struct Item<V> {
    pub(super) namespace_id: NamespaceId,
    pub(super) name: Arc<str>,
    pub(super) value: V,
    weight: u64,
}

/// The length of the window that ends `now`, in seconds.
pub(super) fn window_seconds(now: Duration) -> f64 {
    let start = (now.as_secs() / PERIOD_SECONDS).saturating_sub(1) * PERIOD_SECONDS;
    (now.as_secs_f64() - start as f64).max(1.0)
}

impl<V> Default for Sketch<V> {
    fn default() -> Self {
        Sketch {
            seed: random::seed(),
            period: 0,
            current: HashMap::new(),
            previous: HashMap::new(),
        }
    }
}

impl<V: Default> Sketch<V> {
    /// Adds to the weight of an item, and returns it. `name` is converted only if the item is new.
    pub(super) fn add(
        &mut self,
        now: Duration,
        namespace_id: &NamespaceId,
        name: impl AsRef<str> + Into<Arc<str>>,
        weight: u64,
    ) -> &mut Item<V> {
        self.advance(now);
        let key = xxh3_64_with_seed(
            name.as_ref().as_bytes(),
            xxh3_64_with_seed(namespace_id.as_bytes(), self.seed),
        );
        if self.current.len() >= ITEMS_MAX && !self.current.contains_key(&key) {
            self.evict();
        }

        let new = || Item {
            namespace_id: namespace_id.clone(),
            name: name.into(),
            value: V::default(),
            weight: 0,
        };
        let item = self.current.entry(key).or_insert_with(new);
        item.weight += weight;
        item
    }

    /// The items of both periods, those of the earlier one first.
    pub(super) fn items(&mut self, now: Duration) -> impl Iterator<Item = &Item<V>> {
        self.advance(now);
        self.previous.values().chain(self.current.values())
    }

    fn advance(&mut self, now: Duration) {
        let period = self.period.max(now.as_secs() / PERIOD_SECONDS);
        for _ in (self.period..period).take(2) {
            std::mem::swap(&mut self.previous, &mut self.current);
            self.current.clear();
        }
        self.period = period;
    }

    /// Keeps the heaviest quarter, and divides another quarter among the namespaces, so that a busy
    /// namespace does not hide the hot items of a quiet one.
    fn evict(&mut self) {
        let mut kept: Vec<_> = self.current.drain().collect();
        kept.sort_unstable_by_key(|(_, item)| Reverse(item.weight));
        let rest = kept.split_off(ITEMS_MAX / 4);
        let mut rest = interleave(rest, |(_, item)| item.namespace_id.clone()).into_iter();
        kept.extend(rest.by_ref().take(ITEMS_MAX / 4));

        // The survivors lose as much as the heaviest evicted item of their namespace, so that new
        // items can catch up.
        let mut decrements = BTreeMap::new();
        for (_, item) in rest {
            decrements.entry(item.namespace_id).or_insert(item.weight);
        }
        for (key, mut item) in kept {
            item.weight = item
                .weight
                .saturating_sub(decrements.get(&item.namespace_id).copied().unwrap_or(0));
            self.current.insert(key, item);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(sketch: &mut Sketch<u64>, second: u64, namespace: &str, name: &str, weight: u64) {
        sketch.add(Duration::from_secs(second), &namespace.into(), name, weight).value += weight;
    }

    fn total(sketch: &mut Sketch<u64>, second: u64, name: &str) -> u64 {
        sketch
            .items(Duration::from_secs(second))
            .filter(|it| *it.name == *name)
            .map(|it| it.value)
            .sum()
    }

    #[test]
    fn hot_items_survive_a_stream_of_others() {
        let mut sketch = Sketch::default();
        add(&mut sketch, 0, "quiet", "rare", 1);
        for number in 0..10_000 {
            // The first items are heavier than the hot one can become between two evictions.
            add(&mut sketch, 0, "busy", &number.to_string(), if number < 1000 { 500 } else { 5 });
            if number >= 2000 {
                add(&mut sketch, 0, "busy", "hot", 1);
            }
            assert!(sketch.current.len() <= ITEMS_MAX);
        }
        assert_eq!((total(&mut sketch, 0, "hot"), total(&mut sketch, 0, "rare")), (8000, 1));
    }

    #[test]
    fn a_steady_rate_is_exact_and_leaves_the_window() {
        let mut sketch = Sketch::default();
        for second in 1..=35 {
            add(&mut sketch, second - 1, "n", "steady", 3);
            assert_eq!(
                total(&mut sketch, second, "steady") as f64
                    / window_seconds(Duration::from_secs(second)),
                3.0
            );
        }
        assert_eq!(total(&mut sketch, 50, "steady"), 0);
    }
}
