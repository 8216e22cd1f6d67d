//! The way to another node: directly, or once through a third node that reaches it.
//!
//! Two nodes may be unable to hear each other while a third one hears both. Then a call goes to the third node, which
//! passes it on as it is and brings back the answer. The call says whom it is meant for and who passes it on. Who does
//! so removes that mark, and sends the call to nobody but the node it is meant for: so there is one more hop at most,
//! and no circle.
//!
//! Whether a node is reached is known from the Raft stream to it, which is never silent for long. So nothing here waits
//! for a node that does not answer, and a node that has lost the majority says so to its callers.

use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Status, body::Body};
use tower::Service as _;

use super::{CLUSTER_ID, Inner, Link, Peer, Peers, TARGET, connection};
use everlog_common::status::not_applied;

/// The metadata key with the node that passes the call on.
const VIA: &str = "everlog-via";
/// The metadata key of the rejection of a node that was to pass a call on and does not reach its target either.
const NO_WAY: &str = "everlog-no-way";
/// A call whose connection has been silent for so long more than it takes to notice is given up.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// A node that has not heard half of the voters for so long tells its callers to go elsewhere.
const CUT_OFF_AFTER: Duration = Duration::from_secs(1);
const CUT_OFF_LOOK_EVERY: Duration = Duration::from_millis(250);

impl Peers {
    /// Makes a call to a node by the first way that leads there. `metadata` is addressed to the node.
    pub(super) async fn reach<T, Calling: Future<Output = Result<T, Status>>>(
        &self,
        node: u64,
        metadata: &MetadataMap,
        call: impl Fn(Channel, MetadataMap) -> Calling,
    ) -> Result<T, Status> {
        let peer = self.peer(node)?;
        if peer.link.is_up() {
            return while_up(&peer.link, call(peer.channel.clone(), metadata.clone())).await;
        }
        for (relay, peer) in self.others(node) {
            let mut metadata = metadata.clone();
            metadata.insert(VIA, connection::number(relay));
            match while_up(&peer.link, call(peer.channel.clone(), metadata)).await {
                Err(status) if status.metadata().contains_key(NO_WAY) => {}
                outcome => return outcome,
            }
        }
        Err(not_applied(format!("node {node} cannot be reached from node {}", self.identity().node_id)))
    }

    /// Resolves when this node reaches the majority of no shard: nothing that they are asked can be answered here.
    pub async fn cut_off(&self) {
        let mut is_cut_off = self.inner.is_cut_off.subscribe();
        if is_cut_off.wait_for(|is_cut_off| *is_cut_off).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Keeps an eye on the majority for as long as anybody knows the peers.
    pub(super) async fn watch_quorum(peers: Weak<Inner>) {
        while let Some(inner) = peers.upgrade() {
            let peers = Peers { inner };
            let all: Vec<u64> =
                peers.known().into_iter().map(|(node, _)| node).chain([peers.identity().node_id]).collect();
            let lost_of =
                |nodes: &[u64]| nodes.iter().filter(|node| peers.down_for(**node, CUT_OFF_AFTER)).count();
            let (others, lost) = (all.len() - 1, lost_of(&all));
            let mut groups = peers.inner.voters.lock().unwrap_or_else(PoisonError::into_inner).clone();
            groups.retain(|voters| !voters.is_empty());
            if groups.is_empty() {
                groups.insert(all);
            }
            // Before there is a cluster, there is nothing to be cut off from.
            let is_cut_off = groups.iter().all(|voters| 2 * lost_of(voters) >= voters.len())
                && peers.identity().cluster_id().is_some();
            peers.inner.is_cut_off.send_if_modified(|before| {
                match (*before, is_cut_off) {
                    (false, true) => {
                        tracing::warn!(
                            others,
                            lost,
                            "this node has lost the majority, and sends callers to other nodes"
                        );
                    }
                    (true, false) => tracing::info!(others, lost, "this node has the majority again"),
                    _ => {}
                }
                std::mem::replace(before, is_cut_off) != is_cut_off
            });
            drop(peers);
            tokio::time::sleep(CUT_OFF_LOOK_EVERY).await;
        }
    }

    /// The nodes that could pass a call on.
    fn others(&self, but: u64) -> Vec<(u64, Arc<Peer>)> {
        let others = self.table().iter().map(|(node, peer)| (*node, peer.clone())).collect::<Vec<_>>();
        others.into_iter().filter(|(node, peer)| *node != but && peer.link.is_up()).collect()
    }

    /// Has a call answered by the node it is meant for.
    pub(super) async fn pass_on(&self, mut request: http::Request<Body>) -> http::Response<Body> {
        request.headers_mut().remove(VIA);
        self.send_on(request).await.unwrap_or_else(Status::into_http)
    }

    /// The node that a call is meant for, if this one reaches it.
    fn next(&self, headers: &http::HeaderMap) -> Result<Arc<Peer>, Status> {
        let text = |key| headers.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if self.identity().cluster_id() != Some(text(CLUSTER_ID)) {
            return Err(no_way("another cluster"));
        }
        let node = text(TARGET);
        let peer = node.parse().ok().and_then(|node| self.peer(node).ok()).filter(|peer| peer.link.is_up());
        peer.ok_or_else(|| no_way(&format!("node {node}")))
    }

    async fn send_on(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let peer = self.next(request.headers())?;
        let mut channel = peer.channel.clone();
        let answer = async {
            let sent = async {
                std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                channel.call(request).await
            };
            connection::explained(sent.await.map_err(|error| Status::from_error(error.into())))
        };
        while_up(&peer.link, answer).await
    }
}

/// Whether a call is to be passed on by the node that it has come to.
pub(super) fn leads_through(headers: &http::HeaderMap) -> bool {
    headers.contains_key(VIA)
}

fn no_way(to: &str) -> Status {
    let mut status = not_applied(format!("this node does not reach {to}"));
    status.metadata_mut().insert(NO_WAY, connection::number(1));
    status
}

/// Ends a call when the node that it was sent to falls silent: no answer would arrive.
async fn while_up<T>(link: &Link, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::select! {
        answer = call => answer,
        () = link.down_for(LOST_AFTER) => Err(Status::unavailable("the connection to the node was lost")),
    }
}
