//! `everlog problems`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use everlog_engine::{
    cluster::Namespace,
    queue::QueueKey,
    wait::{problems::Found, sentence::Narrator},
};
use everlog_proto::inspect::v1::ListProblemsResponse;
use everlog_state::base::{codec::Proto, reject::Reject};
use everlog_types::id::{NamespaceId, ShardId};
use serde::{Deserialize, Serialize};

use super::gather;
use crate::drivers::{
    context::NodeContext,
    matching::Matching,
    rpc::{Handlers, rpcs},
};

/// Requests the problems of a shard's entities, and of the task queues that it owns.
#[derive(Debug, Serialize, Deserialize)]
struct FindProblems {
    shard: ShardId,
    namespace_ids: BTreeSet<NamespaceId>,
    min_age: Duration,
}

rpcs! { FindProblems => Found; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    handlers.add(&(context.clone(), matching.clone()), find);
}

pub async fn problems(
    context: &NodeContext,
    namespaces: &[Arc<Namespace>],
    min_age: Duration,
) -> ListProblemsResponse {
    let names = gather::names_by_id(namespaces);
    let request = |shard| FindProblems { shard, namespace_ids: names.keys().cloned().collect(), min_age };
    let (parts, unavailable_shards) = gather::from_all(context, request).await;
    let mut found = Found::merge(parts);
    let now = context.clock.time();
    found.drop_recent(now, min_age);

    let problems = found.problems.into_iter().filter_map(|Proto(mut problem)| {
        problem.namespace = names.get(&NamespaceId::from(problem.namespace.as_str()))?.clone();
        let narrator = Narrator {
            namespace: &problem.namespace,
            workflow_id: &problem.workflow_id,
            ancestors: &[],
            now,
        };
        if let Some(wait) = &mut problem.wait {
            narrator.describe(wait);
        }
        Some(problem)
    });
    ListProblemsResponse { problems: problems.collect(), truncated: found.is_truncated, unavailable_shards }
}

async fn find(
    (context, matching): (NodeContext, Matching),
    FindProblems { shard, namespace_ids, min_age }: FindProblems,
) -> Result<Found, Reject> {
    let charged = gather::charged(&namespace_ids);
    let namespace_ids = Arc::new(namespace_ids);
    let wanted = namespace_ids.clone();
    let mut found = gather::read_shard(&context, shard, &charged, move |stored, blocks| {
        Found::in_index(stored, blocks, &wanted)
    })
    .await?;

    for quarantine in context.machine.quarantine().list(shard) {
        if namespace_ids.contains(quarantine.entity.named().1) {
            found.add_quarantine(&quarantine);
        }
    }

    let mut queues = Found::default();
    let now = context.clock.time();
    let is_wanted = move |key: &QueueKey| {
        namespace_ids.contains(&key.namespace_id)
            && context.router.shard_of(&key.namespace_id, &key.name) == shard
    };
    for (key, status) in matching.statuses(&charged, is_wanted).await {
        queues.add_queue(&key, status);
    }

    // The group of a queue is complete here, and recent ones must not displace old ones.
    queues.drop_recent(now, min_age);
    Ok(Found::merge([found, queues]))
}
