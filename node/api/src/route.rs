//! Routes a call to the leader of its shard, and retries when leadership changes.
//!
//! Workflow ids and task queue names are routed the same way: the key hashes to a slot, a shard
//! owns the slot, and the shard's leader serves the call. Reaching a peer over a broken link is the
//! transport's concern. Only a sticky queue is elsewhere: on the node that its worker polls.
//!
//! - A call is forwarded at most once. A node that receives a forwarded call and is not the leader
//!   rejects it, with a hint about the leader.
//! - The node that the client called retries with exponential backoff, within the client's
//!   deadline, if the failed attempt cannot have been applied or the call is idempotent
//!   ([`Retry::Safe`]).
//! - Otherwise the client gets `UNAVAILABLE`, never `INTERNAL`, and decides whether to retry.

use std::time::Duration;

use bytes::Bytes;
use everlog_admission::give_up_seats;
use everlog_common::status::{NOT_APPLIED, not_applied};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId, SlotId},
    key::slot,
};
use everlog_util::backoff::Backoff;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status, metadata::MetadataValue};

use crate::{
    backend::{CallError, Place, Poll, PollAttempt},
    call::Call,
    checks::version::ON_CORE,
    delivery::Delivery,
    status,
};

/// The metadata key for the leader hint in a rejection.
pub const LEADER: &str = "everlog-leader";

/// The maximum time to search for a leader, and the default timeout of a call without a deadline.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a forwarded call checks that its target is still the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// An attempt that lasted this long had reached the leader, so it resets the backoff and the
/// timeout.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(2);
/// How long a partitioned node holds the result of an activity from an SDK on Temporal's Core.
///
/// Such an SDK drops a result that it cannot retry within 10 s, which quick errors cause after 6 s,
/// and its lease then keeps the activity started. This way it makes three attempts, and the last
/// one is open until a load balancer has moved the worker, or its lease has lapsed.
const RESULT_HELD_FOR: Duration = Duration::from_millis(4500);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// Whether a call may be retried when an earlier attempt may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The call is a read, or is deduplicated by a request id, so a retry changes nothing and gets
    /// the same response. A task token does not qualify: the retry is rejected although the first
    /// attempt succeeded.
    Safe,
    /// The call is not idempotent, so only the client may decide to retry it.
    Unsafe,
}

/// Serves a call on the leader of the shard that owns `key`, a workflow id or task queue name.
///
/// If this node is the leader, it runs `here` with the shard's id, possibly more than once.
/// Otherwise it forwards the call. Since `here` cannot consume what it captures, handlers first
/// rebind their values as references.
pub async fn to_leader<F: Future<Output = Result<Bytes, RouteError>> + Send>(
    call: &Call,
    namespace_id: &NamespaceId,
    key: &str,
    retry: Retry,
    here: impl Fn(ShardId) -> F + Sync,
) -> Result<Bytes, Status> {
    to_slot_leader(call, slot(namespace_id, key), retry, here).await
}

/// Like [`to_leader`], for an entity whose slot is not derived from its name.
pub async fn to_slot_leader<F: Future<Output = Result<Bytes, RouteError>> + Send>(
    call: &Call,
    slot: SlotId,
    retry: Retry,
    here: impl Fn(ShardId) -> F + Sync,
) -> Result<Bytes, Status> {
    route(call, Target::Leader(slot), retry, &|shard| Box::pin(here(shard))).await
}

/// Like [`to_leader`], for a poll, which is served by the node that has its queue.
pub async fn to_queue<F: Future<Output = Result<Bytes, RouteError>> + Send>(
    call: &Call,
    poll: &Poll,
    here: impl Fn() -> F + Sync,
) -> Result<Bytes, Status> {
    let target = if poll.sticky {
        Target::StickyQueue { namespace_id: &poll.namespace_id, name: &poll.queue, is_poll: true }
    } else {
        Target::Leader(slot(&poll.namespace_id, &poll.queue))
    };
    route(call, target, Retry::Safe, &|_| Box::pin(here())).await
}

/// Like [`to_leader`], for a read of a sticky queue. Unlike a poll, it never moves the queue.
pub async fn to_sticky_host<F: Future<Output = Result<Bytes, RouteError>> + Send>(
    call: &Call,
    namespace_id: &NamespaceId,
    name: &str,
    here: impl Fn(ShardId) -> F + Sync,
) -> Result<Bytes, Status> {
    let target = Target::StickyQueue { namespace_id, name, is_poll: false };
    route(call, target, Retry::Safe, &|shard| Box::pin(here(shard))).await
}

/// The node that must serve a call.
#[derive(Clone, Copy)]
enum Target<'a> {
    Leader(SlotId),
    /// The host of the sticky queue with this name.
    StickyQueue {
        namespace_id: &'a NamespaceId,
        name: &'a str,
        is_poll: bool,
    },
}

/// The leader's part of a call. Its type is erased so that the retry loop is compiled once, not
/// once per handler.
type Here<'a> = dyn Fn(ShardId) -> BoxFuture<'a, Result<Bytes, RouteError>> + Sync + 'a;

async fn route(
    call: &Call,
    target: Target<'_>,
    retry: Retry,
    here: &Here<'_>,
) -> Result<Bytes, Status> {
    let is_partitioned = async {
        let (began, node) = (Instant::now(), &call.shared.backend.node);
        node.partitioned().await;
        if call.operation.starts_with("RespondActivityTask")
            && ON_CORE.contains(&&*call.client.name)
        {
            sleep_until(began + RESULT_HELD_FOR).await;
            node.partitioned().await;
        }
    };
    tokio::select! {
        biased;
        response = retry_loop(call, target, retry, here) => response,
        () = is_partitioned => Err(partitioned()),
    }
}

async fn retry_loop(
    call: &Call,
    target: Target<'_>,
    retry: Retry,
    here: &Here<'_>,
) -> Result<Bytes, Status> {
    let backend = &call.shared.backend;
    let mut failing_since = Instant::now();
    let mut backoff = BACKOFF;
    let mut attempt = if call.forwarded { PollAttempt::Forwarded } else { PollAttempt::First };

    loop {
        let tried = Instant::now();
        let place = match target {
            Target::Leader(slot) => backend.shards.locate(slot),
            Target::StickyQueue { namespace_id, name, is_poll } => {
                let attempt = is_poll.then_some(attempt);
                backend.shards.locate_sticky_queue(namespace_id, name, attempt).await
            }
        };

        // An attempt that goes nowhere starts no task, so its failure need not be remembered.
        if let Some(slot) = &call.delivery_slot
            && !matches!(place, Place::Unknown)
        {
            let forwarded = call.forwarded.then_some(&call.metadata);
            slot.set(Delivery::begin(backend.matching.clone(), forwarded));
        }

        let failure = match place {
            Place::Here(shard) => match here(shard).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            },
            Place::There(node) if call.forwarded => return Err(not_leader(Some(node))),
            Place::Unknown if call.forwarded => return Err(not_leader(None)),
            Place::There(node) => match forward(call, target, retry, node).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            },
            Place::Unknown => RouteError::NotHere,
        };

        if let Some(slot) = &call.delivery_slot {
            slot.abandon();
        }
        match failure {
            RouteError::Status(status) => return Err(status),
            // The node that the client called does the retrying.
            RouteError::NotHere if call.forwarded => return Err(not_leader(None)),
            RouteError::Lost if call.forwarded || retry == Retry::Unsafe => return Err(lost()),
            RouteError::NotHere | RouteError::Lost => {}
        }

        give_up_seats();
        if tried.elapsed() >= BACKOFF_RESET_AFTER {
            // The attempt was at the leader for a while, as a long poll is, so this is a new
            // failure.
            failing_since = Instant::now();
            backoff.reset();
        }
        let delay = backoff.next_delay();
        let give_up = failing_since + ROUTE_TIMEOUT;
        if Instant::now() + delay >= call.deadline.unwrap_or(give_up).min(give_up) {
            return Err(lost());
        }

        sleep(delay).await;
        attempt = PollAttempt::Retry;
    }
}

/// Forwards a call to `node`. A hung node returns no error, so an idempotent call stops waiting as
/// soon as another node becomes the leader.
async fn forward(
    call: &Call,
    target: Target<'_>,
    retry: Retry,
    node: NodeId,
) -> Result<Bytes, RouteError> {
    let timeout = call.remaining().unwrap_or(call.default_timeout);
    let backend = &call.shared.backend;
    let mut metadata = call.metadata.clone();
    everlog_common::traces::propagate(&mut metadata);
    crate::auth::propagate(&mut metadata);
    if let Some(delivery) = call.delivery() {
        delivery.propagate(&mut metadata);
    }

    let mut response =
        backend.shards.forward(node, call.path, call.message.clone(), metadata, timeout);
    let response = loop {
        let (Target::Leader(slot), Retry::Safe) = (target, retry) else { break response.await };
        tokio::select! {
            response = &mut response => break response,
            () = sleep(LEADER_CHECK_INTERVAL) => {
                match backend.shards.locate(slot) {
                    Place::There(leader) if leader == node => {}
                    Place::Unknown => {}
                    Place::There(_) | Place::Here(_) => return Err(RouteError::Lost),
                }
            }
        }
    };

    response.map_err(|status| {
        if status.metadata().contains_key(NOT_APPLIED) {
            RouteError::NotHere
        } else if status.code() == Code::Unavailable {
            RouteError::Lost
        } else {
            RouteError::Status(status)
        }
    })
}

/// The failure of one attempt to serve a call.
#[derive(Debug)]
pub enum RouteError {
    /// A final error for the client.
    Status(Status),
    /// This node is not the leader; the request was not applied.
    NotHere,
    /// The leader was lost; the request may have been applied.
    Lost,
}

impl From<Status> for RouteError {
    fn from(status: Status) -> RouteError {
        RouteError::Status(status)
    }
}

impl From<Reject> for RouteError {
    fn from(reject: Reject) -> RouteError {
        CallError::from(reject).into()
    }
}

impl From<CallError> for RouteError {
    fn from(error: CallError) -> RouteError {
        match error {
            CallError::Reject(reject) => RouteError::Status(status::of_reject(reject)),
            CallError::NotHere => RouteError::NotHere,
            CallError::Lost => RouteError::Lost,
        }
    }
}

pub(crate) fn partitioned() -> Status {
    Status::unavailable("this node is partitioned from the cluster, try another one")
}

fn lost() -> Status {
    Status::unavailable(status::NO_LEADER)
}

/// Returns the error with which a node that is not the leader rejects a forwarded call.
pub fn not_leader(leader: Option<NodeId>) -> Status {
    let mut status = not_applied("this node does not lead the shard");
    if let Some(leader) = leader {
        status.metadata_mut().insert(LEADER, MetadataValue::from(leader.get()));
    }
    status
}
