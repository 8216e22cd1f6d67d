//! The other nodes: where they are, whether this one still belongs to them, and whether they reach it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::cluster::{StatusReply, StatusRequest};

use everlog_raft::{
    data_dir::{self, DataDir},
    groups::{self, Groups},
    health::{Cause, Grade, NodeHealth},
    transport::{self, Peers, Source},
};

const ASK_EVERY: Duration = Duration::from_secs(2);
const LOCATE_EVERY: Duration = Duration::from_secs(1);
/// A fault that is seen so many times in a row is more than a restart.
const TIMES_MIN: u64 = 5;

/// Returns when this node was removed from the cluster, and its directory knows. No group tells a former member.
pub(super) async fn watch(
    dir: &DataDir,
    groups: &Groups,
    peers: &Peers,
    node_health: &NodeHealth,
) -> Result<(), data_dir::Error> {
    let me = peers.identity().node_id;
    let (mut silent, mut unreached) = (BTreeMap::<u64, u64>::new(), 0);
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let statuses = peers.statuses().await;
        if statuses.values().any(|status| status.removed.contains(&me)) {
            tracing::warn!(
                "this node was removed from the cluster, and stops; its data directory can be deleted"
            );
            return dir.remember_members(BTreeMap::new(), [me].into());
        }
        groups::follow_timeline(dir, groups, peers, &statuses)?;
        for (node, address) in peers.known().into_iter().filter(|_| dir.initialized()) {
            let times = silent.entry(node).or_default();
            *times = if statuses.contains_key(&node) { 0 } else { *times + 1 };
            if *times == TIMES_MIN {
                tracing::warn!(
                    node,
                    address,
                    "a node does not answer, or belongs to another cluster; start it again, replace it or remove it"
                );
            }
        }
        // It could win elections all the same, and no call would get to its shards.
        let is_unreached = peers.identity().has_claimed()
            && statuses.values().any(|status| !status.recovering)
            && !statuses.values().any(|status| status.reaches.contains(&me));
        unreached = if is_unreached { unreached + 1 } else { 0 };
        let why = "no other node reaches this one; check `peer.advertise`, their `peers`, and the firewall";
        if unreached == TIMES_MIN {
            tracing::warn!("{why}");
        }
        node_health.set(Cause::Network, (unreached >= TIMES_MIN).then(|| (Grade::Unhealthy, why.to_owned())));
    }
}

/// Looks for unreachable members at the addresses of `--join`, and at those that the nodes there know. Never returns.
pub(super) async fn locate(join: &[String], peers: &Peers) {
    loop {
        tokio::time::sleep(LOCATE_EVERY).await;
        let (mut missing, reached) = (BTreeMap::from_iter(peers.known()), peers.reached());
        missing.retain(|node, _| !reached.contains(node));
        if missing.is_empty() {
            continue;
        }
        let found = identify(join, peers).await;
        let members = found.iter().flat_map(|status| &status.members);
        let hints = members.filter(|it| missing.get(&it.node_id).is_some_and(|old| *old != it.peer_address));
        let hints: BTreeSet<String> = hints.map(|it| it.peer_address.clone()).collect();
        let hinted = identify(&Vec::from_iter(hints), peers).await;
        // The advertised address counts: the one that was called may be a load balancer's.
        for StatusReply { node_id: node, peer_address: address, .. } in found.into_iter().chain(hinted) {
            if missing.get(&node).is_some_and(|old| *old != address)
                && let Err(error) = peers.learn(node, &address, Source::Announcement)
            {
                tracing::debug!(node, %error, "a member has no address");
            }
        }
    }
}

/// The status of each node of this cluster that answers at one of the addresses.
async fn identify(addresses: &[String], peers: &Peers) -> Vec<StatusReply> {
    let asked = addresses.iter().map(|address| {
        let status = async move { transport::admin_client(address).await?.status(StatusRequest {}).await };
        tokio::time::timeout(2 * transport::STATUS_TIMEOUT, status)
    });
    let answers = futures::future::join_all(asked).await.into_iter().flatten().flatten();
    let answers = answers.map(tonic::Response::into_inner);
    answers.filter(|status| peers.identity().cluster_id() == Some(&status.cluster_id)).collect()
}
