//! `everlog problems`, and the metric `everlog_problems`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, Value},
};
use everlog_engine::{
    cluster::Namespace,
    queue::QueueKey,
    wait::{
        problems::{Found, MIN_AGE_DEFAULT},
        rejections::{self, Rejection},
        sentence::Narrator,
    },
};
use everlog_proto::inspect::v1::{Cause, ListProblemsResponse};
use everlog_state::base::{codec::Proto, reject::Reject};
use everlog_types::id::{NamespaceId, ShardId};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};

use super::{gather, workers};
use crate::drivers::{
    context::NodeContext,
    matching::Matching,
    rpc::{Handlers, rpcs},
};

const METRICS_INTERVAL: Duration = Duration::from_secs(15);
/// A minimum age that no queue reaches. The search then reads only the index, whatever the number
/// of queues.
pub(super) const WITHOUT_QUEUES: Duration = Duration::MAX;

/// Requests the problems of a shard's entities, and of the task queues that it owns.
#[derive(Debug, Serialize, Deserialize)]
struct FindProblems {
    shard: ShardId,
    namespace_ids: BTreeSet<NamespaceId>,
    min_age: Duration,
    rejections: Vec<Rejection>,
}

rpcs! { FindProblems => Found; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    handlers.add(&(context.clone(), matching.clone()), find);
}

/// Keeps `everlog_problems` at the problems of the shards that this node leads. Runs forever.
pub async fn report_problems(context: NodeContext, metrics: Metrics) {
    let help = "Workflows, schedules and tasks that `everlog problems` lists, in the shards that this node leads";
    let gauges = metrics.add("everlog_problems", help, LimitedFamily::<Gauge>::default());

    loop {
        tokio::time::sleep(METRICS_INTERVAL).await;
        let namespaces: Vec<_> = context.cluster.borrow().namespaces.values().cloned().collect();
        let led: Vec<_> =
            context.router.shards().filter(|shard| context.router.is_leader(*shard)).collect();
        let listed = of_shards(&context, &led, &namespaces, MIN_AGE_DEFAULT).await;

        gauges.replace(|gauges| {
            for problem in &listed.problems {
                let of_task =
                    problem.wait.as_ref().and_then(|wait| Some(&*wait.queue.as_ref()?.name));
                let of_worker =
                    problem.wait.as_ref().and_then(|wait| Some(&*wait.worker.as_ref()?.task_queue));
                let queue = of_task.or(of_worker).unwrap_or_default();
                let name = [&problem.activity, queue, &problem.workflow_type]
                    .into_iter()
                    .find(|name| !name.is_empty());
                let name =
                    name.filter(|_| problem.cause() != Cause::CallRejected).unwrap_or_default();
                let cause = problem.cause().as_str_name().trim_start_matches("CAUSE_");
                let labels = [
                    ("namespace", Value::Namespace),
                    ("cause", Value::Fixed(cause)),
                    ("name", Value::ExactName(name)),
                ];
                gauges
                    .with(&problem.namespace, &labels, |gauge| gauge.inc_by(problem.count as i64));
            }
        });
    }
}

pub async fn problems(
    context: &NodeContext,
    namespaces: &[Arc<Namespace>],
    min_age: Duration,
) -> ListProblemsResponse {
    of_shards(context, &context.router.shards().collect::<Vec<_>>(), namespaces, min_age).await
}

/// The merged groups of some shards, with their workers assessed, and the shards that did not
/// reply.
pub(super) async fn gather_groups(
    context: &NodeContext,
    shards: &[ShardId],
    namespace_ids: &BTreeSet<NamespaceId>,
    min_age: Duration,
    rejections: &[Rejection],
) -> (Found, Vec<u32>) {
    let request = |shard| {
        let is_in_shard =
            |it: &&Rejection| context.router.shard_of_slot(it.workflow.slot()) == shard;
        let rejections = rejections.iter().filter(is_in_shard).cloned().collect();
        FindProblems { shard, namespace_ids: namespace_ids.clone(), min_age, rejections }
    };
    let (parts, unavailable_shards) = gather::from_shards(context, shards, request).await;

    let mut found = Found::merge(parts);
    let long_running: Vec<_> = found.long_running().collect();
    workers::assess(context, long_running).await;
    (found, unavailable_shards)
}

async fn of_shards(
    context: &NodeContext,
    shards: &[ShardId],
    namespaces: &[Arc<Namespace>],
    min_age: Duration,
) -> ListProblemsResponse {
    let names = gather::names_by_id(namespaces);
    let namespace_ids: BTreeSet<_> = names.keys().cloned().collect();
    let by_key = super::rejections::list(context, namespace_ids.clone()).await;
    let rejected: Vec<_> = by_key.values().cloned().collect();
    let (mut found, unavailable_shards) =
        gather_groups(context, shards, &namespace_ids, min_age, &rejected).await;

    let now = context.clock.time();
    for Proto(problem) in &mut found.problems {
        if let Some(wait) = &mut problem.wait {
            rejections::explain_queue(wait, &problem.namespace.as_str().into(), &by_key, now);
        }
    }
    let mut found = found.conclude();
    found.drop_recent(now, min_age);

    // The nodes remember only so many rejections.
    let mut rejected_counts = BTreeMap::<_, usize>::new();
    for rejection in &rejected {
        *rejected_counts.entry(rejection.workflow.namespace_id.as_str()).or_default() += 1;
    }
    let is_at_limit =
        |namespace_id: &str| rejected_counts.get(namespace_id) >= Some(&rejections::WORKFLOWS_MAX);
    found.is_truncated |= found
        .problems
        .iter()
        .any(|it| it.cause() == Cause::CallRejected && is_at_limit(&it.namespace));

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
    ListProblemsResponse {
        problems: problems.collect(),
        truncated: found.is_truncated,
        unavailable_shards,
    }
}

async fn find(
    (context, matching): (NodeContext, Matching),
    FindProblems { shard, namespace_ids, min_age, rejections }: FindProblems,
) -> Result<Found, Reject> {
    let charged = gather::charged(&namespace_ids);
    let namespace_ids = Arc::new(namespace_ids);
    let wanted = namespace_ids.clone();
    let mut found = gather::read_shard(&context, shard, &charged, move |stored, blocks| {
        Found::in_index(stored, blocks, &wanted, &rejections)
    })
    .await?;

    for quarantine in context.machine.quarantine().list(shard) {
        if namespace_ids.contains(quarantine.entity.named().1) {
            found.add_quarantine(&quarantine);
        }
    }

    if min_age == WITHOUT_QUEUES {
        return Ok(found);
    }

    let mut queues = Found::default();
    let now = context.clock.time();
    let is_wanted = move |key: &QueueKey| {
        namespace_ids.contains(&key.namespace_id)
            && context.router.shard_of(&key.namespace_id, &key.name) == shard
    };
    for (key, status) in matching.statuses(&charged, is_wanted).await? {
        queues.add_queue(&key, status);
    }

    // The group of a queue is complete here, and recent ones must not displace old ones.
    queues.drop_recent(now, min_age);
    Ok(Found::merge([found, queues]))
}
