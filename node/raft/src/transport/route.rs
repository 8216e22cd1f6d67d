//! Routing of calls to another node: directly, or through one relay.
//!
//! In a partial partition two nodes cannot reach each other while a third reaches both. A call then
//! goes to the third node, which relays it unchanged. The call names its target and its relay. The
//! relay removes its mark and sends the call only to the target, so there is at most one extra hop
//! and no loop.
//!
//! Reachability is known from the Raft stream, which is never idle for long. So nothing here waits
//! for a node that does not answer, and a node that has lost its quorum can report that to its
//! callers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use everlog_types::id::NodeId;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Status, body::Body};
use tower::Service as _;

use super::{CLUSTER_ID, Inner, Link, Peer, Peers, TARGET, connection};
use everlog_common::status::not_applied;

/// The metadata key for the relay's node id.
const VIA: &str = "everlog-via";
/// The metadata key that marks a rejection by a relay that cannot reach the target either.
const NO_ROUTE: &str = "everlog-no-route";
/// A call is aborted when the Raft stream to its node has been down for this long.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// A node that has not reached half of the voters for this long redirects its callers.
const CUT_OFF_AFTER: Duration = Duration::from_secs(1);
const CUT_OFF_CHECK_EVERY: Duration = Duration::from_millis(250);

impl Peers {
    /// Calls a node directly if its stream is up, or else through the first relay that reaches it.
    /// `metadata` must be addressed to the node.
    pub(super) async fn call_routed<T, Calling: Future<Output = Result<T, Status>>>(
        &self,
        node: NodeId,
        metadata: &MetadataMap,
        call: impl Fn(Channel, MetadataMap) -> Calling,
    ) -> Result<T, Status> {
        let peer = self.peer(node)?;
        if peer.link.is_up() {
            return while_up(&peer.link, call(peer.connection.channel(), metadata.clone())).await;
        }

        for (relay, peer) in self.others(node) {
            let mut metadata = metadata.clone();
            metadata.insert(VIA, connection::number(relay.get()));
            match while_up(&peer.link, call(peer.connection.channel(), metadata)).await {
                Err(status) if status.metadata().contains_key(NO_ROUTE) => {}
                outcome => return outcome,
            }
        }
        Err(not_applied(format!(
            "node {node} cannot be reached from node {}",
            self.identity().node_id
        )))
    }

    /// Resolves when this node reaches no quorum of any shard, so that it can serve no request.
    pub async fn cut_off(&self) {
        let mut is_cut_off = self.inner.is_cut_off.subscribe();
        if is_cut_off.wait_for(|is_cut_off| *is_cut_off).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Keeps `is_cut_off` and the batched peers up to date until the peers are dropped.
    pub(super) async fn watch_quorum(peers: Weak<Inner>) {
        while let Some(inner) = peers.upgrade() {
            let peers = Peers { inner };
            let all: Vec<NodeId> = peers
                .known()
                .into_iter()
                .map(|(node, _)| node)
                .chain([peers.identity().node_id])
                .collect();
            let lost_of = |nodes: &[NodeId]| {
                nodes.iter().filter(|node| peers.down_for(**node, CUT_OFF_AFTER)).count()
            };
            let others = all.len() - 1;
            let lost = lost_of(&all);

            let mut groups = peers.inner.voters.lock().clone();
            groups.retain(|voters| !voters.is_empty());
            if groups.is_empty() {
                groups.insert(all);
            }
            peers.choose_batched_peers(&groups);

            // Before bootstrap there is no quorum to lose.
            let is_cut_off = groups.iter().all(|voters| 2 * lost_of(voters) >= voters.len())
                && peers.identity().cluster_id().is_some();

            peers.inner.is_cut_off.send_if_modified(|before| {
                match (*before, is_cut_off) {
                    (false, true) => {
                        tracing::warn!(
                            others,
                            lost,
                            "this node has lost its quorum, and redirects callers to other nodes"
                        );
                    }
                    (true, false) => {
                        tracing::info!(others, lost, "this node has regained its quorum")
                    }
                    _ => {}
                }
                std::mem::replace(before, is_cut_off) != is_cut_off
            });

            drop(peers);
            tokio::time::sleep(CUT_OFF_CHECK_EVERY).await;
        }
    }

    /// Returns the nodes that could relay a call.
    fn others(&self, but: NodeId) -> Vec<(NodeId, Arc<Peer>)> {
        let others = self
            .inner
            .table
            .lock()
            .iter()
            .map(|(node, peer)| (*node, peer.clone()))
            .collect::<Vec<_>>();
        others.into_iter().filter(|(node, peer)| *node != but && peer.link.is_up()).collect()
    }

    /// Relays a call to its target.
    pub(super) async fn relay(&self, mut request: http::Request<Body>) -> http::Response<Body> {
        request.headers_mut().remove(VIA);
        self.send_to_target(request).await.unwrap_or_else(Status::into_http)
    }

    /// Returns the target of a call, if this node reaches it.
    fn next(&self, headers: &http::HeaderMap) -> Result<Arc<Peer>, Status> {
        let text = |key| headers.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if self
            .identity()
            .cluster_id()
            .is_none_or(|id| super::cluster_address(id) != text(CLUSTER_ID))
        {
            return Err(no_route("another cluster"));
        }

        let node = text(TARGET);
        let peer = node
            .parse()
            .ok()
            .and_then(|node| self.peer(node).ok())
            .filter(|peer| peer.link.is_up());
        peer.ok_or_else(|| no_route(&format!("node {node}")))
    }

    async fn send_to_target(
        &self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        let peer = self.next(request.headers())?;
        let mut channel = peer.connection.channel();
        let answer = async {
            let sent = async {
                std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                channel.call(request).await
            };
            connection::classify(sent.await.map_err(|error| Status::from_error(error.into())))
        };
        while_up(&peer.link, answer).await
    }
}

/// Whether this node is the relay of a call, not its target.
pub(super) fn is_relayed(headers: &http::HeaderMap) -> bool {
    headers.contains_key(VIA)
}

fn no_route(to: &str) -> Status {
    let mut status = not_applied(format!("this node does not reach {to}"));
    status.metadata_mut().insert(NO_ROUTE, connection::number(1));
    status
}

/// Aborts a call when the stream to its node goes down, since no reply would arrive.
async fn while_up<T>(
    link: &Link,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        answer = call => answer,
        () = link.down_for(LOST_AFTER) => Err(Status::unavailable("the connection to the node was lost")),
    }
}
