//! Cluster metadata (namespaces, members, endpoints, keys), which is replicated to every node by
//! shard 0.
//!
//! The leader of shard 0 decides one change at a time, on the state that all earlier changes have
//! produced, and commits it to that shard's log. Other nodes read their own replica, and call
//! [`refresh`] when they need a linearizable read.

use std::{
    collections::{BTreeMap, HashMap},
    mem::{Discriminant, discriminant},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use everlog_api::backend::DEFAULT_NAMESPACE;
use everlog_common::{audit, message_sizes::ENTRY_BYTES_MAX};
use everlog_engine::{
    base::{context::DecisionContext, limits::Limits},
    cluster::{self, Cluster, Reply, Request, SigningKey, custom_attributes},
};
use everlog_proto::api::workflowservice::v1::RegisterNamespaceRequest;
use everlog_raft_store::Payload;
use everlog_state::base::{
    audit::{AuditEvent, AuditedCall, Envelope, variant},
    codec::Proto,
    reject::Reject,
};
use everlog_types::id::ShardId;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::timeout,
};

use super::{
    barrier,
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
};

/// A change waits this long for cluster time to be confirmed.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
const DEFAULT_RETENTION_HOURS: i64 = 24;
/// Timeout of a change, including its wait for earlier ones. A change that times out may still be
/// committed. Its caller gets `UNAVAILABLE`.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for applying up to the leader's commit index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a change waits until another node has applied it.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct ChangeCluster {
    request: Request,
    audited: Option<Box<AuditedCall>>,
}

/// Asks a node to [`refresh`] its replica.
#[derive(Debug, Serialize, Deserialize)]
struct RefreshCluster;

rpcs! {
    ChangeCluster => Reply;
    RefreshCluster => ();
}

/// Serializes changes. Each tenant waits in a queue of its own for each kind of request, and only
/// the head of that queue waits for the common lock. So the queues are served round-robin.
#[derive(Default)]
struct FairLock {
    common: Arc<Mutex<()>>,
    queues: parking_lot::Mutex<HashMap<(Discriminant<Request>, Option<String>), Weak<Mutex<()>>>>,
}

impl FairLock {
    async fn lock(&self, request: &Request) -> OwnedMutexGuard<()> {
        let queue = {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| queue.strong_count() > 0);
            let known = queues
                .entry((discriminant(request), request.tenant().map(str::to_owned)))
                .or_default();
            let queue = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&queue);
            queue
        };

        let _head = queue.lock().await;
        self.common.clone().lock_owned().await
    }
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, RefreshCluster| refresh(&context).await);

    let lock = Arc::new(FairLock::default());
    handlers.add(&(context.clone(), lock), async |(context, lock), change: ChangeCluster| {
        let decided = async move {
            let guard = lock.lock(&change.request).await;
            // Spawned, so that a cancelled caller does not release the lock while its proposal is
            // in flight.
            tokio::spawn(commit(context, guard, change)).await
        };
        match timeout(DECIDE_TIMEOUT, decided).await {
            Ok(Ok(decided)) => decided,
            Ok(Err(error)) => Err(Reject::Internal(error.to_string())),
            Err(_) => Err(unavailable()),
        }
    });
}

/// Commits a change through the leader of shard 0. On success it is visible on this node, and on
/// all others that respond in time: the caller's next call may be served by any of them.
pub async fn decide(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    let leader = context.rpc.leader(ShardId::METADATA)?;
    let reply =
        context.rpc.call(leader, ChangeCluster { request, audited: audit::current_call() }).await?;

    let followers = context.peers.known().into_iter().map(|(node, _)| node);
    let followers =
        followers.filter(|node| *node != leader && context.peers.up_for(*node, Duration::ZERO));
    let refresh_at = |node| context.rpc.call_within(node, RefreshCluster, FOLLOWER_TIMEOUT);
    let here = async { if leader == context.me() { Ok(()) } else { refresh(context).await } };
    let (refreshed, _) = tokio::join!(here, join_all(followers.map(refresh_at)));
    refreshed.map(|()| reply)
}

/// Like [`decide`], but fails unless this node is the leader. For tasks that only the leader may
/// run.
pub async fn decide_as_leader(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    context.rpc.call(context.me(), ChangeCluster { request, audited: audit::current_call() }).await
}

async fn commit(
    context: NodeContext,
    guard: OwnedMutexGuard<()>,
    change: ChangeCluster,
) -> Result<Reply, Reject> {
    let ChangeCluster { request, audited } = change;
    let group = context.group(ShardId::METADATA)?;
    let known = *group.leadership().borrow();
    if !known.is_me {
        return Err(unavailable());
    }

    // Apply everything that earlier leaders have committed before deciding.
    group.read_index().await.map_err(|_| unavailable())?;
    tokio::time::timeout(CLOCK_TIMEOUT, context.clock.confirmed())
        .await
        .map_err(|_| unavailable())?;
    let now = context.clock.time();
    let view = context.cluster.borrow().clone();
    let seed = everlog_common::random::seed();
    let decided =
        cluster::decide(&view, &request, &DecisionContext::new(now, seed, &Limits::default()));
    let has_changed = decided.as_ref().is_ok_and(|(records, _)| !records.is_empty());

    let mut event = audited.map(|audited| {
        let operation = if audited.event.operation.is_empty() {
            variant(&request)
        } else {
            audited.event.operation
        };
        AuditEvent { operation, entity: request.entity(), ..audited.event }
            .decided(has_changed, decided.as_ref().err())
            .shortened()
    });
    // Without a change, there is no entry that could carry the event.
    if !has_changed && let Some(event) = event.take() {
        drop(guard);
        context.audit.add(event);
        context.audit.stored().await;
    }
    let (records, reply) = decided?;

    if has_changed {
        let mut bytes = cluster::encode_records(&records);
        if bytes.len() > ENTRY_BYTES_MAX || cluster::decode_records(&bytes).is_err() {
            return Err(Reject::InvalidArgument(
                "the change is too large or too deeply nested to be stored".into(),
            ));
        }
        if let Some(event) = event {
            bytes =
                Envelope { at: now, events: audit_events(event, &reply), ..Envelope::default() }
                    .wrap(&bytes);
        }

        let payload = Payload::new(bytes);
        group.propose(known.term, payload).await.map_err(|_| unavailable())?;
    }
    Ok(reply)
}

/// The audit events of a change. Each changed setting has its own, with the old and the new value.
fn audit_events(event: AuditEvent, reply: &Reply) -> Vec<AuditEvent> {
    let Reply::Settings(changes) = reply else { return vec![event] };
    let events = changes.iter().map(|change| {
        let namespace = change.name.namespace.clone();
        let entity = format!("setting {change}");
        AuditEvent { namespace, entity, ..event.clone() }.shortened()
    });
    events.collect()
}

/// Waits until this node's replica has applied every change that was acknowledged before the call.
pub async fn refresh(context: &NodeContext) -> Result<(), Reject> {
    let index = barrier::commit_index(context, ShardId::METADATA).await?;
    let group = context.group(ShardId::METADATA)?;
    let caught_up = async {
        while !group.has_rows() || group.status().applied_index < index {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(CATCH_UP_TIMEOUT, caught_up).await.map_err(|_| unavailable())
}

/// Refreshes the metadata once after startup. Call it before dispatching a task: a restarted node
/// may not have applied the last committed changes yet, and one of them may be the concurrency
/// limit of a task queue.
pub async fn ensure_caught_up(context: &NodeContext) -> Result<(), Reject> {
    if !context.has_caught_up.load(Ordering::Acquire) {
        Box::pin(refresh(context)).await?;
        context.has_caught_up.store(true, Ordering::Release);
    }
    Ok(())
}

/// The initial contents of a new cluster.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    pub namespaces: Vec<String>,
    /// Registered in each namespace: name and `IndexedValueType`.
    pub search_attributes: BTreeMap<String, i32>,
}

impl Default for Bootstrap {
    fn default() -> Bootstrap {
        Bootstrap {
            namespaces: vec![DEFAULT_NAMESPACE.to_owned()],
            search_attributes: BTreeMap::new(),
        }
    }
}

impl Bootstrap {
    /// The request that creates the first missing item.
    fn next(&self, cluster: &Cluster) -> Option<Request> {
        // First, so that a node that knows a namespace can sign its tokens.
        if !cluster.signing_key.is_set() {
            return Some(Request::SetSigningKey(SigningKey(rand::random())));
        }

        self.namespaces.iter().find_map(|name| {
            let Ok(namespace) = cluster.namespace(name) else {
                return Some(Request::RegisterNamespace(Proto(namespace_request(name))));
            };
            let known = custom_attributes(namespace);
            let is_complete = self.search_attributes.keys().all(|name| known.contains_key(name));
            if is_complete {
                return None;
            }
            Some(Request::AddSearchAttributes {
                namespace: name.clone(),
                attributes: self.search_attributes.clone(),
            })
        })
    }

    pub fn is_complete(&self, cluster: &Cluster) -> bool {
        self.next(cluster).is_none()
    }
}

/// The request that registers a namespace with the default retention period.
pub fn namespace_request(name: &str) -> RegisterNamespaceRequest {
    RegisterNamespaceRequest {
        namespace: name.to_owned(),
        workflow_execution_retention_period: Some(prost_types::Duration {
            seconds: DEFAULT_RETENTION_HOURS * 60 * 60,
            nanos: 0,
        }),
        ..Default::default()
    }
}

/// Creates whatever is missing of the initial contents, whenever this node is the leader of
/// shard 0.
pub async fn bootstrap(context: NodeContext, bootstrap: Bootstrap) {
    let Ok(group) = context.group(ShardId::METADATA) else { return };
    // A node is ready once it knows the namespaces, and then the leaders should be spread.
    context.groups.placed().await;

    let mut leadership = group.leadership();
    let create_next = || async {
        let missing = bootstrap.next(&context.cluster.borrow());
        match missing {
            Some(request) if context.router.is_leader(ShardId::METADATA) => {
                decide_as_leader(&context, request).await.map(|_| true)
            }
            _ => Ok(false),
        }
    };

    loop {
        leadership.mark_unchanged();
        match Retry::LEADER_CHANGE.run(create_next).await {
            Ok(false) if leadership.changed().await.is_err() => return,
            Ok(_) | Err(Reject::NamespaceAlreadyExists(_) | Reject::Unavailable(_)) => {}
            Err(error) => return tracing::error!(?error, "cannot create the initial namespaces"),
        }
    }
}

fn unavailable() -> Reject {
    Reject::Unavailable("the leader of shard 0 is changing, please retry".into())
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream::FuturesUnordered};

    use super::*;

    #[tokio::test]
    async fn a_change_does_not_wait_for_all_changes_of_another_tenant() {
        let lock = &FairLock::default();
        let change = |name: &'static str| async move {
            let _guard = lock.lock(&Request::DeprecateNamespace { name: name.into() }).await;
            name
        };
        let held = lock.common.lock().await;
        let mut changes: FuturesUnordered<_> =
            ["greedy"; 50].into_iter().chain(["other"]).map(change).collect();
        assert!(futures::poll!(changes.next()).is_pending());
        drop(held);
        assert_eq!(changes.take(3).collect::<Vec<_>>().await, ["greedy", "other", "greedy"]);
    }
}
