//! The hosts that a node records as the leader of their queues' shards.

use std::{collections::BTreeMap, time::Duration};

use everlog_types::{budget::Budget, id::NodeId, time::Time};
use serde::{Deserialize, Serialize};

use crate::queue::{QUEUE_IDLE, QueueKey};

/// Another node may take a queue this long after its host's last claim.
pub(super) const CLAIM_LASTS: Duration = Duration::from_secs(15);
/// Maximum number of recorded hosts, of which a namespace has its share. Further queues stay on the
/// leader.
const CLAIMS_MAX: usize = 32 * 1024;

/// The request of a node to become or to remain the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Claim {
    pub(super) node: NodeId,
    /// The host to which that node has failed to forward a poll.
    pub(super) failed_host: Option<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Claims {
    hosts: BTreeMap<QueueKey, Host>,
    counts: Budget,
    swept_at: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Host {
    node: NodeId,
    term: u64,
    claimed_at: Time,
}

impl Claims {
    pub(super) fn new() -> Claims {
        let counts = Budget::new(CLAIMS_MAX);
        Claims { hosts: BTreeMap::new(), counts, swept_at: Time::default() }
    }

    pub(super) fn host(&self, key: &QueueKey, term: u64) -> Option<NodeId> {
        self.hosts.get(key).filter(|host| host.term == term).map(|host| host.node)
    }

    /// Returns the host after the claim.
    pub(super) fn claim(
        &mut self,
        now: Time,
        key: &QueueKey,
        term: u64,
        Claim { node, failed_host }: Claim,
    ) -> Option<NodeId> {
        if now >= self.swept_at + CLAIM_LASTS {
            self.swept_at = now;
            for (key, _) in self.hosts.extract_if(.., |_, it| now >= it.claimed_at + QUEUE_IDLE) {
                self.counts.release(&key.namespace_id, 1);
            }
        }

        let succeeds = match self.hosts.get(key) {
            None => self.counts.try_acquire(&key.namespace_id, 1),
            Some(host) if host.node == node || host.term != term => true,
            Some(host) => now >= host.claimed_at + CLAIM_LASTS || failed_host == Some(host.node),
        };
        if succeeds {
            self.hosts.insert(key.clone(), Host { node, term, claimed_at: now });
        }

        debug_assert_eq!(self.counts.total(), self.hosts.len(), "each host is counted");
        self.host(key, term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::QueueKind;

    fn key(namespace_id: &str, name: &str) -> QueueKey {
        QueueKey::unversioned(&namespace_id.into(), name, QueueKind::Sticky)
    }

    #[test]
    fn a_host_keeps_its_queue_while_it_renews_its_claim_and_serves_polls() {
        let mut claims = Claims::new();
        let key = key("namespace", "worker");
        let mut claim = |node, term, second, failed_host: Option<u64>| {
            let now = Time::default() + Duration::from_secs(second);
            let claim =
                Claim { node: NodeId::new(node), failed_host: failed_host.map(NodeId::new) };
            claims.claim(now, &key, term, claim).map(NodeId::get)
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
        let mut claims = Claims { counts: Budget::new(100), ..Claims::new() };
        let began = Time::default();
        let claim = Claim { node: NodeId::new(1), failed_host: None };
        let mut succeeds = |key: QueueKey, now| claims.claim(now, &key, 1, claim).is_some();

        let granted = (0..100).filter(|name| succeeds(key("greedy", &name.to_string()), began));
        assert!((1..100).contains(&granted.count()));
        assert!(succeeds(key("modest", "worker"), began));
        assert!(!succeeds(key("greedy", "late"), began));
        assert!(succeeds(key("greedy", "late"), began + QUEUE_IDLE));
    }
}
