//! Prepares the requests that need history, outside their shard's task: reads the histories within
//! a memory budget, and commits the [draft](everlog_state::workflow::draft) of a long reset.
//!
//! Invariant: a workflow is locked from the first entry of its draft until the shard has replied,
//! and whenever a draft is discarded. So this node never discards a draft that it is about to
//! adopt.

use std::{sync::Arc, time::Duration};

use everlog_common::{
    memory::{MemoryPool, Reservation},
    random,
    weak_map::WeakMap,
};
use everlog_engine::{
    base::context::DecisionContext,
    entity::{Entity, EntityRequest},
    shard::{STEP_BYTES, StateReader as _, draft_step, prefetch, prefetched_bytes},
    workflow::reply::Reply,
};
use everlog_state::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    workflow::draft::DraftCommand,
};
use everlog_types::{
    access::Principal,
    id::{NamespaceId, ShardId},
    key::RunKey,
};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};

use super::world::NodeWorld;
use crate::drivers::{context::NodeContext, mailbox::Submission, readers::Class};

/// Interval of the search for drafts that a former leader has left.
const SWEEP_EVERY: Duration = Duration::from_secs(60);
const SHORT_BUDGET_BYTES: usize = 16 * STEP_BYTES;
/// The copies of a long history that a reset keeps in memory: the one that it has read, and its new
/// run in the log, in a memtable and in the generation that a checkpoint writes.
const COPIES: usize = 4;

/// Shared by all shards of a node.
pub struct Prefetcher {
    context: NodeContext,
    world: NodeWorld,
    budget: MemoryPool,
    /// Short histories have a budget of their own, so that they do not wait for long ones.
    short_budget: MemoryPool,
    workflows: WeakMap<Mutex<()>>,
}

impl Prefetcher {
    /// The long histories in memory take at most `budget_bytes`, unless those of a single request
    /// are larger.
    pub fn new(context: NodeContext, world: NodeWorld, budget_bytes: usize) -> Prefetcher {
        Prefetcher {
            context,
            world,
            budget: MemoryPool::new(budget_bytes),
            short_budget: MemoryPool::new(SHORT_BUDGET_BYTES),
            workflows: WeakMap::default(),
        }
    }

    /// Prepares a request and passes it to its shard. Once it is admitted, it completes even
    /// without its caller, whose retry would otherwise never get further than the first attempt.
    pub(super) async fn run(
        self: Arc<Self>,
        shard: ShardId,
        submission: Submission,
        mut reply: oneshot::Sender<Result<Reply, Reject>>,
    ) {
        let admitted = tokio::select! {
            biased;
            () = reply.closed() => return,
            admitted = self.admit(submission) => admitted,
        };
        let (submission, _lock, _memory) = match admitted {
            Ok(admitted) => admitted,
            Err(reject) => return drop(reply.send(Err(reject))),
        };

        let mut drafted = None;
        let result = self.submit(shard, submission, &mut drafted).await;
        // A successful reset has adopted its draft.
        drafted.take_if(
            |run| matches!(&result, Ok(Reply::Reset { run_id }) if **run_id == *run.run_id),
        );
        let _ = reply.send(result);
        if let Some(run) = drafted {
            self.discard(shard, run).await;
        }
    }

    async fn admit(
        &self,
        submission: Submission,
    ) -> Result<(Submission, OwnedMutexGuard<()>, Reservation), Reject> {
        let entity = submission.request.entity();
        let lock = self.lock(&entity).await;

        let measure =
            |world: &NodeWorld| (prefetched_bytes(&submission.request, world), submission);
        let (bytes, submission) = self.read(Class::Scan, &entity, measure).await?;
        let memory = if bytes <= STEP_BYTES {
            self.short_budget.reserve(entity.namespace_id(), bytes).await
        } else {
            self.budget.reserve(entity.namespace_id(), COPIES * bytes).await
        };
        Ok((submission, lock, memory))
    }

    /// Sets `drafted` as soon as a draft may exist.
    async fn submit(
        &self,
        shard: ShardId,
        submission: Submission,
        drafted: &mut Option<RunKey>,
    ) -> Result<Reply, Reject> {
        let Submission { request, span, audited } = submission;
        let handle = &self.context.shards[shard.index()];
        let principal = audited.as_ref().map(|audited| &audited.event.principal);

        let mut request =
            self.read(Class::Bulk, &request.entity(), |world| prefetch(request, world)).await?;
        loop {
            let command;
            (request, command) = self.draft_step(request, principal.cloned()).await?;
            let Some(command) = command else { break };

            *drafted = Some(command.run().clone());
            handle.released().await;
            self.context.propose(shard, command.encode()).await?;
        }
        handle.submit(Submission { request, span, audited }).await
    }

    async fn draft_step(
        &self,
        mut request: EntityRequest,
        principal: Option<Principal>,
    ) -> Result<(EntityRequest, Option<DraftCommand>), Reject> {
        let entity = request.entity();
        let limits = self.world.limits(entity.namespace_id());
        let now = self.context.clock.time();
        let seed = random::seed();
        let step = move |world: &NodeWorld| {
            let mut ctx = DecisionContext::new(now, seed, &limits);
            ctx.principal = principal.as_ref();
            draft_step(&mut request, STEP_BYTES, &ctx, world).map(|command| (request, command))
        };
        self.read(Class::Scan, &entity, step).await?
    }

    async fn read<T: Send + 'static>(
        &self,
        class: Class,
        entity: &Entity,
        read: impl FnOnce(&NodeWorld) -> T + Send + 'static,
    ) -> Result<T, Reject> {
        let world = self.world.clone();
        let readers = &self.context.readers;
        readers
            .run(class, entity.namespace_id(), move |tables, _| {
                read(&NodeWorld { tables: tables.clone(), ..world })
            })
            .await
    }

    async fn lock(&self, entity: &Entity) -> OwnedMutexGuard<()> {
        let (_, namespace_id, id) = entity.named();
        self.workflows
            .get_or_create(&format!("{namespace_id}/{id}"), Mutex::default)
            .lock_owned()
            .await
    }

    async fn discard(&self, shard: ShardId, run: RunKey) {
        if let Err(reject) =
            self.context.propose(shard, DraftCommand::Discard { run }.encode()).await
        {
            tracing::debug!(
                shard = shard.get(),
                ?reject,
                "cannot discard the draft of a reset; the leader's next sweep does"
            );
        }
    }

    /// Periodically discards the abandoned drafts of the shards led by this node.
    pub async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            let blocks = self.context.led_blocks();
            let drafts = self.context.readers.run(Class::Scan, NamespaceId::none(), |tables, _| {
                let keys = |block| {
                    tables
                        .scan(
                            rows::kind_start(block, Kind::Draft),
                            rows::kind_end(block, Kind::Draft),
                        )
                        .keys()
                };
                Vec::from_iter(
                    blocks.into_iter().flat_map(keys).filter_map(|key| rows::parse_run_row(&key)),
                )
            });

            let drafts = match drafts.await {
                Ok(drafts) => drafts,
                Err(reject) => {
                    tracing::warn!(?reject, "cannot list the drafts of resets");
                    continue;
                }
            };
            for run in drafts {
                let _lock = self.lock(&Entity::Workflow(run.workflow.clone())).await;
                self.discard(self.context.router.shard_of_slot(run.workflow.slot()), run).await;
            }
        }
    }
}
