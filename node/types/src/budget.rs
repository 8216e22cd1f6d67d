//! A budget that namespaces share, with a reserve for administrators.
//!
//! Shares are dynamic thresholds (Choudhury and Hahne, 1998): a namespace may hold at most
//! [`SHARE_FACTOR`] times what it leaves free. So no share is set aside for idle namespaces, and
//! none can take everything. The first greedy namespace gets 75 % of the capacity, the second 15 %
//! and the third 3 %; a small one is admitted next to them.

use std::collections::BTreeMap;

/// The ratio of the most that a namespace may hold to what remains free for the others.
pub const SHARE_FACTOR: usize = 4;
/// The capacity divided by this is reserved for administrators.
pub const RESERVE_DIVISOR: usize = 16;

/// Returns whether a namespace may hold `held` units of `capacity`, if `total` units are then in
/// use, its own included.
pub fn is_within_share(held: usize, total: usize, capacity: usize) -> bool {
    // Administrators and unconditional acquisitions can take `total` into the reserve, and beyond.
    let free = (capacity - capacity / RESERVE_DIVISOR).saturating_sub(total);
    held <= free.saturating_mul(SHARE_FACTOR)
}

/// Reorders items round-robin by namespace, so that cutting off the end takes from the namespaces
/// that have most (max-min fairness). The items of one namespace keep their order.
pub fn interleave<T, N: Ord>(items: Vec<T>, namespace_of: impl Fn(&T) -> N) -> Vec<T> {
    let mut counts = BTreeMap::<N, usize>::new();
    let rank = |item: T| {
        let count = counts.entry(namespace_of(&item)).or_default();
        *count += 1;
        (*count, item)
    };

    let mut ranked: Vec<_> = items.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

/// The units of a resource, such as bytes or calls, that each namespace holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Budget {
    capacity: usize,
    total: usize,
    /// Has no entry for a namespace that holds nothing.
    held: BTreeMap<Box<str>, usize>,
}

impl Budget {
    pub const fn new(capacity: usize) -> Budget {
        Budget { capacity, total: 0, held: BTreeMap::new() }
    }

    pub fn total(&self) -> usize {
        self.total
    }

    pub fn held(&self, namespace: &str) -> usize {
        self.held.get(namespace).copied().unwrap_or(0)
    }

    /// Returns whether the share of `namespace` allows `amount` more.
    pub fn allows(&self, namespace: &str, amount: usize) -> bool {
        let held = self.held(namespace).saturating_add(amount);
        is_within_share(held, self.total.saturating_add(amount), self.capacity)
    }

    /// Acquires `amount` if the share of `namespace` allows it.
    #[must_use]
    pub fn try_acquire(&mut self, namespace: &str, amount: usize) -> bool {
        let is_allowed = self.allows(namespace, amount);
        if is_allowed {
            self.acquire(namespace, amount);
        }
        is_allowed
    }

    /// Acquires `amount` for an administrator, who may use the whole capacity.
    #[must_use]
    pub fn try_acquire_reserved(&mut self, namespace: &str, amount: usize) -> bool {
        let is_allowed = self.total.saturating_add(amount) <= self.capacity;
        if is_allowed {
            self.acquire(namespace, amount);
        }
        is_allowed
    }

    /// Acquires `amount` unconditionally, for something that cannot be rejected.
    pub fn acquire(&mut self, namespace: &str, amount: usize) {
        self.total += amount;
        if let Some(held) = self.held.get_mut(namespace) {
            *held += amount;
        } else if amount > 0 {
            self.held.insert(namespace.into(), amount);
        }
    }

    /// Releases `amount`, which `namespace` has acquired.
    pub fn release(&mut self, namespace: &str, amount: usize) {
        debug_assert!(amount <= self.held(namespace), "{namespace} releases more than it holds");
        let Some(held) = self.held.get_mut(namespace) else { return };

        let amount = amount.min(*held);
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.held.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exhaust(budget: &mut Budget, namespace: &str) -> usize {
        while budget.try_acquire(namespace, 1) {}
        budget.held(namespace)
    }

    #[test]
    fn greedy_namespaces_leave_capacity_for_others() {
        let mut budget = Budget::new(10_000);
        assert_eq!(
            ["a", "b", "c"].map(|namespace| exhaust(&mut budget, namespace)),
            [7_500, 1_500, 300]
        );
        assert!(budget.try_acquire("small", 10));
        assert!(!budget.try_acquire("huge", usize::MAX));
    }

    #[test]
    fn only_administrators_use_the_reserve() {
        let mut budget = Budget::new(1_600);
        let taken: usize = (0..100).map(|number| exhaust(&mut budget, &number.to_string())).sum();
        assert!(taken <= 1_500);
        assert!(budget.try_acquire_reserved("admin", 1_600 - taken));
        assert!(!budget.try_acquire_reserved("admin", 1));
    }

    #[test]
    fn releasing_everything_leaves_no_entry() {
        let mut budget = Budget::new(100);
        let held = exhaust(&mut budget, "a");
        budget.acquire("b", 0);
        budget.release("a", held);
        assert_eq!(budget, Budget::new(100));
    }
}
