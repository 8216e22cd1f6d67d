//! Telling others what a run owes, again and again until it is done.
//!
//! A queue is soft state on some node. It may have lost a task, so an offer that leads to nothing is
//! repeated, at growing intervals; a queue that has the task already ignores the repetition. Messages to
//! other workflows and calls of Nexus handlers are repeated likewise: the receiver or its answer may be lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Offer, OfferedTask};
use crate::{
    base::{key::slot, time::Time},
    workflow::message::{Entity, Message},
};

const OFFER_INTERVAL_MIN: Duration = Duration::from_secs(2);
const OFFER_INTERVAL_MAX: Duration = Duration::from_secs(5 * 60);
/// How soon a task is offered again after it could not be: soon at first, since the queue may only be moving.
const OFFER_AFTER_REJECTION_MIN: Duration = Duration::from_millis(200);
const OFFER_AFTER_REJECTION_MAX: Duration = Duration::from_secs(10);
/// More doublings than any of these intervals needs.
const DOUBLINGS_MAX: u32 = 10;
/// A call that was not answered for so long was lost: its own timeouts are shorter.
const CALL_LOST_AFTER: Duration = Duration::from_secs(30);
/// How long a child waits for its release before it asks for it.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// What others have been told of a run: when it is to be repeated, and how often it was said.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    offered: BTreeMap<OfferedTask, Offered>,
    sent: BTreeMap<Entity, Backoff>,
}

/// The same while the run is not in memory: a hundred thousand tasks may wait for workers. Offers are repeated without
/// it.
#[derive(Debug, Default)]
pub(super) struct Parked {
    offered: Vec<Offered>,
    sent: Vec<(Entity, Backoff)>,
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
    /// Now, after so many times before.
    fn again(now: Time, times: u32) -> Backoff {
        let interval = doubled(OFFER_INTERVAL_MIN, times).min(OFFER_INTERVAL_MAX);
        Backoff { again_at: now + interval, times: times + 1 }
    }

    /// It was rejected.
    fn put_off(&mut self, now: Time) {
        let interval = doubled(OFFER_AFTER_REJECTION_MIN, self.times.saturating_sub(1));
        self.again_at = self.again_at.min(now + interval.min(OFFER_AFTER_REJECTION_MAX));
    }
}

fn doubled(interval: Duration, times: u32) -> Duration {
    interval.saturating_mul(1 << times.min(DOUBLINGS_MAX))
}

impl Outgoing {
    /// The offer of a task, if it is time for that, which is noted.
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

    /// Tasks that are no longer owed are forgotten.
    pub(super) fn keep_offers(&mut self, is_owed: impl Fn(&OfferedTask) -> bool) {
        if !self.offered.is_empty() {
            self.offered.retain(|task, _| is_owed(task));
        }
    }

    /// The messages that are to be sent now, of all that are owed.
    pub(super) fn messages(
        &mut self,
        owed: Vec<Entity>,
        now: Time,
        mut compose: impl FnMut(Entity) -> Option<Message>,
    ) -> Vec<Message> {
        if owed.is_empty() && self.sent.is_empty() {
            return Vec::new();
        }
        let mut sent = BTreeMap::new();
        let mut messages = Vec::new();
        for entity in owed {
            let backoff = match self.sent.get(&entity) {
                // The parent's word is on its way, most likely.
                None if entity == Entity::Release => Backoff { again_at: now + ASK_AFTER, times: 0 },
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

    /// When something is to be repeated.
    pub(super) fn again_at(&self) -> Option<Time> {
        let offered = self.offered.values().map(|offered| &offered.backoff);
        offered.chain(self.sent.values()).map(|backoff| backoff.again_at).min()
    }

    /// A queue rejected a task, or nobody could be reached with a message.
    pub(super) fn rejected(&mut self, now: Time) {
        let messages =
            self.sent.iter_mut().filter(|(entity, _)| !entity.is_call()).map(|(_, backoff)| backoff);
        let offered = self.offered.values_mut().map(|offered| &mut offered.backoff);
        offered.chain(messages).for_each(|backoff| backoff.put_off(now));
    }

    /// A queue has no room for a task: [somebody](super::held_back) says when it is offered again.
    pub(super) fn hold(&mut self, task: &OfferedTask) {
        if let Some(offered) = self.offered.get_mut(task) {
            offered.backoff.again_at = Time::NEVER;
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.offered.values().any(|offered| offered.backoff.again_at == Time::NEVER)
    }

    /// What was held back is offered now.
    pub(super) fn release(&mut self) {
        self.offered.retain(|_, offered| offered.backoff.again_at < Time::NEVER);
    }

    /// Everything is to be said anew, but for calls, which somebody is making.
    pub(super) fn forget(&mut self) {
        self.offered.clear();
        self.sent.retain(|entity, _| entity.is_call());
    }

    /// None if nobody has been told anything.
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

    /// The offers that are to be repeated now. None if there is something else to say, for which the run is needed.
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

    /// Says when the first of the tasks is to be offered again.
    pub(super) fn rejected(&mut self, now: Time) -> Option<Time> {
        let backoff = self.offered.iter_mut().map(|offered| {
            offered.backoff.put_off(now);
            offered.backoff.again_at
        });
        backoff.min()
    }

    /// A queue has no room for a task.
    pub(super) fn hold(&mut self, task: &OfferedTask) {
        self.offered.retain(|offered| offered.offer.task != *task);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.offered.is_empty() && self.sent.is_empty()
    }

    /// Messages, and offers to the queues of these slots, are to be sent anew, now. Whether there are any.
    pub(super) fn forget_offers(&mut self, now: Time, slots: &BTreeSet<u16>) -> bool {
        let has_moved = |offer: &Offer| slots.contains(&slot(&offer.run.workflow.namespace_id, &offer.queue));
        let offered = self.offered.iter_mut().filter(|offered| has_moved(&offered.offer));
        let messages =
            self.sent.iter_mut().filter(|(entity, _)| !entity.is_call()).map(|(_, backoff)| backoff);
        let backoff = offered.map(|offered| &mut offered.backoff).chain(messages);
        backoff.map(|backoff| *backoff = Backoff { again_at: now, times: 0 }).count() > 0
    }
}
