//! `everlog why`.

use std::time::Duration;

use everlog_engine::{
    cluster::Namespace,
    entity::Entity,
    typed,
    wait::{self, Lookup, RunWait, queued, sentence::Narrator},
};
use everlog_proto::inspect::v1::{Cause, Explanation, QueueState, Wait};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    task::Offer,
};
use everlog_types::{
    id::ShardId,
    key::{RunKey, WorkflowKey},
};
use futures::{FutureExt as _, future::BoxFuture};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{gather, limits};
use crate::drivers::{
    barrier,
    context::NodeContext,
    matching::Matching,
    rpc::{Handlers, rpcs},
};

/// Maximum number of descendants that one call explains, and of generations among them.
const CHILDREN_MAX: usize = 256;
const DEPTH_MAX: usize = 20;
/// Maximum number of tasks whose position one call counts. Each count reads all shards.
const POSITIONS_MAX: usize = 8;
/// No lookup begins after this time, so that unavailable shards do not use up the caller's deadline.
const LOOKUPS_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests a run, and the waits in its own state.
#[derive(Debug, Serialize, Deserialize)]
struct ReadWaits {
    shard: ShardId,
    run: RunKey,
}

/// Requests the state of a task's queue, and the `Cause` for which its tasks wait.
#[derive(Debug, Serialize, Deserialize)]
struct ReadQueueState {
    shard: ShardId,
    offer: Offer,
}

/// Requests the number of a shard's tasks that precede one, and whether that is a lower bound.
#[derive(Debug, Serialize, Deserialize)]
struct CountTasksAhead {
    shard: ShardId,
    offer: Offer,
}

rpcs! {
    ReadWaits => (Proto<Explanation>, Vec<RunWait>);
    ReadQueueState => (Proto<QueueState>, i32);
    CountTasksAhead => (u64, bool);
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    handlers.add(context, read_waits);
    handlers.add(
        &(context.clone(), matching.clone()),
        async |(context, matching), ReadQueueState { shard, offer }| {
            barrier::read_index(&context, shard).await?;
            let key = queued::queue_of(&context.machine.deployments().read(), &offer);
            let status = matching
                .status(key)
                .await
                .ok_or_else(|| Reject::Unavailable("this node is stopping".into()))?;
            Ok((Proto(status.state), status.cause.into()))
        },
    );
    handlers.add(context, async |context, CountTasksAhead { shard, offer }| {
        let charged = offer.run.workflow.namespace_id.clone();
        gather::read_shard(&context, shard, &charged, move |stored, blocks| {
            queued::tasks_ahead(stored, blocks, &offer)
        })
        .await
    });
}

/// Explains a run, or the workflow's latest if `run_id` is empty.
pub async fn explain(
    context: &NodeContext,
    namespace: &Namespace,
    workflow_id: &str,
    run_id: &str,
) -> Result<Explanation, Reject> {
    let mut walk = Walk {
        context,
        namespace: &namespace.name,
        ancestors: Vec::new(),
        children: 0,
        positions: 0,
        deadline: Instant::now() + LOOKUPS_TIMEOUT,
    };
    walk.explain(WorkflowKey::new(&namespace.id, workflow_id).run(run_id)).await
}

async fn read_waits(
    context: NodeContext,
    ReadWaits { shard, run }: ReadWaits,
) -> Result<(Proto<Explanation>, Vec<RunWait>), Reject> {
    let workflow_id = run.workflow.workflow_id.to_string();
    let mut explanation =
        Explanation { workflow_id, shard: shard.into(), node: context.me().get(), ..Default::default() };

    let read = context.ask(typed::workflow::read(run.run_id.to_string()).to(run.workflow.clone())).await;
    if let Some(quarantine) = context.machine.quarantine().get(shard, &Entity::Workflow(run.workflow)) {
        return Ok((
            Proto(explanation),
            vec![RunWait { wait: Proto(wait::of_quarantine(&quarantine)), lookup: None }],
        ));
    }

    let state = read?;
    let mut waits = wait::of_run(&state);
    explanation.omitted_waits = wait::abridge(&mut waits) as u32;
    explanation.run_id = state.execution.run_id().to_owned();
    explanation.workflow_type = state.execution.workflow_type().to_owned();
    explanation.status = state.execution.status;
    Ok((Proto(explanation), waits))
}

/// A depth-first walk over a workflow and its descendants.
struct Walk<'a> {
    context: &'a NodeContext,
    namespace: &'a str,
    ancestors: Vec<String>,
    children: usize,
    positions: usize,
    deadline: Instant,
}

impl Walk<'_> {
    fn explain(&mut self, run: RunKey) -> BoxFuture<'_, Result<Explanation, Reject>> {
        async move {
            let shard = self.context.router.shard_of_slot(run.workflow.slot());
            let workflow_id = &*run.workflow.workflow_id;
            let (Proto(mut explanation), waits) =
                gather::from_shard(self.context, shard, |shard| ReadWaits { shard, run: run.clone() })
                    .await?;

            self.ancestors.push(workflow_id.to_owned());
            for RunWait { wait: Proto(mut wait), lookup } in waits {
                if let Some(lookup) = lookup
                    && let Err(reject) = self.look_up(lookup, &mut wait).await
                {
                    wait.error = everlog_api::status::of_reject(reject).message().to_owned();
                }
                explanation.waits.push(wait);
            }
            self.ancestors.pop();

            let now = self.context.clock.time();
            Narrator { namespace: self.namespace, workflow_id, ancestors: &self.ancestors, now }
                .summarize(&mut explanation);
            Ok(explanation)
        }
        .boxed()
    }

    async fn look_up(&mut self, lookup: Lookup, wait: &mut Wait) -> Result<(), Reject> {
        match lookup {
            _ if Instant::now() > self.deadline => {
                Err(Reject::Unavailable("the call ran out of time".into()))
            }
            Lookup::Queue(offer) => self.look_up_queue(&offer, wait).await,
            Lookup::Semaphore(ticket) => limits::look_up(self.context, &ticket, wait).await,
            Lookup::Child(_) if self.children == CHILDREN_MAX || self.ancestors.len() > DEPTH_MAX => Ok(()),
            Lookup::Child(workflow) => {
                self.children += 1;
                // The latest run, since the child may have continued as new, or been retried or reset.
                wait.child = Some(self.explain(workflow.run("")).await?);
                Ok(())
            }
        }
    }

    async fn look_up_queue(&mut self, offer: &Offer, wait: &mut Wait) -> Result<(), Reject> {
        let owner = self.context.router.shard_of(&offer.run.workflow.namespace_id, &offer.queue);
        let (Proto(queue), cause) =
            gather::from_shard(self.context, owner, |shard| ReadQueueState { shard, offer: offer.clone() })
                .await?;
        wait.cause = cause;

        if matches!(wait.cause(), Cause::Backlog | Cause::RateLimit) && self.positions < POSITIONS_MAX {
            self.positions += 1;
            let (counts, unavailable) =
                gather::from_all(self.context, |shard| CountTasksAhead { shard, offer: offer.clone() }).await;
            // A workflow task keeps its row while a worker has it.
            wait.position = (counts.iter().map(|(ahead, _)| ahead).sum::<u64>() + 1).min(queue.backlog);
            wait.position_is_partial =
                !unavailable.is_empty() || counts.iter().any(|(_, is_partial)| *is_partial);
        }
        wait.queue = Some(queue);
        Ok(())
    }
}
