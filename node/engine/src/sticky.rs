//! The placement of sticky queues, as a sans-IO state machine. Each node has one.
//!
//! A sticky queue is on the node that its worker polls, its *host*. The leader of the queue's shard,
//! which would own any other queue, only records the host. A node *claims* the queue when a worker
//! polls it there, and becomes the host unless another node has claimed it recently. So a worker that
//! polls several nodes, as through a proxy, still has one queue, to which the others forward its
//! polls.
//!
//! For example, node 1 hosts a queue and crashes, and the worker reconnects to node 2:
//!
//! 1. [`Hosts::route_poll`] on node 2 returns a claim. The leader [decides](Hosts::decide) that
//!    node 1 stays the host, and node 2 [learns](Hosts::learn) that.
//! 2. The forwarded poll fails. The claim of its retry names the failed host, and succeeds.
//! 3. The leader announces the takeover. On node 2 the queue is [`Placement::Arriving`], and then
//!    [`Placement::Hosted`].
//!
//! # Invariants
//!
//! - In one term, the leader records one host for a queue, and announces each change of it.
//! - A node never replaces a decision by an earlier one, in whatever order they arrive. So once they
//!   all have, only the recorded host takes itself for the host.
//! - A node that ceases to be the host closes the queue.
//!
//! All of this is soft state, and holds for one term of that leader. A task that is offered to the
//! wrong node is rejected and offered again. At worst it times out, and moves to the normal queue.
//!
//! All keys are unversioned, and all times are monotonic.

mod claims;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use everlog_types::{id::NodeId, time::Time};
use serde::{Deserialize, Serialize};

use self::claims::Claims;
use crate::queue::{QUEUE_IDLE, QueueKey};

pub use self::claims::Claim;

/// A node requests the host again after this time. If a worker polls it, that renews its claim.
const REFRESH_AFTER: Duration = Duration::from_secs(5);
/// A new host expects the poll that has made it one for this long.
const FIRST_POLL_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of queues whose host a node remembers. It requests any further one each time, unless
/// it is the host itself. The leaders limit the number of those.
const KNOWN_MAX: usize = 64 * 1024;

/// This node's knowledge of hosts, and the claims that it records as a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Hosts {
    me: NodeId,
    /// This node is about to stop, and leaves its queues to the next node that claims them.
    is_draining: bool,
    claims: Claims,
    /// The number of decisions that this node has made as a leader.
    decisions: u64,
    known: BTreeMap<QueueKey, Known>,
    swept_at: Time,
}

/// The leader of a queue's shard, as this node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub term: u64,
}

/// A leader's decision about the host of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Decision {
    /// With `serial`, it orders the decisions.
    term: u64,
    serial: u64,
    /// `None` leaves the queue on the leader.
    pub host: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Known {
    decision: Decision,
    learned_at: Time,
    /// When this node first learned of that host.
    since: Time,
    /// When this node last claimed the queue, successfully or not.
    claimed_at: Option<Time>,
}

/// The state of a sticky queue on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// It is on another node, or its shard has no leader.
    Elsewhere,
    /// It is here because this node leads its shard, and knows of no host.
    Unclaimed,
    /// This node has just become the host, and the poll that has claimed it may be on its way.
    Arriving,
    Hosted,
    /// It is here, but this node is about to stop.
    Leaving,
}

/// The way by which a poll has come to look for its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollAttempt {
    /// A worker has called this node.
    First,
    /// The same, and an earlier attempt has failed. The host may be dead, or about to stop.
    Retry,
    /// Another node takes this one for the queue's host.
    Forwarded,
}

/// The next step of a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Host(NodeId),
    /// The leader must decide.
    Ask(Option<Claim>),
    /// This node is stopping. The one that has forwarded the poll will claim the queue.
    Rejected,
}

impl Hosts {
    pub fn new(me: NodeId) -> Hosts {
        Hosts {
            me,
            is_draining: false,
            claims: Claims::new(),
            decisions: 0,
            known: BTreeMap::new(),
            swept_at: Time::default(),
        }
    }

    pub fn drain(&mut self) {
        self.is_draining = true;
    }

    pub fn placement(&self, now: Time, key: &QueueKey, leader: Leader) -> Placement {
        let known = self.known(key, leader.term);
        let host = known.and_then(|known| known.decision.host);

        if host.unwrap_or(leader.node) != self.me {
            Placement::Elsewhere
        } else if self.is_draining {
            Placement::Leaving
        } else if host.is_none() {
            Placement::Unclaimed
        } else if known.is_some_and(|known| now < known.since + FIRST_POLL_WITHIN) {
            Placement::Arriving
        } else {
            Placement::Hosted
        }
    }

    /// The last host that this node has learned of in a term, however long ago.
    pub fn last_host(&self, key: &QueueKey, term: u64) -> Option<NodeId> {
        self.known(key, term)?.decision.host
    }

    /// The host, if the leader has named it recently and it is connected.
    pub fn recent_host(
        &self,
        now: Time,
        key: &QueueKey,
        term: u64,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let known = self.known(key, term).filter(|it| now < it.learned_at + REFRESH_AFTER)?;
        known.decision.host.filter(|host| is_connected(*host))
    }

    pub fn route_poll(
        &self,
        now: Time,
        key: &QueueKey,
        term: u64,
        attempt: PollAttempt,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Route {
        let recent = self.recent_host(now, key, term, is_connected);
        let ask = |failed_host| {
            Route::Ask((!self.is_draining).then_some(Claim { node: self.me, failed_host }))
        };

        match attempt {
            PollAttempt::First => {
                let claimed_at = self.known(key, term).and_then(|known| known.claimed_at);
                let has_claimed = claimed_at.is_some_and(|at| now < at + REFRESH_AFTER);
                recent.filter(|_| has_claimed).map_or(ask(None), Route::Host)
            }
            PollAttempt::Retry => ask(self.last_host(key, term)),
            PollAttempt::Forwarded if self.is_draining => Route::Rejected,
            PollAttempt::Forwarded if recent == Some(self.me) => Route::Host(self.me),
            PollAttempt::Forwarded => Route::Ask(None),
        }
    }

    /// Decides on the host, as the leader in `term`. Also returns whether the claim has taken the
    /// queue from another node, which must be announced to all.
    ///
    /// A host `is_gone` if a worker that had outlived it would have polled another node by now.
    pub fn decide(
        &mut self,
        now: Time,
        key: &QueueKey,
        term: u64,
        claim: Option<Claim>,
        is_gone: impl Fn(NodeId) -> bool,
    ) -> (Decision, bool) {
        let before = self.claims.host(key, term);
        let host = match claim {
            Some(claim) => self.claims.claim(now, key, term, claim),
            None => before.filter(|host| !is_gone(*host)),
        };

        self.decisions += 1;
        let is_takeover = claim.is_some() && before.is_some() && host != before;
        (Decision { term, serial: self.decisions, host }, is_takeover)
    }

    /// Handles a reply or an announcement of the leader. Returns whether this node has ceased to be
    /// the host, and must close the queue.
    #[must_use]
    pub fn learn(
        &mut self,
        now: Time,
        key: &QueueKey,
        decision: Decision,
        has_claimed: bool,
    ) -> bool {
        self.sweep(now);
        let me = Some(self.me);
        let claimed_at = has_claimed.then_some(now);

        let Some(known) = self.known.get_mut(key).filter(|it| it.decision.term >= decision.term)
        else {
            let has_space = self.known.len() < KNOWN_MAX || self.known.contains_key(key);
            if has_space || decision.host == me {
                let known = Known { decision, learned_at: now, since: now, claimed_at };
                self.known.insert(key.clone(), known);
            }
            return false;
        };
        if known.decision.term > decision.term {
            return false;
        }

        known.claimed_at = claimed_at.or(known.claimed_at);
        // No reply is delayed for that long. So its leader has restarted in the same term, and
        // counts anew.
        let is_expired = now >= known.learned_at + REFRESH_AFTER;
        if decision < known.decision && !is_expired {
            return false;
        }

        let before = std::mem::replace(&mut known.decision, decision).host;
        known.learned_at = now;
        if before != decision.host {
            known.since = now;
        }
        before == me && decision.host != me
    }

    fn known(&self, key: &QueueKey, term: u64) -> Option<&Known> {
        debug_assert!(key.version.is_none(), "all versions of a queue have one host");
        self.known.get(key).filter(|known| known.decision.term == term)
    }

    fn sweep(&mut self, now: Time) {
        if now < self.swept_at + REFRESH_AFTER {
            return;
        }

        self.swept_at = now;
        let me = Some(self.me);
        self.known.retain(|_, known| {
            // The host needs its entry for as long as polls may wait.
            let kept_for = if known.decision.host == me { QUEUE_IDLE } else { REFRESH_AFTER };
            now < known.learned_at + kept_for
        });
    }
}
