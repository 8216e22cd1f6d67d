//! At-least-once delivery of a run's offers and messages, with exponential backoff.
//!
//! A queue is soft state on some node and may lose a task, so an offer is repeated until the task
//! is started. A queue that already has the task ignores the duplicate. Messages to other workflows
//! and calls to Nexus handlers are retried in the same way, since the request or its reply may be
//! lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_types::{id::SlotId, key::slot, time::Time};
use everlog_util::backoff::Backoff as Delays;

use super::{Offer, OfferedTask};
use crate::workflow::message::{Message, MessageKey};

const OFFER_INTERVAL: Delays = Delays::new(Duration::from_secs(2), Duration::from_secs(5 * 60));
/// The backoff after a failed offer. It starts short, since the queue may only be moving.
const OFFER_AFTER_REJECTION: Delays =
    Delays::new(Duration::from_millis(200), Duration::from_secs(10));
/// The doublings of the periodic interval that remain after a failed offer: the fewest with which
/// it is longer than the maximum of [`OFFER_AFTER_REJECTION`].
const DOUBLINGS_AFTER_REJECTION_MAX: u32 = 3;
/// A call without a reply after this long is presumed lost: its own timeouts are shorter.
const CALL_LOST_AFTER: Duration = Duration::from_secs(30);
/// How long a child waits for its parent's release before it requests it.
const REQUEST_RELEASE_AFTER: Duration = Duration::from_secs(2);

/// The retry state of a run's messages, and of the offers of its tasks that have no row.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    offered: BTreeMap<OfferedTask, Offered>,
    sent: BTreeMap<MessageKey, Backoff>,
}

/// A compact [`Outgoing`] for a run that is not in memory. Its offers are repeated without loading
/// it.
#[derive(Debug, Default)]
pub(super) struct Parked {
    offered: Vec<Offered>,
    sent: Vec<(MessageKey, Backoff)>,
}

/// An offer that was sent, with its retry state.
#[derive(Debug)]
pub(super) struct Offered {
    backoff: Backoff,
    pub(super) offer: Box<Offer>,
}

impl Offered {
    pub(super) fn new(offer: Offer, now: Time) -> Offered {
        Offered { backoff: Backoff::due_at(now).advanced(now), offer: Box::new(offer) }
    }

    pub(super) fn again_at(&self) -> Time {
        self.backoff.again_at
    }

    /// Returns the offer if it is due again, and advances its backoff.
    pub(super) fn repeat(&mut self, now: Time) -> Option<Offer> {
        if self.backoff.again_at > now {
            return None;
        }

        self.backoff = self.backoff.advanced(now);
        Some((*self.offer).clone())
    }

    /// Schedules an early retry, because it was not delivered.
    pub(super) fn rejected(&mut self, now: Time) {
        self.backoff.retry_soon(now);
    }

    /// Makes it due now, and restarts its backoff.
    pub(super) fn reset(&mut self, now: Time) {
        self.backoff = Backoff::due_at(now);
    }

    /// Whether its queue is in one of these slots.
    pub(super) fn is_in(&self, slots: &BTreeSet<SlotId>) -> bool {
        slots.contains(&slot(&self.offer.run.workflow.namespace_id, &self.offer.queue))
    }
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    again_at: Time,
    /// The number of attempts so far.
    times: u32,
    /// The doublings of the periodic interval after the next attempt.
    doublings: u32,
}

impl Backoff {
    /// The backoff before the first attempt.
    fn due_at(at: Time) -> Backoff {
        Backoff { again_at: at, times: 0, doublings: 0 }
    }

    /// The backoff after sending now.
    fn advanced(self, now: Time) -> Backoff {
        let interval = OFFER_INTERVAL.delay(self.doublings);
        Backoff { again_at: now + interval, times: self.times + 1, doublings: self.doublings + 1 }
    }

    /// Schedules an early retry after a rejection.
    fn retry_soon(&mut self, now: Time) {
        // `times` is 0 after a reset.
        let interval = OFFER_AFTER_REJECTION.delay(self.times.saturating_sub(1));
        self.again_at = self.again_at.min(now + interval);

        // A long interval suits a task that waits in its queue. The first offer that arrives after
        // an outage is the most likely to be lost, because the nodes still disagree about leaders.
        self.doublings = self.doublings.min(DOUBLINGS_AFTER_REJECTION_MAX);
    }
}

impl Outgoing {
    /// Returns the offer for a task if it is due, and advances its backoff.
    pub(super) fn offer(
        &mut self,
        task: OfferedTask,
        now: Time,
        make: impl FnOnce(OfferedTask) -> Offer,
    ) -> Option<Offer> {
        let before = self.offered.get(&task).map(|offered| offered.backoff);
        if before.is_some_and(|backoff| backoff.again_at > now) {
            return None;
        }

        let offer = make(task.clone());
        let backoff = before.unwrap_or(Backoff::due_at(now)).advanced(now);
        self.offered.insert(task, Offered { backoff, offer: Box::new(offer.clone()) });
        Some(offer)
    }

    /// Drops and returns the offers of tasks that are no longer pending.
    pub(super) fn keep_offers(
        &mut self,
        is_pending: impl Fn(&OfferedTask) -> bool,
    ) -> impl Iterator<Item = Offer> {
        self.offered
            .extract_if(.., move |task, _| !is_pending(task))
            .map(|(_, offered)| *offered.offer)
    }

    /// Composes those of the `pending` messages that are due, and advances their backoff.
    pub(super) fn messages(
        &mut self,
        pending: Vec<MessageKey>,
        now: Time,
        mut compose: impl FnMut(MessageKey) -> Option<Message>,
    ) -> Vec<Message> {
        if pending.is_empty() && self.sent.is_empty() {
            return Vec::new();
        }

        let mut sent = BTreeMap::new();
        let mut messages = Vec::new();
        for entity in pending {
            let backoff = match self.sent.get(&entity) {
                // The parent's message is most likely in flight.
                None if entity == MessageKey::Release => {
                    Backoff::due_at(now + REQUEST_RELEASE_AFTER)
                }
                Some(before) if before.again_at > now => *before,
                before => {
                    messages.extend(compose(entity));
                    let backoff = before.copied().unwrap_or(Backoff::due_at(now)).advanced(now);
                    if entity.is_call() {
                        Backoff { again_at: now + CALL_LOST_AFTER, ..backoff }
                    } else {
                        backoff
                    }
                }
            };
            sent.insert(entity, backoff);
        }

        self.sent = sent;
        messages
    }

    pub(super) fn has_sent(&self) -> bool {
        !self.sent.is_empty()
    }

    /// The time of the next retry.
    pub(super) fn again_at(&self) -> Option<Time> {
        let offered = self.offered.values().map(|offered| &offered.backoff);
        offered.chain(self.sent.values()).map(|backoff| backoff.again_at).min()
    }

    /// Schedules early retries after a queue rejected a task or a message could not be delivered.
    pub(super) fn rejected(&mut self, now: Time) {
        let messages = self
            .sent
            .iter_mut()
            .filter(|(entity, _)| !entity.is_call())
            .map(|(_, backoff)| backoff);
        let offered = self.offered.values_mut().map(|offered| &mut offered.backoff);
        for backoff in offered.chain(messages) {
            backoff.retry_soon(now);
        }
    }

    /// Makes all offers and messages due now, except for calls, which are still in flight.
    pub(super) fn reset(&mut self) {
        self.offered.clear();
        self.sent.retain(|entity, _| entity.is_call());
    }

    /// Converts to the compact representation. Returns `None` if there is nothing to retry.
    pub(super) fn park(self) -> Option<Parked> {
        let offered = self.offered.into_values().collect();
        let parked = Parked { offered, sent: Vec::from_iter(self.sent) };
        (!parked.is_empty()).then_some(parked)
    }
}

impl Parked {
    pub(super) fn unpark(self) -> Outgoing {
        let offered = self.offered.into_iter().map(|offered| (offered.offer.task.clone(), offered));
        Outgoing { offered: offered.collect(), sent: BTreeMap::from_iter(self.sent) }
    }

    /// The offers that are due now, or `None` if a message is due, which requires loading the run.
    pub(super) fn repeated(&mut self, now: Time) -> Option<Vec<Offer>> {
        if self.sent.iter().any(|(_, backoff)| backoff.again_at <= now) {
            return None;
        }
        Some(self.offered.iter_mut().filter_map(|offered| offered.repeat(now)).collect())
    }

    pub(super) fn again_at(&self) -> Option<Time> {
        let offered = self.offered.iter().map(|offered| &offered.backoff);
        offered
            .chain(self.sent.iter().map(|(_, backoff)| backoff))
            .map(|backoff| backoff.again_at)
            .min()
    }

    /// Schedules early retries after a rejection. Returns the time of the first.
    pub(super) fn rejected(&mut self, now: Time) -> Option<Time> {
        for offered in &mut self.offered {
            offered.rejected(now);
        }
        self.offered.iter().map(Offered::again_at).min()
    }

    fn is_empty(&self) -> bool {
        self.offered.is_empty() && self.sent.is_empty()
    }

    /// Makes all messages, and the offers to queues in `slots`, due now. Returns whether there are
    /// any.
    pub(super) fn repeat_offers(&mut self, now: Time, slots: &BTreeSet<SlotId>) -> bool {
        let offered = self.offered.iter_mut().filter(|offered| offered.is_in(slots));
        let messages = self
            .sent
            .iter_mut()
            .filter(|(entity, _)| !entity.is_call())
            .map(|(_, backoff)| backoff);

        let mut is_any_due = false;
        for backoff in offered.map(|offered| &mut offered.backoff).chain(messages) {
            *backoff = Backoff::due_at(now);
            is_any_due = true;
        }
        is_any_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses between attempts, in milliseconds. The first `rejections` of them fail at once.
    fn pauses(attempts: usize, rejections: usize) -> Vec<u128> {
        let mut backoff = Backoff::due_at(Time(0));
        let mut pauses = Vec::new();
        for attempt in 0..attempts {
            let now = backoff.again_at;
            backoff = backoff.advanced(now);
            if attempt < rejections {
                backoff.retry_soon(now);
            }
            pauses.push(backoff.again_at.since(now).as_millis());
        }
        pauses
    }

    #[test]
    fn a_delivered_offer_is_repeated_ever_more_rarely() {
        assert_eq!(pauses(10, 0)[6..], [128_000, 256_000, 300_000, 300_000]);
    }

    #[test]
    fn an_offer_that_is_lost_after_an_outage_is_repeated_within_seconds() {
        let pauses = pauses(10, 8);
        assert_eq!(pauses[..8], [200, 400, 800, 1_600, 3_200, 6_400, 10_000, 10_000]);
        assert_eq!(pauses[8..], [16_000, 32_000]);
    }
}
