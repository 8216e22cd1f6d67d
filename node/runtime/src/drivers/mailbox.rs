//! The mailbox of a shard's driver: a bounded channel. When a namespace has filled its share, its
//! requests are rejected and its hints are dropped.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use everlog_common::{
    audit,
    traces::{self, ShardSpan},
};
use everlog_engine::{
    entity::{Entity, EntityRequest},
    shard::{Call, needs_history},
    workflow::reply::Reply,
};
use everlog_state::base::{audit::AuditedCall, reject::Reject, token::TaskToken};
use everlog_types::{
    id::{ShardId, SlotId},
    key::RunKey,
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout_at},
};

use super::shares::{self, Receiver, SendError, Sender};

/// Capacity of a mailbox, in messages.
const CAPACITY: usize = 20 * 1024;

/// The receiving end of a mailbox.
pub struct Inbox(pub(super) Receiver<Message>);

pub fn channel(shard: ShardId) -> (ShardHandle, Inbox) {
    let (inbox, receiver) = shares::channel(CAPACITY);
    let handle = ShardHandle {
        id: shard,
        inbox,
        // Tokens and queues remember the ids of queries, even after this process has exited.
        next_call: Arc::new(AtomicU64::new(1 + everlog_common::random::seed() / 2)),
        held_until: watch::Sender::new(Instant::now()),
    };
    (handle, Inbox(receiver))
}

/// A request, with the trace and the audit record of its call.
pub(super) struct Submission {
    pub request: EntityRequest,
    pub span: Option<Box<dyn ShardSpan>>,
    pub audited: Option<Box<AuditedCall>>,
}

pub(super) enum Message {
    Request {
        call: Call,
        request: EntityRequest,
        reply: oneshot::Sender<Result<Reply, Reject>>,
        span: Option<Box<dyn ShardSpan>>,
        audited: Option<Box<AuditedCall>>,
    },
    /// A request that needs history. It returns as a `Request` once that has been read.
    Prefetch {
        submission: Box<Submission>,
        reply: oneshot::Sender<Result<Reply, Reject>>,
    },
    Cancel {
        call: Call,
        entity: Entity,
        /// The tasks in a reply that had already arrived.
        unsent: Vec<TaskToken>,
    },
    OfferRejected {
        run: RunKey,
    },
    QueuesMoved(Arc<BTreeSet<SlotId>>),
    /// The clock has jumped.
    Wake,
    /// Propose nothing before this instant.
    Hold(Instant),
    IsBusy {
        reply: oneshot::Sender<bool>,
    },
    /// The node is stopping. The reply is sent once the shard has no soft state.
    HandOver {
        reply: oneshot::Sender<()>,
    },
}

/// A cheap handle to a shard of this node.
#[derive(Clone)]
pub struct ShardHandle {
    id: ShardId,
    inbox: Sender<Message>,
    next_call: Arc<AtomicU64>,
    held_until: watch::Sender<Instant>,
}

/// Cancels a call if its future is dropped before the reply.
struct CancelOnDrop<'a> {
    inbox: &'a Sender<Message>,
    call: Call,
    entity: Option<Entity>,
    response: oneshot::Receiver<Result<Reply, Reject>>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(entity) = self.entity.take() {
            self.response.close();
            let reply = self.response.try_recv().ok().and_then(Result::ok);
            let unsent = reply.as_ref().map_or_else(Vec::new, Reply::task_tokens);

            // If the mailbox is full, the call is dropped at its own deadline instead. But started
            // tasks must return, so they may use the reserve.
            let has_tasks = !unsent.is_empty();
            let cancel = Message::Cancel { call: self.call, entity: entity.clone(), unsent };
            let _ = if has_tasks {
                self.inbox.try_send_reserved(cancel)
            } else {
                self.inbox.try_send(entity.namespace_id(), cancel)
            };
        }
    }
}

impl ShardHandle {
    /// Sends a request to an entity of this shard. Fails with [`Reject::Unavailable`] unless this
    /// node is the leader, and with [`Reject::Overloaded`] if the namespace's share of the mailbox
    /// is full.
    pub async fn call(&self, request: impl Into<EntityRequest>) -> Result<Reply, Reject> {
        let request = request.into();
        let entity = request.entity();
        let mut audited = audit::current_call();
        if let Some(audited) = &mut audited {
            let (noun, _, id) = entity.named();
            audited.event.entity = format!("{noun} {id}");
        }

        let submission = Submission { request, span: traces::begin_shard(self.id), audited };
        if !needs_history(&submission.request) {
            return self.submit(submission).await;
        }

        let (reply, response) = oneshot::channel();
        self.enqueue(&entity, Message::Prefetch { submission: Box::new(submission), reply })?;
        response.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Passes a request to the shard as it is.
    pub(super) async fn submit(
        &self,
        Submission { request, span, audited }: Submission,
    ) -> Result<Reply, Reject> {
        let entity = request.entity();
        let (reply, response) = oneshot::channel();
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        self.enqueue(&entity, Message::Request { call, request, reply, span, audited })?;

        let mut guard = CancelOnDrop { inbox: &self.inbox, call, entity: Some(entity), response };
        let result = (&mut guard.response).await.unwrap_or_else(|_| Err(stopped()));
        guard.entity = None;
        result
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
        let _ =
            self.inbox.try_send(&run.workflow.namespace_id.clone(), Message::OfferRejected { run });
    }

    /// Wakes the driver after time was skipped, since timers may be due.
    pub fn wake(&self) {
        // A driver with a full mailbox is about to run anyway.
        let _ = self.inbox.try_send_reserved(Message::Wake);
    }

    /// Suspends proposals for `length`, replacing any earlier hold. Requests wait meanwhile.
    pub fn hold(&self, length: Duration) {
        let until = Instant::now() + length;
        self.held_until.send_replace(until);
        // A hold is best effort: it expires, and the requester verifies its effect.
        let _ = self.inbox.try_send_reserved(Message::Hold(until));
    }

    /// Waits for the end of a hold. For long series of entries that bypass the driver.
    pub(super) async fn released(&self) {
        let mut held_until = self.held_until.subscribe();
        loop {
            let until = *held_until.borrow_and_update();
            if until <= Instant::now() || timeout_at(until, held_until.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Whether any work is in flight that is not visible in the tables.
    pub async fn is_busy(&self) -> bool {
        let (reply, response) = oneshot::channel();
        self.inbox.try_send_reserved(Message::IsBusy { reply }).is_err()
            || response.await.unwrap_or(true)
    }

    /// Commits the shard's soft state. It serves no request afterwards.
    pub(super) async fn hand_over(&self) {
        let (reply, response) = oneshot::channel();
        if self.inbox.try_send_reserved(Message::HandOver { reply }).is_ok() {
            // A driver that has exited has nothing to commit.
            let _ = response.await;
        }
    }

    /// Resolves when the driver has exited, on shutdown or after a panic.
    pub async fn closed(&self) {
        self.inbox.closed().await;
    }

    /// The queues of these slots may have moved to another node.
    pub fn queues_moved(&self, slots: Arc<BTreeSet<SlotId>>) {
        let _ = self.inbox.try_send_reserved(Message::QueuesMoved(slots));
    }
}

fn stopped() -> Reject {
    Reject::Unavailable("this node is stopping".into())
}

#[cfg(test)]
mod tests {
    use everlog_engine::workflow::request::Request;
    use everlog_types::key::WorkflowKey;
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn abandoned_calls_of_one_namespace_do_not_fill_the_mailbox() {
        let (shard, _inbox) = channel(ShardId::new(0));
        let is_rejected = |namespace_id: &str| {
            let call = shard.call((WorkflowKey::new(&namespace_id.into(), "order"), Request::Wake));
            matches!(call.now_or_never(), Some(Err(Reject::Overloaded(_))))
        };
        assert!((0..CAPACITY).any(|_| is_rejected("greedy")));
        assert!(!is_rejected("modest"));
    }
}
