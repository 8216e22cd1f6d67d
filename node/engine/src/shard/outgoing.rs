//! At-least-once delivery of a run's offers and messages, with exponential backoff.
//!
//! A queue is soft state on some node and may lose a task, so an offer is repeated until the task is started. A queue
//! that already has the task ignores the duplicate. Messages to other workflows and calls to Nexus handlers are retried
//! in the same way, since the request or its reply may be lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Offer, OfferedTask};
use crate::{
    base::{key::slot, time::Time},
    workflow::message::{Message, MessageKey},
};

const OFFER_INTERVAL_MIN: Duration = Duration::from_secs(2);
const OFFER_INTERVAL_MAX: Duration = Duration::from_secs(5 * 60);
/// The backoff after a failed offer. It starts short, since the queue may only be moving.
const OFFER_AFTER_REJECTION_MIN: Duration = Duration::from_millis(200);
const OFFER_AFTER_REJECTION_MAX: Duration = Duration::from_secs(10);
/// Enough doublings to reach each of these maximums.
const DOUBLINGS_MAX: u32 = 10;
/// A call without a reply after this long is presumed lost: its own timeouts are shorter.
const CALL_LOST_AFTER: Duration = Duration::from_secs(30);
/// How long a child waits for its parent's release before it requests it.
const REQUEST_RELEASE_AFTER: Duration = Duration::from_secs(2);

/// The retry state of a run's offers and messages.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    offered: BTreeMap<OfferedTask, Offered>,
    sent: BTreeMap<MessageKey, Backoff>,
}

/// A compact [`Outgoing`] for a run that is not in memory. A hundred thousand tasks may be waiting for workers, and
/// their offers are repeated without loading the runs.
#[derive(Debug, Default)]
pub(super) struct Parked {
    offered: Vec<Offered>,
    sent: Vec<(MessageKey, Backoff)>,
}

#[derive(Debug)]
struct Offered {
    backoff: Backoff,
    offer: Box<Offer>,
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    again_at: Time,
    times: u32,
}

impl Backoff {
    /// The backoff after sending now, with `times` earlier attempts.
    fn again(now: Time, times: u32) -> Backoff {
        let interval = doubled(OFFER_INTERVAL_MIN, times).min(OFFER_INTERVAL_MAX);
        Backoff { again_at: now + interval, times: times + 1 }
    }

    /// Schedules an early retry after a rejection.
    fn retry_soon(&mut self, now: Time) {
        let interval = doubled(OFFER_AFTER_REJECTION_MIN, self.times.saturating_sub(1));
        self.again_at = self.again_at.min(now + interval.min(OFFER_AFTER_REJECTION_MAX));
    }
}

fn doubled(interval: Duration, times: u32) -> Duration {
    interval.saturating_mul(1 << times.min(DOUBLINGS_MAX))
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
        let backoff = Backoff::again(now, before.map_or(0, |backoff| backoff.times));
        self.offered.insert(task, Offered { backoff, offer: Box::new(offer.clone()) });
        Some(offer)
    }

    /// Drops the state of tasks that are no longer pending.
    pub(super) fn keep_offers(&mut self, is_pending: impl Fn(&OfferedTask) -> bool) {
        if !self.offered.is_empty() {
            self.offered.retain(|task, _| is_pending(task));
        }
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
                    Backoff { again_at: now + REQUEST_RELEASE_AFTER, times: 0 }
                }
                Some(before) if before.again_at > now => *before,
                before => {
                    messages.extend(compose(entity));
                    let times = before.map_or(0, |backoff| backoff.times);
                    match entity.is_call() {
                        true => Backoff { again_at: now + CALL_LOST_AFTER, times: times + 1 },
                        false => Backoff::again(now, times),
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
        let messages =
            self.sent.iter_mut().filter(|(entity, _)| !entity.is_call()).map(|(_, backoff)| backoff);
        let offered = self.offered.values_mut().map(|offered| &mut offered.backoff);
        offered.chain(messages).for_each(|backoff| backoff.retry_soon(now));
    }

    /// Suspends retries of a task whose queue is full. [`DeferredTasks`](super::deferred::DeferredTasks) resumes them.
    pub(super) fn hold(&mut self, task: &OfferedTask) {
        if let Some(offered) = self.offered.get_mut(task) {
            offered.backoff.again_at = Time::NEVER;
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.offered.values().any(|offered| offered.backoff.again_at == Time::NEVER)
    }

    /// Makes the deferred tasks due now.
    pub(super) fn release(&mut self) {
        self.offered.retain(|_, offered| offered.backoff.again_at < Time::NEVER);
    }

    /// Makes all offers and messages due now, except for calls, which are still in flight.
    pub(super) fn reset(&mut self) {
        self.offered.clear();
        self.sent.retain(|entity, _| entity.is_call());
    }

    /// Converts to the compact representation. Returns `None` if there is nothing to retry.
    pub(super) fn park(mut self) -> Option<Parked> {
        self.release();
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
        let due = self.offered.iter_mut().filter(|offered| offered.backoff.again_at <= now);
        let repeated = due.map(|offered| {
            offered.backoff = Backoff::again(now, offered.backoff.times);
            (*offered.offer).clone()
        });
        Some(repeated.collect())
    }

    pub(super) fn again_at(&self) -> Option<Time> {
        let offered = self.offered.iter().map(|offered| &offered.backoff);
        offered.chain(self.sent.iter().map(|(_, backoff)| backoff)).map(|backoff| backoff.again_at).min()
    }

    /// Schedules early retries after a rejection. Returns the time of the first.
    pub(super) fn rejected(&mut self, now: Time) -> Option<Time> {
        let backoff = self.offered.iter_mut().map(|offered| {
            offered.backoff.retry_soon(now);
            offered.backoff.again_at
        });
        backoff.min()
    }

    /// Drops the offer of a task whose queue is full.
    pub(super) fn hold(&mut self, task: &OfferedTask) {
        self.offered.retain(|offered| offered.offer.task != *task);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.offered.is_empty() && self.sent.is_empty()
    }

    /// Makes all messages, and the offers to queues in `slots`, due now. Returns whether there are any.
    pub(super) fn repeat_offers(&mut self, now: Time, slots: &BTreeSet<u16>) -> bool {
        let has_moved = |offer: &Offer| slots.contains(&slot(&offer.run.workflow.namespace_id, &offer.queue));
        let offered = self.offered.iter_mut().filter(|offered| has_moved(&offered.offer));
        let messages =
            self.sent.iter_mut().filter(|(entity, _)| !entity.is_call()).map(|(_, backoff)| backoff);
        let backoff = offered.map(|offered| &mut offered.backoff).chain(messages);
        backoff.map(|backoff| *backoff = Backoff { again_at: now, times: 0 }).count() > 0
    }
}
