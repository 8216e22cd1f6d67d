//! The memory that the cluster metadata takes on every node, and each namespace's share of it.
//!
//! A namespace is charged for itself, its task queue settings and its batches. Sizes depend only on the content, so
//! they are equal on all replicas.

use super::{
    CLUSTER_BYTES_MAX, Cluster, Endpoint, Namespace, Request, SYSTEM_NAMESPACE_ID, TaskQueueSettings,
};
use crate::base::{budget, codec, reject::Reject, trie::Trie};

/// Maximum metadata of one namespace.
pub const NAMESPACE_BYTES_MAX: usize = 16 << 20;
/// A namespace up to this size may use half of the administrators' reserve, whatever the others hold.
const SMALL_NAMESPACE_BYTES: usize = 16 << 10;
/// The memory of an object, and of an item in one of its collections, in addition to the encoded size.
pub(super) const OBJECT_BYTES: usize = 512;
pub(super) const ITEM_BYTES: usize = 96;

/// An object that counts towards [`CLUSTER_BYTES_MAX`].
pub(super) trait Charged {
    /// The id of the namespace that is charged. Other objects are charged to the system namespace.
    fn owner(&self) -> &str;
    fn bytes(&self) -> usize;
}

impl Charged for Namespace {
    fn owner(&self) -> &str {
        &self.id
    }

    fn bytes(&self) -> usize {
        let items = self.data.len() + self.bad_binaries.len() + self.search_attributes.len();
        OBJECT_BYTES + codec::size(self) + self.name.len() + items * ITEM_BYTES
    }
}

impl Charged for TaskQueueSettings {
    fn owner(&self) -> &str {
        &self.namespace_id
    }

    fn bytes(&self) -> usize {
        // The matching partition has a copy.
        2 * (OBJECT_BYTES + codec::size(self) + self.weights.len() * ITEM_BYTES)
    }
}

impl Charged for Endpoint {
    fn owner(&self) -> &str {
        SYSTEM_NAMESPACE_ID
    }

    fn bytes(&self) -> usize {
        OBJECT_BYTES + codec::size(self)
    }
}

/// The bytes of metadata. Not stored.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Usage {
    total: usize,
    /// By namespace id. A persistent map, because every change works on a copy of the cluster.
    held: Trie<String, i64>,
}

impl Usage {
    pub(super) fn add(&mut self, object: &impl Charged) {
        self.set(object.owner(), self.held(object.owner()) + object.bytes());
    }

    pub(super) fn remove(&mut self, object: Option<&impl Charged>) {
        if let Some(object) = object {
            self.set(object.owner(), self.held(object.owner()).saturating_sub(object.bytes()));
        }
    }

    fn held(&self, namespace_id: &str) -> usize {
        self.held.get(namespace_id).map_or(0, |bytes| *bytes as usize)
    }

    fn set(&mut self, namespace_id: &str, bytes: usize) {
        self.total = self.total - self.held(namespace_id) + bytes;
        let key = namespace_id.to_owned();
        if bytes == 0 {
            self.held.remove(&key);
        } else {
            self.held.insert(key, bytes as i64);
        }
    }

    /// Returns whether a namespace may hold `bytes` in all, next to what the others hold.
    pub(super) fn allows(&self, namespace_id: &str, bytes: usize) -> bool {
        let total = self.total - self.held(namespace_id) + bytes;
        if bytes <= SMALL_NAMESPACE_BYTES {
            return total <= CLUSTER_BYTES_MAX - CLUSTER_BYTES_MAX / budget::RESERVE_DIVISOR / 2;
        }
        bytes <= NAMESPACE_BYTES_MAX && budget::is_within_share(bytes, total, CLUSTER_BYTES_MAX)
    }
}

/// Rejects a request that grows the metadata beyond its namespace's share, or an administrator's beyond the maximum.
pub(super) fn check(before: &Cluster, after: &Cluster, request: &Request) -> Result<(), Reject> {
    let total = after.usage.total;
    if total <= before.usage.total {
        return Ok(());
    }
    let id = match request {
        Request::UpdateNamespace(request) => &before.namespace(&request.namespace)?.id,
        Request::AddSearchAttributes { namespace, .. } => &before.namespace(namespace)?.id,
        Request::ConfigureTaskQueue { namespace_id, .. } | Request::StartBatch { namespace_id, .. } => {
            namespace_id
        }
        // These add little, and lead to the release of more.
        Request::DeleteNamespace { .. } | Request::StepBatch(_) => return Ok(()),
        _ if total <= CLUSTER_BYTES_MAX => return Ok(()),
        _ => {
            return Err(Reject::FailedPrecondition(format!(
                "the cluster metadata would exceed {CLUSTER_BYTES_MAX} bytes; see `everlog cluster metadata`"
            )));
        }
    };
    let bytes = after.namespace_bytes(id);
    if after.usage.allows(id, bytes) {
        return Ok(());
    }
    Err(Reject::FailedPrecondition(format!(
        "the namespace's settings and batch operations would take {bytes} bytes, which exceeds its share of the \
         cluster metadata; an administrator can list and delete them with `everlog cluster metadata`"
    )))
}

impl Cluster {
    /// The bytes of metadata for which a namespace is charged.
    pub fn namespace_bytes(&self, namespace_id: &str) -> usize {
        self.usage.held(namespace_id)
    }
}
