//! Calls from the members of another cluster, which show that it has a member at this address.

use everlog_types::id::NodeId;
use tokio::{sync::watch, time::Instant};
use tonic::metadata::MetadataMap;

use super::{CLUSTER_ID, FROM, IN_FORMAT, Peers, TARGET};

/// A call from a node that this one does not know, for a member of another cluster.
#[derive(Clone, Debug, thiserror::Error)]
#[error("node {from} of cluster {cluster} expects its node {target} at this address")]
pub struct ForeignCall {
    pub cluster: String,
    pub from: NodeId,
    pub target: NodeId,
    pub at: Instant,
}

impl Peers {
    /// The latest such call since the start.
    pub fn foreign_call(&self) -> watch::Receiver<Option<ForeignCall>> {
        self.inner.foreign_call.subscribe()
    }

    /// Records a call if it is foreign. That of a known node is not: its status tells whether it is
    /// bootstrapping this node's cluster, or has the wrong directory.
    pub(super) fn observe_call(&self, metadata: &MetadataMap) {
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        let node = |key| text(key).and_then(|id| id.parse().ok());
        if let Some(cluster) = text(CLUSTER_ID).and_then(|it| it.split(IN_FORMAT).next())
            && let Some((from, target)) = node(FROM).zip(node(TARGET))
            && self.identity().cluster_id() != Some(cluster)
            && self.peer(from).is_err()
        {
            let call =
                ForeignCall { cluster: cluster.to_owned(), from, target, at: Instant::now() };
            self.inner.foreign_call.send_replace(Some(call));
        }
    }
}
