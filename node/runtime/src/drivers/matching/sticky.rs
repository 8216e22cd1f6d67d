//! The placement of sticky queues: each is on the node that its worker polls, its *host*.
//!
//! The leader of the queue's shard, which would own any other queue, only records the host. A node
//! *claims* the queue when a worker polls it there. It becomes the host unless another node has
//! claimed the queue recently, and serves it. So a worker that polls several nodes, as through
//! a proxy, still has one queue, to which the other nodes forward its polls.
//!
//! All of this is soft state, and holds for one term of that leader. A task that is offered to
//! the wrong node is rejected and offered again. At worst it times out, and moves to the normal queue.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_api::backend::PollAttempt;
use everlog_engine::queue::{QUEUE_IDLE, QueueKey, QueueKind, STICKY_POLLER_AWAY_MAX};
use everlog_state::{base::reject::Reject, task::Offer};
use everlog_types::{budget::Budget, id::NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Matching, Message, QueueName};
use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// A node asks for the host again after this time. If a worker polls it, that renews its claim.
const REFRESH_AFTER: Duration = Duration::from_secs(5);
/// Another node may take a queue this long after its host's last claim.
const CLAIM_LASTS: Duration = Duration::from_secs(15);
/// A new host expects the poll that has made it one for this long.
const FIRST_POLL_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of hosts that a node records as a leader. Further queues stay on that node.
const CLAIMS_MAX: usize = 32 * 1024;

/// Asks the leader of a sticky queue's shard for the host. The reply is `None` if it has none.
#[derive(Debug, Serialize, Deserialize)]
struct FindHost {
    queue: QueueName,
    claim: Option<Claim>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Claim {
    node: NodeId,
    /// The host to which that node has failed to forward a poll.
    failed_host: Option<NodeId>,
}

/// Announces that a node has taken a sticky queue from another.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AnnounceHost {
    queue: QueueName,
    term: u64,
    host: NodeId,
}

rpcs! {
    FindHost => Option<NodeId>, batched = true;
    AnnounceHost => ();
}

pub(super) fn register(handlers: &mut Handlers, matching: &Matching) {
    handlers
        .add(&matching.hosts, async |hosts, FindHost { queue, claim }| hosts.decide(queue, claim));
    handlers.add(matching, async |matching, AnnounceHost { queue, term, host }| {
        matching.learn_host(&queue.key(), term, Some(host), false).await;
        Ok(())
    });
}

/// The queue of a task, if that is a sticky one.
pub(super) fn queue_of(offer: &Offer) -> Option<QueueKey> {
    let kind = QueueKind::of(&offer.task);
    let namespace_id = &offer.run.workflow.namespace_id;
    (kind == QueueKind::Sticky).then(|| QueueKey::unversioned(namespace_id, &offer.queue, kind))
}

/// This node's knowledge of hosts. Cheap to clone.
#[derive(Clone)]
pub(super) struct Hosts {
    context: NodeContext,
    claims: Arc<Mutex<Claims>>,
    cache: Arc<Mutex<Cache>>,
    /// This node is about to stop, and leaves its queues to the next node that claims them.
    is_draining: Arc<AtomicBool>,
}

/// The host of a queue in one term of its shard.
#[derive(Clone, Copy, Debug)]
struct Host {
    node: NodeId,
    term: u64,
    /// The time of its last claim or, in the cache, of the last reply that named it.
    at: Instant,
}

/// The hosts that this node records as a leader, by unversioned key.
struct Claims {
    hosts: BTreeMap<QueueKey, Host>,
    counts: Budget,
    swept_at: Instant,
}

/// The replies of leaders, by unversioned key.
struct Cache {
    hosts: BTreeMap<QueueKey, Cached>,
    swept_at: Instant,
}

#[derive(Clone, Copy)]
struct Cached {
    host: Host,
    /// When this node last claimed the queue, successfully or not.
    claimed_at: Option<Instant>,
    /// When this node first learned of that host.
    since: Instant,
}

impl Claims {
    fn new(capacity: usize) -> Claims {
        Claims { hosts: BTreeMap::new(), counts: Budget::new(capacity), swept_at: Instant::now() }
    }

    fn host(&self, key: &QueueKey, term: u64) -> Option<NodeId> {
        self.hosts.get(key).filter(|host| host.term == term).map(|host| host.node)
    }

    fn claim(&mut self, key: &QueueKey, claim: Host, failed_host: Option<NodeId>) {
        if claim.at >= self.swept_at + CLAIM_LASTS {
            self.swept_at = claim.at;
            for (key, _) in self.hosts.extract_if(.., |_, host| claim.at >= host.at + QUEUE_IDLE) {
                self.counts.release(&key.namespace_id, 1);
            }
        }

        let succeeds = match self.hosts.get(key) {
            None => self.counts.try_acquire(&key.namespace_id, 1),
            Some(host) if host.node == claim.node || host.term != claim.term => true,
            Some(host) => claim.at >= host.at + CLAIM_LASTS || failed_host == Some(host.node),
        };
        if succeeds {
            self.hosts.insert(key.clone(), claim);
        }
    }
}

impl Hosts {
    pub(super) fn new(context: NodeContext) -> Hosts {
        let claims = Arc::new(Mutex::new(Claims::new(CLAIMS_MAX)));
        let cache = Cache { hosts: BTreeMap::new(), swept_at: Instant::now() };
        Hosts { context, claims, cache: Arc::new(Mutex::new(cache)), is_draining: Arc::default() }
    }

    pub(super) fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// The last host that this node has learned of in the current term, however long ago.
    pub(super) fn last_known(&self, key: &QueueKey) -> Option<NodeId> {
        self.cached(&key.of_version(None)).map(|cached| cached.host.node)
    }

    /// Whether this node has only just learned of the host.
    pub(super) fn is_new(&self, key: &QueueKey) -> bool {
        let cached = self.cached(&key.of_version(None));
        cached.is_some_and(|cached| cached.since.elapsed() < FIRST_POLL_WITHIN)
    }

    /// The host, if it was confirmed recently and can be reached.
    pub(super) fn recent(&self, key: &QueueKey) -> Option<NodeId> {
        self.cached(key).map(|cached| cached.host).filter(|it| self.is_usable(it)).map(|it| it.node)
    }

    fn cached(&self, key: &QueueKey) -> Option<Cached> {
        let (_, term) = self.leader(key).ok()?;
        self.cache.lock().hosts.get(key).copied().filter(|cached| cached.host.term == term)
    }

    fn is_usable(&self, host: &Host) -> bool {
        host.at.elapsed() < REFRESH_AFTER && self.context.peers.up_for(host.node, Duration::ZERO)
    }

    /// The leader of a queue's shard, and its term.
    fn leader(&self, key: &QueueKey) -> Result<(NodeId, u64), Reject> {
        let shard = self.context.router.shard_of(&key.namespace_id, &key.name);
        let known = self.context.group(shard)?.current_leadership();
        let no_leader = || Reject::Unavailable(everlog_api::status::NO_LEADER.into());
        Ok((known.leader.ok_or_else(no_leader)?, known.term))
    }

    /// Answers [`FindHost`] on the leader.
    fn decide(&self, queue: QueueName, claim: Option<Claim>) -> Result<Option<NodeId>, Reject> {
        let key = queue.key();
        let (leader, term) = self.leader(&key)?;
        if leader != self.context.me() {
            return Err(Reject::Unavailable("this node does not lead the shard".into()));
        }

        let mut claims = self.claims.lock();
        let before = claims.host(&key, term);
        let Some(Claim { node, failed_host }) = claim else {
            // A worker that had outlived its host would have polled another node by now.
            let is_gone = |host| self.context.peers.down_for(host, STICKY_POLLER_AWAY_MAX);
            return Ok(before.filter(|host| !is_gone(*host)));
        };
        claims.claim(&key, Host { node, term, at: Instant::now() }, failed_host);

        let after = claims.host(&key, term);
        if before.is_some() && after != before {
            let context = self.context.clone();
            let announcement = AnnounceHost { queue, term, host: node };
            // A node that misses it learns of the host when it asks again.
            tokio::spawn(async move { context.call_members(announcement).await });
        }
        Ok(after)
    }

    /// Updates the cache. Returns whether this node has ceased to be the host.
    fn remember(&self, key: &QueueKey, term: u64, node: Option<NodeId>, has_claimed: bool) -> bool {
        let now = Instant::now();
        let me = self.context.me();
        let mut cache = self.cache.lock();

        if now >= cache.swept_at + REFRESH_AFTER {
            cache.swept_at = now;
            // The host needs its entry for as long as polls may wait.
            cache.hosts.retain(|_, Cached { host, .. }| {
                now < host.at + if host.node == me { QUEUE_IDLE } else { REFRESH_AFTER }
            });
        }

        let before = cache.hosts.get(key).copied();
        if before.is_some_and(|before| before.host.term > term) {
            return false;
        }

        let before = before.filter(|before| before.host.term == term);
        let claimed_at = if has_claimed { Some(now) } else { before.and_then(|it| it.claimed_at) };
        let since = before.filter(|it| Some(it.host.node) == node).map_or(now, |it| it.since);
        match node.map(|node| Host { node, term, at: now }) {
            Some(host) => cache.hosts.insert(key.clone(), Cached { host, claimed_at, since }),
            None => cache.hosts.remove(key),
        };
        before.is_some_and(|before| before.host.node == me) && node != Some(me)
    }
}

impl Matching {
    /// Returns the node on which a poll of a sticky queue must wait.
    pub async fn host_for_poll(
        &self,
        key: &QueueKey,
        attempt: PollAttempt,
    ) -> Result<NodeId, Reject> {
        let me = self.context.me();
        let is_draining = self.hosts.is_draining();
        if is_draining && attempt == PollAttempt::Forwarded {
            return Err(Reject::Unavailable("this node is stopping".into()));
        }

        let is_valid = |cached: &Cached| match attempt {
            PollAttempt::First => cached.claimed_at.is_some_and(|at| at.elapsed() < REFRESH_AFTER),
            PollAttempt::Retry => false,
            PollAttempt::Forwarded => cached.host.node == me,
        };
        let cached = self.hosts.cached(key);
        if let Some(cached) = cached.filter(|it| is_valid(it) && self.hosts.is_usable(&it.host)) {
            return Ok(cached.host.node);
        }

        let failed_host = cached.filter(|_| attempt == PollAttempt::Retry).map(|it| it.host.node);
        let claims = !is_draining && attempt != PollAttempt::Forwarded;
        Box::pin(self.ask_leader(key, claims.then_some(Claim { node: me, failed_host }))).await
    }

    /// Asks for the host of a sticky queue. A queue without one is on its shard's leader.
    pub async fn find_host(&self, key: &QueueKey) -> Result<NodeId, Reject> {
        self.ask_leader(key, None).await
    }

    async fn ask_leader(&self, key: &QueueKey, claim: Option<Claim>) -> Result<NodeId, Reject> {
        let (leader, term) = self.hosts.leader(key)?;
        let request = FindHost { queue: QueueName::new(key), claim };
        let host = self.context.rpc.call(leader, request).await?;

        self.learn_host(key, term, host, claim.is_some()).await;
        Ok(host.unwrap_or(leader))
    }

    async fn learn_host(&self, key: &QueueKey, term: u64, host: Option<NodeId>, has_claimed: bool) {
        if self.hosts.remember(key, term, host, has_claimed) {
            self.inbox(key).send(&key.namespace_id, Message::Close { key: key.clone() }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(namespace_id: &str, name: &str) -> QueueKey {
        QueueKey::unversioned(&namespace_id.into(), name, QueueKind::Sticky)
    }

    #[test]
    fn a_host_keeps_its_queue_while_it_renews_its_claim_and_serves_polls() {
        let mut claims = Claims::new(100);
        let key = key("namespace", "worker");
        let began = Instant::now();
        let mut claim = |node, term, second, failed_host: Option<u64>| {
            let at = began + Duration::from_secs(second);
            claims.claim(
                &key,
                Host { node: NodeId::new(node), term, at },
                failed_host.map(NodeId::new),
            );
            claims.host(&key, term).map(NodeId::get)
        };

        assert_eq!(claim(1, 1, 0, None), Some(1));
        assert_eq!(claim(2, 1, 9, None), Some(1));
        assert_eq!(claim(1, 1, 10, None), Some(1));
        assert_eq!(claim(2, 1, 24, None), Some(1), "the claim was renewed");
        assert_eq!(claim(2, 1, 25, None), Some(2), "the worker has moved");
        assert_eq!(claim(3, 1, 26, Some(1)), Some(2), "that was an earlier host");
        assert_eq!(claim(3, 1, 26, Some(2)), Some(3), "the host has failed");
        assert_eq!(claim(1, 2, 27, None), Some(1), "other leaders may have chosen meanwhile");
    }

    #[test]
    fn one_namespace_cannot_take_all_claims_and_unused_ones_expire() {
        let mut claims = Claims::new(100);
        let began = Instant::now();
        let mut succeeds = |key: QueueKey, at| {
            claims.claim(&key, Host { node: NodeId::new(1), term: 1, at }, None);
            claims.host(&key, 1).is_some()
        };

        let granted = (0..100).filter(|name| succeeds(key("greedy", &name.to_string()), began));
        assert!((1..100).contains(&granted.count()));
        assert!(succeeds(key("modest", "worker"), began));
        assert!(!succeeds(key("greedy", "late"), began));
        assert!(succeeds(key("greedy", "late"), began + QUEUE_IDLE));
    }
}
