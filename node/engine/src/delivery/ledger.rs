//! The outcomes of the deliveries that one process has begun.
//!
//! Deliveries have consecutive numbers, and most are sent. So the ledger lists only the open ones,
//! and the abandoned ones as ranges. All deliveries of a node that is cut off fail, and so extend
//! one range however long that lasts.

use std::collections::{BTreeMap, BTreeSet};

use everlog_state::base::token::DeliveryId;
use serde::{Deserialize, Serialize};

/// Maximum number of ranges in a generation, unless more deliveries have been open at once: a
/// partition abandons all of those. Beyond it, the previous generation is forgotten.
const RANGES_MAX: usize = 32 * 1024;

/// The state of a delivery. Only `Open` changes, and any other can be forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Outcome {
    Open,
    /// The response has left the origin, so a worker may have its tasks.
    Sent,
    /// No worker has received a response, or ever will.
    Abandoned,
    /// Another process has begun it, or it is forgotten.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ledger {
    /// The deliveries in `floor..next` that are not listed have been sent.
    floor: u64,
    next: u64,
    open: BTreeSet<u64>,
    /// The current and the previous generation of the abandoned deliveries.
    abandoned: Ranges,
    abandoned_before: Ranges,
    ranges_max: usize,
}

/// Disjoint ranges: the exclusive end of each, by its first number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Ranges(BTreeMap<u64, u64>);

impl Ledger {
    /// Begins at a random number in the lower half of all, which leaves the other half to count in.
    pub(super) fn new(seed: u64) -> Ledger {
        let first = seed % (DeliveryId::NUMBERS / 2);
        Ledger {
            floor: first,
            next: first,
            open: BTreeSet::new(),
            abandoned: Ranges::default(),
            abandoned_before: Ranges::default(),
            ranges_max: RANGES_MAX,
        }
    }

    pub fn outcome(&self, number: u64) -> Outcome {
        if self.open.contains(&number) {
            Outcome::Open
        } else if self.abandoned.contains(number) || self.abandoned_before.contains(number) {
            Outcome::Abandoned
        } else if (self.floor..self.next).contains(&number) {
            Outcome::Sent
        } else {
            Outcome::Unknown
        }
    }

    pub(super) fn begin(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        self.open.insert(number);
        self.ranges_max = self.ranges_max.max(self.open.len());
        number
    }

    pub(super) fn finish(&mut self, number: u64) {
        self.open.remove(&number);
    }

    pub(super) fn abandon(&mut self, number: u64) {
        if !self.open.remove(&number) {
            return;
        }

        self.abandoned.insert(number);
        if self.abandoned.0.len() > self.ranges_max {
            self.floor = self.floor.max(self.abandoned_before.end());
            self.abandoned_before = std::mem::take(&mut self.abandoned);
        }
    }
}

impl Ranges {
    fn contains(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, end)| number < *end)
    }

    /// Adds a number, and joins the ranges on both sides of it.
    fn insert(&mut self, number: u64) {
        debug_assert!(!self.contains(number), "a delivery is abandoned once");
        let end = self.0.remove(&(number + 1)).unwrap_or(number + 1);
        let first = match self.0.range(..number).next_back() {
            Some((&first, &end_before)) if end_before == number => first,
            _ => number,
        };
        self.0.insert(first, end);
    }

    fn end(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(_, end)| *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_delivery_has_its_outcome_and_other_numbers_have_none() {
        let mut ledger = Ledger::new(10);
        assert_eq!([(); 5].map(|()| ledger.begin()), [10, 11, 12, 13, 14]);
        ledger.finish(10);
        for number in [11, 13, 12, 10] {
            ledger.abandon(number);
        }

        use Outcome::{Abandoned, Open, Sent, Unknown};
        let outcomes = Vec::from_iter((9..=15).map(|number| ledger.outcome(number)));
        assert_eq!(outcomes, [Unknown, Sent, Abandoned, Abandoned, Abandoned, Open, Unknown]);
        assert_eq!(ledger.abandoned.0, BTreeMap::from([(11, 14)]));
    }

    #[test]
    fn a_partition_of_any_length_keeps_the_outcomes_of_all_polls_that_waited() {
        let mut ledger = Ledger { ranges_max: 2, ..Ledger::new(0) };
        let waiting = [(); 10].map(|()| {
            let sent = ledger.begin();
            ledger.finish(sent);
            ledger.begin()
        });

        waiting.iter().for_each(|number| ledger.abandon(*number));
        for _ in 0..1_000 {
            let number = ledger.begin();
            ledger.abandon(number);
        }
        assert!(waiting.iter().all(|number| ledger.outcome(*number) == Outcome::Abandoned));
        assert_eq!(ledger.abandoned.0.len(), waiting.len());
    }

    #[test]
    fn a_forgotten_delivery_is_unknown_and_never_sent() {
        let mut ledger = Ledger { ranges_max: 2, ..Ledger::new(0) };
        let long_poll = ledger.begin();
        let abandoned = [(); 20].map(|()| {
            let sent = ledger.begin();
            ledger.finish(sent);
            let number = ledger.begin();
            ledger.abandon(number);
            number
        });

        assert_eq!(ledger.outcome(abandoned[0]), Outcome::Unknown);
        assert_eq!(ledger.outcome(abandoned[19]), Outcome::Abandoned);
        assert!(abandoned.iter().all(|number| ledger.outcome(*number) != Outcome::Sent));
        assert!(ledger.abandoned.0.len() + ledger.abandoned_before.0.len() <= 5);

        ledger.abandon(long_poll);
        assert_eq!(ledger.outcome(long_poll), Outcome::Abandoned);
    }
}
