//! The mailbox of a shard's driver: a bounded channel. When a namespace has filled its share, its requests are rejected
//! and its hints are dropped.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use everlog_common::{audit, traces::ShardSpan};
use everlog_engine::{
    base::{audit::AuditedCall, key::RunKey, reject::Reject},
    entity::{Entity, EntityRequest},
    shard::{Call, needs_history},
    workflow::{reply::Reply, request::Request},
};
use tokio::{sync::oneshot, time::Instant};

use super::{
    permits::{Permit, PermitPool},
    shares::{self, Receiver, SendError, Sender},
};

/// Capacity of a mailbox, in messages.
const CAPACITY: usize = 20 * 1024;
/// Maximum number of requests to a shard that hold prefetched histories, which may be large. Others wait.
const PREFETCHED_MAX: usize = 2;

/// The receiving end of a mailbox.
pub struct Inbox(pub(super) Receiver<Message>);

pub fn channel(shard: u16) -> (ShardHandle, Inbox) {
    let (inbox, receiver) = shares::channel(CAPACITY);
    let prefetches = Arc::new(PermitPool::for_namespaces(PREFETCHED_MAX));
    (ShardHandle { id: shard, inbox, next_call: Arc::new(AtomicU64::new(1)), prefetches }, Inbox(receiver))
}

pub(super) enum Message {
    Request {
        call: Call,
        request: EntityRequest,
        reply: oneshot::Sender<Result<Reply, Reject>>,
        span: Option<Box<ShardSpan>>,
        audited: Option<Box<AuditedCall>>,
    },
    /// Read the histories that a request needs, on the blocking pool.
    Prefetch {
        request: Box<EntityRequest>,
        permit: Permit,
        reply: oneshot::Sender<(EntityRequest, Permit)>,
    },
    Cancel {
        call: Call,
        entity: Entity,
    },
    OfferRejected {
        run: RunKey,
    },
    QueuesMoved(Arc<BTreeSet<u16>>),
    /// The clock has jumped.
    Wake,
    /// Propose nothing before this instant.
    Hold(Instant),
    IsBusy {
        reply: oneshot::Sender<bool>,
    },
}

/// A cheap handle to a shard of this node.
#[derive(Clone)]
pub struct ShardHandle {
    id: u16,
    inbox: Sender<Message>,
    next_call: Arc<AtomicU64>,
    prefetches: Arc<PermitPool>,
}

/// Cancels a call if its future is dropped before the reply.
struct CancelOnDrop<'a> {
    inbox: &'a Sender<Message>,
    call: Call,
    entity: Option<Entity>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(entity) = self.entity.take() {
            // If the mailbox is full, the call is dropped at its own deadline instead.
            let _ = self
                .inbox
                .try_send(entity.namespace_id(), Message::Cancel { call: self.call, entity: entity.clone() });
        }
    }
}

impl ShardHandle {
    /// Sends a request to an entity of this shard. Fails with [`Reject::Unavailable`] unless this node is the leader,
    /// and with [`Reject::Overloaded`] if the namespace's share of the mailbox is full.
    pub async fn call(&self, request: impl Into<EntityRequest>) -> Result<Reply, Reject> {
        let (mut request, mut _permit) = (request.into(), None);
        if needs_history(&request) {
            (request, _permit) = Box::pin(self.prefetch(Box::new(request))).await?;
        }
        let entity = request.entity();
        let mut audited = audit::current_call();
        if let Some(audited) = &mut audited {
            let (noun, _, id) = entity.named();
            audited.event.entity = format!("{noun} {id}");
        }
        let (reply, response) = oneshot::channel();
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let span = ShardSpan::begin(self.id);
        self.enqueue(&entity, Message::Request { call, request, reply, span, audited })?;
        let mut guard = CancelOnDrop { inbox: &self.inbox, call, entity: Some(entity) };
        let result = response.await.unwrap_or_else(|_| Err(stopped()));
        guard.entity = None;
        result
    }

    /// Attaches the histories that a request needs. The permit is to be held for as long as the request holds them.
    async fn prefetch(&self, request: Box<EntityRequest>) -> Result<(EntityRequest, Option<Permit>), Reject> {
        let entity = request.entity();
        let permit = self.prefetches.acquire(entity.namespace_id()).await;
        let (reply, response) = oneshot::channel();
        self.enqueue(&entity, Message::Prefetch { request, permit, reply })?;
        let (request, permit) = response.await.map_err(|_| stopped())?;
        let has_histories = matches!(request, EntityRequest::Workflow(_, Request::Prefetched { .. }));
        Ok((request, has_histories.then_some(permit)))
    }

    fn enqueue(&self, entity: &Entity, message: Message) -> Result<(), Reject> {
        self.inbox.try_send(entity.namespace_id(), message).map_err(|error| match error {
            SendError::Full => Reject::Overloaded("too many requests wait for this shard".into()),
            SendError::Closed => stopped(),
        })
    }

    /// Reports that an offer of a task of this run did not reach its queue.
    pub fn offer_rejected(&self, run: RunKey) {
        // The shard repeats offers periodically, so losing this only delays the next one.
        let _ = self.inbox.try_send(&run.workflow.namespace_id.clone(), Message::OfferRejected { run });
    }

    /// Wakes the driver after time was skipped, since timers may be due.
    pub fn wake(&self) {
        // A driver with a full mailbox is about to run anyway.
        let _ = self.inbox.try_send_reserved(Message::Wake);
    }

    /// Suspends proposals for `length`, replacing any earlier hold. Requests wait meanwhile.
    pub fn hold(&self, length: Duration) {
        // A hold is best effort: it expires, and the requester verifies its effect.
        let _ = self.inbox.try_send_reserved(Message::Hold(Instant::now() + length));
    }

    /// Whether any work is in flight that is not visible in the tables.
    pub async fn is_busy(&self) -> bool {
        let (reply, response) = oneshot::channel();
        self.inbox.try_send_reserved(Message::IsBusy { reply }).is_err() || response.await.unwrap_or(true)
    }

    /// Resolves when the driver has exited, on shutdown or after a panic.
    pub async fn closed(&self) {
        self.inbox.closed().await;
    }

    /// The queues of these slots may have moved to another node.
    pub fn queues_moved(&self, slots: Arc<BTreeSet<u16>>) {
        let _ = self.inbox.try_send_reserved(Message::QueuesMoved(slots));
    }
}

fn stopped() -> Reject {
    Reject::Unavailable("this node is stopping".into())
}

#[cfg(test)]
mod tests {
    use everlog_engine::base::key::WorkflowKey;
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn abandoned_calls_of_one_namespace_do_not_fill_the_mailbox() {
        let (shard, _inbox) = channel(0);
        let is_rejected = |namespace_id: &str| {
            let call = shard.call((WorkflowKey::new(namespace_id, "order"), Request::Wake));
            matches!(call.now_or_never(), Some(Err(Reject::Overloaded(_))))
        };
        assert!((0..CAPACITY).any(|_| is_rejected("greedy")));
        assert!(!is_rejected("modest"));
    }
}
