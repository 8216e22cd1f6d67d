//! The driver of the [placement of sticky queues](everlog_engine::sticky): it adds the time, the
//! leader and the state of the links to each input, and sends the messages.

use std::{sync::Arc, time::Duration};

use everlog_engine::{
    queue::{QueueKey, QueueKind, STICKY_POLLER_AWAY_MAX},
    sticky::{self, Claim, Decision, Leader, Placement, PollAttempt, Route},
};
use everlog_state::{base::reject::Reject, task::Offer};
use everlog_types::{id::NodeId, time::Time};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Matching, Message, QueueName};
use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// Requests the host of a sticky queue from the leader of its shard.
#[derive(Debug, Serialize, Deserialize)]
struct FindHost {
    queue: QueueName,
    claim: Option<Claim>,
}

/// Announces that a node has taken a sticky queue from another.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AnnounceHost {
    queue: QueueName,
    decision: Decision,
}

rpcs! {
    FindHost => Decision, batched = true;
    AnnounceHost => ();
}

pub(super) fn register(handlers: &mut Handlers, matching: &Matching) {
    handlers
        .add(&matching.hosts, async |hosts, FindHost { queue, claim }| hosts.decide(queue, claim));
    handlers.add(matching, async |matching, AnnounceHost { queue, decision }| {
        matching.learn_host(&queue.key(), decision, false).await;
        Ok(())
    });
}

/// The queue of a task, if that is a sticky one.
pub(super) fn queue_of(offer: &Offer) -> Option<QueueKey> {
    let kind = QueueKind::of(&offer.task);
    let namespace_id = &offer.run.workflow.namespace_id;
    (kind == QueueKind::Sticky).then(|| QueueKey::unversioned(namespace_id, &offer.queue, kind))
}

/// A handle to the state machine. Cheap to clone.
#[derive(Clone)]
pub(super) struct Hosts {
    context: NodeContext,
    machine: Arc<Mutex<sticky::Hosts>>,
    /// The machine's time counts from here, because cluster time can jump.
    began: Instant,
}

impl Hosts {
    pub(super) fn new(context: NodeContext) -> Hosts {
        let machine = Arc::new(Mutex::new(sticky::Hosts::new(context.me())));
        Hosts { context, machine, began: Instant::now() }
    }

    pub(super) fn drain(&self) {
        self.machine.lock().drain();
    }

    /// The key may be that of any version.
    pub(super) fn placement(&self, key: &QueueKey) -> Placement {
        let Ok(leader) = self.leader(key) else { return Placement::Elsewhere };
        self.machine.lock().placement(self.now(), &key.of_version(None), leader)
    }

    /// Whether this node has learned of a host in the current term, however long ago.
    pub(super) fn knows_host(&self, key: &QueueKey) -> bool {
        let Ok(leader) = self.leader(key) else { return false };
        self.machine.lock().last_host(key, leader.term).is_some()
    }

    /// The host, if it was confirmed recently and can be reached.
    pub(super) fn recent(&self, key: &QueueKey) -> Option<NodeId> {
        let term = self.leader(key).ok()?.term;
        self.machine.lock().recent_host(self.now(), key, term, |host| self.is_connected(host))
    }

    fn route_poll(&self, key: &QueueKey, attempt: PollAttempt) -> Result<Route, Reject> {
        let term = self.leader(key)?.term;
        let is_connected = |host| self.is_connected(host);
        Ok(self.machine.lock().route_poll(self.now(), key, term, attempt, is_connected))
    }

    /// Answers [`FindHost`] on the leader.
    fn decide(&self, queue: QueueName, claim: Option<Claim>) -> Result<Decision, Reject> {
        let key = queue.key();
        let leader = self.leader(&key)?;
        if leader.node != self.context.me() {
            return Err(Reject::Unavailable("this node does not lead the shard".into()));
        }

        let is_gone = |host| self.context.peers.down_for(host, STICKY_POLLER_AWAY_MAX);
        let (decision, is_takeover) =
            self.machine.lock().decide(self.now(), &key, leader.term, claim, is_gone);
        if is_takeover {
            let context = self.context.clone();
            let announcement = AnnounceHost { queue, decision };
            // A node that misses it learns of the host when it asks again.
            tokio::spawn(async move { context.call_members(announcement).await });
        }
        Ok(decision)
    }

    /// Returns whether this node has ceased to be the host.
    fn learn(&self, key: &QueueKey, decision: Decision, has_claimed: bool) -> bool {
        self.machine.lock().learn(self.now(), key, decision, has_claimed)
    }

    fn now(&self) -> Time {
        Time::default() + self.began.elapsed()
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.context.peers.up_for(node, Duration::ZERO)
    }

    fn leader(&self, key: &QueueKey) -> Result<Leader, Reject> {
        let shard = self.context.router.shard_of(&key.namespace_id, &key.name);
        let known = self.context.group(shard)?.current_leadership();
        let no_leader = || Reject::Unavailable(everlog_api::status::NO_LEADER.into());
        Ok(Leader { node: known.leader.ok_or_else(no_leader)?, term: known.term })
    }
}

impl Matching {
    /// Returns the node on which a poll of a sticky queue must wait.
    pub async fn host_for_poll(
        &self,
        key: &QueueKey,
        attempt: PollAttempt,
    ) -> Result<NodeId, Reject> {
        let route = self.hosts.route_poll(key, attempt)?;
        match route {
            Route::Host(host) => Ok(host),
            Route::Ask(claim) => Box::pin(self.ask_leader(key, claim)).await,
            Route::Rejected => Err(Reject::Unavailable("this node is stopping".into())),
        }
    }

    /// Asks for the host of a sticky queue. A queue without one is on its shard's leader.
    pub async fn find_host(&self, key: &QueueKey) -> Result<NodeId, Reject> {
        self.ask_leader(key, None).await
    }

    async fn ask_leader(&self, key: &QueueKey, claim: Option<Claim>) -> Result<NodeId, Reject> {
        let leader = self.hosts.leader(key)?.node;
        let request = FindHost { queue: QueueName::new(key), claim };
        let decision = self.context.rpc.call(leader, request).await?;

        self.learn_host(key, decision, claim.is_some()).await;
        Ok(decision.host.unwrap_or(leader))
    }

    async fn learn_host(&self, key: &QueueKey, decision: Decision, has_claimed: bool) {
        if self.hosts.learn(key, decision, has_claimed) {
            self.inbox(key).send(&key.namespace_id, Message::Close { key: key.clone() }).await;
        }
    }
}
