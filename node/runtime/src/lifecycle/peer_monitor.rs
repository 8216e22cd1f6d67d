//! Peer monitoring: discovers changed addresses, and detects that this node was removed or is
//! unreachable.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::cluster::{StatusReply, StatusRequest};
use everlog_types::id::NodeId;

use everlog_raft::{
    data_dir, groups,
    health::{Cause, Condition},
    transport::{self, Peers, Source},
};

use super::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// A fault that persists for this many consecutive polls is not just a restart.
const FAILURES_MIN: u64 = 5;

/// Returns once this node has been removed from the cluster and has persisted that. Raft does not
/// notify a removed member, so it has to poll.
pub(super) async fn watch(node: &Node) -> Result<(), data_dir::Error> {
    let Node { dir, groups, peers, node_health, disk_space, .. } = node;
    let me = peers.identity().node_id;
    let mut unresponsive = BTreeMap::<NodeId, u64>::new();
    let mut unreached = 0;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let statuses = peers.statuses().await;
        if statuses.values().any(|status| status.removed.contains(&me.get())) {
            tracing::warn!(
                "this node was removed from the cluster, and exits; its data directory can be deleted"
            );
            return dir.remember_members(BTreeMap::new(), [me].into());
        }
        groups::follow_timeline(dir, groups, peers, &statuses)?;
        groups::refill_damaged(groups, peers, &statuses);
        disk_space.set_peers(&statuses);

        let expected = if dir.initialized() { peers.known() } else { Vec::new() };
        for (node, address) in expected {
            let failures = unresponsive.entry(node).or_default();
            *failures = if statuses.contains_key(&node) { 0 } else { *failures + 1 };
            if *failures == FAILURES_MIN {
                warn_unresponsive(peers, node, &address).await;
            }
        }

        // An unreachable node could still win elections, and then no request would reach its
        // shards.
        let is_unreached = peers.identity().has_claimed()
            && statuses.values().any(|status| !status.recovering)
            && !statuses.values().any(|status| status.reachable_peers.contains(&me.get()));
        unreached = if is_unreached { unreached + 1 } else { 0 };
        let why = Condition::Unreachable;
        if unreached == FAILURES_MIN {
            tracing::warn!("{why}");
        }
        node_health.set(Cause::Network, (unreached >= FAILURES_MIN).then_some(why));
    }
}

async fn warn_unresponsive(peers: &Peers, node: NodeId, address: &str) {
    let why = match peers.status(node).await {
        Ok(status) if peers.identity().cluster_id() == Some(&status.cluster_id) => return,
        Ok(_) => "it does not belong to this cluster".to_owned(),
        Err(status) => status.message().to_owned(),
    };
    tracing::warn!(
        node = node.get(),
        address,
        why,
        "a node is not responding; check that it runs, and that its address leads to it"
    );
}

/// Searches for unreachable members at the `--join` addresses, and at the addresses that those
/// nodes report. Never returns.
pub(super) async fn locate(join: &[String], peers: &Peers) {
    loop {
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
        let mut missing = BTreeMap::from_iter(peers.known());
        let reached = peers.reached();
        missing.retain(|node, _| !reached.contains(node));
        if missing.is_empty() {
            continue;
        }

        let found = identify(join, peers).await;
        let members = found.iter().flat_map(|status| &status.members);
        let hints = members.filter(|it| {
            missing.get(&NodeId::new(it.node_id)).is_some_and(|old| *old != it.peer_address)
        });
        let hints: BTreeSet<String> = hints.map(|it| it.peer_address.clone()).collect();
        let hinted = identify(&Vec::from_iter(hints), peers).await;

        // Use the advertised address: the dialed one may belong to a load balancer.
        for StatusReply { node_id: node, peer_address: address, .. } in
            found.into_iter().chain(hinted)
        {
            if missing.get(&NodeId::new(node)).is_some_and(|old| *old != address)
                && let Err(error) = peers.learn(NodeId::new(node), &address, Source::Announcement)
            {
                tracing::debug!(node, %error, "a member has an invalid address");
            }
        }
    }
}

/// Returns the status of each node of this cluster that responds at one of the addresses.
async fn identify(addresses: &[String], peers: &Peers) -> Vec<StatusReply> {
    let requests = addresses.iter().map(|address| {
        let status = async move {
            peers.dialer().admin_client(address).await?.status(StatusRequest {}).await
        };
        tokio::time::timeout(2 * transport::STATUS_TIMEOUT, status)
    });
    let replies = futures::future::join_all(requests).await.into_iter().flatten().flatten();
    let replies = replies.map(tonic::Response::into_inner);
    replies.filter(|status| peers.identity().cluster_id() == Some(&status.cluster_id)).collect()
}
