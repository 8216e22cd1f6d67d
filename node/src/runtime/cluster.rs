//! The shell of the cluster's state, which shard 0 keeps.
//!
//! A change is decided by the leader of shard 0 on what it has applied, one change at a time, and goes
//! through that shard's log. Every node applies it and so follows.

use std::{collections::BTreeMap, time::Duration};

use everlog_engine::{
    base::{
        audit::{Act, Attempt, Envelope, variant},
        codec::Proto,
        limits::Limits,
        reject::Reject,
        stamp::Stamp,
    },
    cluster::{self, Cluster, Reply, Request, SigningKey},
};
use everlog_proto::api::workflowservice::v1::RegisterNamespaceRequest;
use everlog_raft_store::Payload;

use crate::runtime::{
    barrier,
    context::NodeContext,
    router::Place,
    rpc::{self, NodeMessage, NodeReply, misfit},
};
use everlog_api::backend::DEFAULT_NAMESPACE;
use everlog_common::{audit, limits::ENTRY_BYTES_MAX};

/// The shard that keeps the cluster.
pub const CLUSTER_SHARD: u16 = 0;
const DEFAULT_RETENTION_HOURS: i64 = 24;
/// How long a change, or the wait for those before it, may take. What was proposed by then may still be committed.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a node may take to apply what the leader of shard 0 has told it of.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Who can't make what a cluster begins with tries again after this.
const FOUND_PAUSE: Duration = Duration::from_millis(50);
/// A node that starts and can't catch up tries again after this.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// Decides a change, here or at the leader of shard 0.
pub async fn decide(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    let is_here = matches!(context.router.place(CLUSTER_SHARD), Place::Here { .. });
    let NodeReply::Cluster(reply) =
        rpc::send(context, CLUSTER_SHARD, NodeMessage::Cluster(request, audit::attempt())).await?
    else {
        return Err(misfit());
    };
    if !is_here {
        // The caller may look at once, here.
        refresh(context).await?;
    }
    Ok(reply)
}

/// Decides a change on the leader.
pub async fn decide_here(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    // Whoever asked may go away. What was proposed is waited for all the same, before the next is decided.
    let decided = tokio::spawn(decide_in_turn(context.clone(), request, audit::attempt()));
    match tokio::time::timeout(DECIDE_TIMEOUT, decided).await {
        Ok(Ok(decided)) => decided,
        Ok(Err(error)) => Err(Reject::Internal(error.to_string())),
        Err(_) => Err(unavailable()),
    }
}

async fn decide_in_turn(
    context: NodeContext,
    request: Request,
    attempt: Option<Box<Attempt>>,
) -> Result<Reply, Reject> {
    let my_turn = tokio::time::timeout(DECIDE_TIMEOUT, context.cluster_changes.lock());
    let _one_at_a_time = my_turn.await.map_err(|_| unavailable())?;
    let group = context.groups.get(u64::from(CLUSTER_SHARD)).map_err(|_| unavailable())?;
    let known = *group.leadership().borrow();
    if !known.is_me {
        return Err(unavailable());
    }
    // What was decided under an earlier leader is applied before this one decides on it.
    group.read_index().await.map_err(|_| unavailable())?;
    let limits = Limits::default();
    let stamp = Stamp::new(context.clock.time(), context.clock.seed(), &limits);
    let view = context.cluster.borrow().clone();
    let decided = cluster::decide(&view, &request, &stamp);
    let has_changed = decided.as_ref().is_ok_and(|(records, _)| !records.is_empty());
    let mut act = attempt.map(|attempt| {
        let operation =
            Some(attempt.act.operation).filter(|it| !it.is_empty()).unwrap_or_else(|| variant(&request));
        Act { operation, entity: request.entity(), ..attempt.act }
            .decided(has_changed, decided.as_ref().err())
            .shortened()
    });
    act.take_if(|_| !has_changed).into_iter().for_each(|act| context.unrecorded.add(act));
    let (records, reply) = decided?;
    if has_changed {
        let mut bytes = cluster::encode_records(&records);
        if bytes.len() > ENTRY_BYTES_MAX || cluster::decode_records(&bytes).is_err() {
            return Err(Reject::InvalidArgument("what follows cannot be stored".into()));
        }
        if let Some(act) = act {
            bytes = Envelope { at: stamp.now, acts: vec![act], ..Envelope::default() }.around(&bytes);
        }
        let payload = Payload::new(bytes);
        group.propose(known.term, payload).await.map_err(|_| unavailable())?;
    }
    Ok(reply)
}

/// Brings this node's view up to everything that was acknowledged before.
pub async fn refresh(context: &NodeContext) -> Result<(), Reject> {
    let index = barrier::committed(context, CLUSTER_SHARD).await?;
    let group = context.groups.get(u64::from(CLUSTER_SHARD)).map_err(|_| unavailable())?;
    let caught_up = async {
        while group.status().applied_index < index {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.map_err(|_| unavailable())
}

/// Catches up after a start, also if no worker asks this node for a task: its semaphores wait for that.
pub async fn learn_limits(context: NodeContext) {
    let Ok(group) = context.groups.get(u64::from(CLUSTER_SHARD)) else { return };
    let leadership = group.leadership();
    while leadership.has_changed().is_ok() && context.know_limits().await.is_err() {
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}

/// All API keys, after a change if there is one.
pub async fn api_keys(
    context: &NodeContext,
    change: Option<Request>,
) -> Result<Vec<cluster::ApiKey>, Reject> {
    match change {
        Some(change) => drop(decide(context, change).await?),
        None => refresh(context).await?,
    }
    Ok(context.cluster.borrow().api_keys.values().map(|key| (**key).clone()).collect())
}

/// What there is in a new cluster before anybody has asked for anything.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    pub namespaces: Vec<String>,
    /// Of each of them, with the API's `IndexedValueType`.
    pub search_attributes: BTreeMap<String, i32>,
}

impl Default for Bootstrap {
    fn default() -> Bootstrap {
        Bootstrap { namespaces: vec![DEFAULT_NAMESPACE.to_owned()], search_attributes: BTreeMap::new() }
    }
}

impl Bootstrap {
    /// The first thing that is missing.
    fn next(&self, cluster: &Cluster) -> Option<Request> {
        // First, so that a node that knows a namespace can sign its tokens.
        if !cluster.signing_key.is_set() {
            return Some(Request::SetSigningKey(SigningKey(rand::random())));
        }
        self.namespaces.iter().find_map(|name| {
            let Ok(namespace) = cluster.namespace(name) else {
                let request = RegisterNamespaceRequest {
                    namespace: name.clone(),
                    workflow_execution_retention_period: Some(prost_types::Duration {
                        seconds: DEFAULT_RETENTION_HOURS * 60 * 60,
                        nanos: 0,
                    }),
                    ..Default::default()
                };
                return Some(Request::RegisterNamespace(Proto(request)));
            };
            let known = namespace.custom_attributes();
            let is_complete = self.search_attributes.keys().all(|name| known.contains_key(name));
            let attributes = self.search_attributes.clone();
            (!is_complete).then(|| Request::AddSearchAttributes { namespace: name.clone(), attributes })
        })
    }

    pub fn is_complete(&self, cluster: &Cluster) -> bool {
        self.next(cluster).is_none()
    }
}

/// Makes what a new cluster begins with, as soon as this node leads shard 0.
pub async fn found(context: NodeContext, founding: Bootstrap) {
    let Ok(group) = context.groups.get(u64::from(CLUSTER_SHARD)) else { return };
    let mut leadership = group.leadership();
    loop {
        let leads = leadership.borrow_and_update().is_me;
        let missing = founding.next(&context.cluster.borrow()).filter(|_| leads);
        if let Some(request) = missing {
            match decide_here(&context, request).await {
                Ok(_) | Err(Reject::NamespaceAlreadyExists(_)) => {}
                Err(Reject::Unavailable(why)) => {
                    tracing::debug!(why, "a new cluster lacks something to begin with");
                    tokio::time::sleep(FOUND_PAUSE).await;
                }
                Err(error) => {
                    tracing::error!(?error, "what the cluster is to begin with can't be made");
                    return;
                }
            }
        } else if leadership.changed().await.is_err() {
            return;
        }
    }
}

fn unavailable() -> Reject {
    Reject::Unavailable("the leader of the cluster's state is being replaced, please retry".into())
}
