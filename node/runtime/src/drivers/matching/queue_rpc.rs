//! RPCs to the owner of a task queue.

use everlog_engine::queue::{QueueKey, QueueKind};
use everlog_state::task::{Notice, Offer};
use everlog_types::id::{NamespaceId, ShardId};
use serde::{Deserialize, Serialize};

use super::Matching;
use crate::drivers::rpc::{Handlers, rpcs};

/// The wire form of an unversioned [`QueueKey`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueueName {
    namespace_id: NamespaceId,
    name: String,
    kind: u8,
}

/// Adds a pending task to its queue, or delivers a notice about it. Fails with
/// `Overloaded` if the owner's mailbox is full.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OfferTask {
    pub shard: ShardId,
    pub offer: Offer,
    pub notice: Option<Notice>,
}

rpcs! {
    OfferTask => (), batched = true;
}

pub(super) fn register(handlers: &mut Handlers, matching: &Matching) {
    handlers.add(matching, async |matching, offer| matching.accept_offer(offer).await);
}

impl QueueName {
    pub fn new(key: &QueueKey) -> QueueName {
        let kind = match key.kind {
            QueueKind::Workflow => 0,
            QueueKind::Sticky => 1,
            QueueKind::Activity => 2,
            QueueKind::Nexus => 3,
        };
        QueueName { namespace_id: key.namespace_id.clone(), name: key.name.to_string(), kind }
    }

    pub fn key(&self) -> QueueKey {
        let kind = match self.kind {
            0 => QueueKind::Workflow,
            1 => QueueKind::Sticky,
            2 => QueueKind::Activity,
            _ => QueueKind::Nexus,
        };
        QueueKey::unversioned(&self.namespace_id, &self.name, kind)
    }
}
