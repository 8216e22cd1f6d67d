//! `everlog why`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::{
    cluster::Namespace,
    entity::Entity,
    schedule::ScheduleKey,
    typed,
    wait::{
        self, Events, Lookup, RunWait, queued, rejections::Rejection, sentence::Narrator, worker,
    },
};
use everlog_proto::{
    api::{enums::v1::WorkflowExecutionStatus, history::v1::HistoryEvent},
    inspect::v1::{Cause, Explanation, QueueState, SlotHolder, Wait},
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    task::Offer,
    workflow::history_rows,
};
use everlog_types::{
    id::ShardId,
    key::{RunKey, WorkflowKey},
    time::Time,
};
use futures::{FutureExt as _, future::BoxFuture};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    concurrency, gather,
    problems::{self, WITHOUT_QUEUES},
    rejections, workers,
};
use crate::drivers::{
    barrier,
    context::NodeContext,
    history,
    matching::Matching,
    rpc::{Handlers, rpcs},
};

/// Maximum number of descendants that one call explains, and of generations among them.
const CHILDREN_MAX: usize = 256;
const DEPTH_MAX: usize = 20;
/// Maximum number of tasks whose position one call counts. Each count reads all shards.
const POSITIONS_MAX: usize = 8;
/// The part of a history that is read for one wait.
const HISTORY_ROWS_MAX: usize = 64;
const HISTORY_BYTES_MAX: usize = 256 << 10;
/// No lookup begins after this time, so that unavailable shards do not use up the caller's
/// deadline.
const LOOKUPS_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests a run, and the waits in its own state.
#[derive(Debug, Serialize, Deserialize)]
struct ReadWaits {
    shard: ShardId,
    run: RunKey,
    rejection: Option<Rejection>,
}

/// The same for a schedule.
#[derive(Debug, Serialize, Deserialize)]
struct ReadScheduleWaits {
    shard: ShardId,
    schedule: ScheduleKey,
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
    ReadScheduleWaits => (Proto<Explanation>, Vec<RunWait>);
    ReadQueueState => (Proto<QueueState>, i32);
    CountTasksAhead => (u64, bool);
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    handlers.add(context, read_waits);
    handlers.add(context, read_schedule_waits);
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
    Walk::new(context, namespace)
        .await
        .explain(WorkflowKey::new(&namespace.id, workflow_id).run(run_id))
        .await
}

pub async fn explain_schedule(
    context: &NodeContext,
    namespace: &Namespace,
    schedule_id: &str,
) -> Result<Explanation, Reject> {
    let schedule = ScheduleKey::new(&namespace.id, schedule_id);
    let shard = context.router.shard_of_slot(schedule.slot());
    let (Proto(explanation), waits) = gather::from_shard(context, shard, |shard| {
        ReadScheduleWaits { shard, schedule: schedule.clone() }
    })
    .await?;
    Ok(Walk::new(context, namespace).await.complete(explanation, waits).await)
}

async fn read_schedule_waits(
    context: NodeContext,
    ReadScheduleWaits { shard, schedule }: ReadScheduleWaits,
) -> Result<(Proto<Explanation>, Vec<RunWait>), Reject> {
    let schedule_id = schedule.schedule_id().to_owned();
    let mut explanation = Explanation {
        schedule_id,
        shard: shard.into(),
        node: context.me().get(),
        ..Default::default()
    };

    // A description makes the schedule check whether its workflows are still running.
    let described = context.ask(typed::schedule::describe().to(schedule.clone())).await;
    if let Some(quarantine) =
        context.machine.quarantine().get(shard, &Entity::Schedule(schedule.clone()))
    {
        let wait = RunWait { wait: Proto(wait::of_quarantine(&quarantine)), lookup: None };
        return Ok((Proto(explanation), vec![wait]));
    }
    let not_found = || Reject::NotFound("schedule not found".into());
    // That of a description names Temporal's scheduler workflow.
    described.map_err(
        |reject| if matches!(reject, Reject::NotFound(_)) { not_found() } else { reject },
    )?;

    let charged = schedule.namespace_id().clone();
    let state = gather::read_shard(&context, shard, &charged, move |stored, _| {
        wait::schedule::read(stored, &schedule)
    })
    .await?;
    let state = state.ok_or_else(not_found)?;
    explanation.error = wait::schedule::last_error(&state);
    Ok((Proto(explanation), vec![wait::schedule::wait(&state)]))
}

async fn read_waits(
    context: NodeContext,
    ReadWaits { shard, run, rejection }: ReadWaits,
) -> Result<(Proto<Explanation>, Vec<RunWait>), Reject> {
    let workflow_id = run.workflow.workflow_id.to_string();
    let mut explanation = Explanation {
        workflow_id,
        shard: shard.into(),
        node: context.me().get(),
        ..Default::default()
    };

    let read =
        context.ask(typed::workflow::read(run.run_id.to_string()).to(run.workflow.clone())).await;
    if let Some(quarantine) =
        context.machine.quarantine().get(shard, &Entity::Workflow(run.workflow))
    {
        return Ok((
            Proto(explanation),
            vec![RunWait { wait: Proto(wait::of_quarantine(&quarantine)), lookup: None }],
        ));
    }

    let state = read?;
    let mut waits = wait::of_run(&state);
    let run = &*state.execution;
    if let Some(rejection) = &rejection {
        wait::add_rejection(&mut waits, run, rejection);
    }
    explanation.omitted_waits = wait::abridge(&mut waits) as u32;

    wait::identify(&mut explanation, run);
    if matches!(run.status(), WorkflowExecutionStatus::Failed | WorkflowExecutionStatus::Terminated)
    {
        match history::event(&context, run.key(), run.close_event_id).await {
            Ok(close) => wait::add_close_reason(&mut explanation, &close.event),
            Err(reject) => {
                explanation.error =
                    format!("unknown, because the last event cannot be read: {}", message(reject))
            }
        }
    }
    Ok((Proto(explanation), waits))
}

/// A depth-first walk over a workflow and its descendants.
struct Walk<'a> {
    context: &'a NodeContext,
    namespace: &'a Namespace,
    rejections: BTreeMap<WorkflowKey, Rejection>,
    /// The namespace's long-running activities, once they were needed.
    holders: Option<Vec<SlotHolder>>,
    ancestors: Vec<String>,
    children: usize,
    positions: usize,
    deadline: Instant,
}

impl<'a> Walk<'a> {
    async fn new(context: &'a NodeContext, namespace: &'a Namespace) -> Walk<'a> {
        Walk {
            context,
            namespace,
            deadline: Instant::now() + LOOKUPS_TIMEOUT,
            rejections: rejections::list(context, BTreeSet::from([namespace.id.clone()])).await,
            holders: None,
            ancestors: Vec::new(),
            children: 0,
            positions: 0,
        }
    }

    fn explain(&mut self, run: RunKey) -> BoxFuture<'_, Result<Explanation, Reject>> {
        async move {
            let shard = self.context.router.shard_of_slot(run.workflow.slot());
            let rejection = self.rejections.get(&run.workflow);
            let request =
                |shard| ReadWaits { shard, run: run.clone(), rejection: rejection.cloned() };
            let (Proto(explanation), waits) =
                gather::from_shard(self.context, shard, request).await?;
            Ok(self.complete(explanation, waits).await)
        }
        .boxed()
    }

    /// Looks up the rest about each wait, and writes the sentences.
    async fn complete(&mut self, mut explanation: Explanation, waits: Vec<RunWait>) -> Explanation {
        let workflow_id = explanation.workflow_id.clone();
        self.ancestors.push(workflow_id.clone());
        for RunWait { wait: Proto(mut wait), lookup } in waits {
            if let Some(lookup) = lookup
                && let Err(reject) = self.look_up(lookup, &mut wait).await
            {
                wait.error = message(reject);
            }
            explanation.waits.push(wait);
        }
        self.ancestors.pop();

        let now = self.context.clock.time();
        let namespace = &self.namespace.name;
        Narrator { namespace, workflow_id: &workflow_id, ancestors: &self.ancestors, now }
            .summarize(&mut explanation);
        explanation
    }

    async fn look_up(&mut self, lookup: Lookup, wait: &mut Wait) -> Result<(), Reject> {
        match lookup {
            _ if Instant::now() > self.deadline => {
                Err(Reject::Unavailable("the call ran out of time".into()))
            }
            Lookup::Queue(offer) => self.look_up_queue(&offer, wait).await,
            Lookup::Worker => {
                // A worker that has just got a task is alive.
                let started = wait.since.as_ref().map_or(Time::NEVER, Time::from_proto);
                if self.context.clock.time().since(started) > worker::REPOLL_MAX {
                    workers::assess(self.context, vec![(self.namespace.id.clone(), wait)]).await;
                }
                Ok(())
            }
            Lookup::Semaphore(ticket) => concurrency::look_up(self.context, &ticket, wait).await,
            Lookup::Child(workflow) => self.follow(&workflow, wait).await,
            Lookup::Handler(events) => {
                let read = self.read_events(&events, Order::Forward).await?;
                wait::history::add_handler(wait, events.from, &read);

                // The caller may have no role in another namespace.
                if wait.handler_namespace != self.namespace.name {
                    return Ok(());
                }
                self.follow(&WorkflowKey::new(&self.namespace.id, &wait.id), wait).await
            }
            Lookup::LastActivity(events) => {
                let read = self.read_events(&events, Order::Backward).await?;
                wait::history::add_caught_failure(wait, &read);
                Ok(())
            }
        }
    }

    async fn follow(&mut self, workflow: &WorkflowKey, wait: &mut Wait) -> Result<(), Reject> {
        if self.children < CHILDREN_MAX && self.ancestors.len() <= DEPTH_MAX {
            self.children += 1;
            // The latest run, since the child may have continued as new, or been retried or reset.
            wait.child = Some(self.explain(workflow.clone().run("")).await?);
        }
        Ok(())
    }

    /// The first or the last of some events, in ascending order.
    async fn read_events(
        &self,
        Events { run, from, to }: &Events,
        order: Order,
    ) -> Result<Vec<HistoryEvent>, Reject> {
        let read = HistoryRead {
            from: *from,
            to: *to,
            order,
            rows_max: HISTORY_ROWS_MAX,
            bytes_max: HISTORY_BYTES_MAX,
            is_urgent: false,
        };
        let mut rows = history::read(self.context, run, read).await?;
        if order == Order::Backward {
            rows.reverse();
        }

        let history = history_rows::decode_history(&rows.concat());
        Ok(history.map_err(|error| Reject::Internal(error.to_string()))?.events)
    }

    async fn look_up_queue(&mut self, offer: &Offer, wait: &mut Wait) -> Result<(), Reject> {
        let owner = self.context.router.shard_of(&offer.run.workflow.namespace_id, &offer.queue);
        let (Proto(queue), cause) = gather::from_shard(self.context, owner, |shard| {
            ReadQueueState { shard, offer: offer.clone() }
        })
        .await?;
        wait.cause = cause;

        if matches!(wait.cause(), Cause::Backlog | Cause::RateLimit)
            && self.positions < POSITIONS_MAX
        {
            self.positions += 1;
            let (counts, unavailable) = gather::from_all(self.context, |shard| CountTasksAhead {
                shard,
                offer: offer.clone(),
            })
            .await;
            // A workflow task keeps its row while a worker has it.
            wait.position =
                (counts.iter().map(|(ahead, _)| ahead).sum::<u64>() + 1).min(queue.backlog);
            wait.position_is_partial =
                !unavailable.is_empty() || counts.iter().any(|(_, is_partial)| *is_partial);
        }
        wait.queue = Some(queue);

        let now = self.context.clock.time();
        wait::rejections::explain_queue(wait, &self.namespace.id, &self.rejections, now);
        if worker::lacks_slot(wait) {
            worker::add_holders(wait, self.holders().await);
        }
        Ok(())
    }

    async fn holders(&mut self) -> &[SlotHolder] {
        if self.holders.is_none() {
            let shards: Vec<_> = self.context.router.shards().collect();
            let namespace_ids = BTreeSet::from([self.namespace.id.clone()]);
            let (groups, _) =
                problems::gather_groups(self.context, &shards, &namespace_ids, WITHOUT_QUEUES, &[])
                    .await;
            self.holders = Some(groups.holders(&self.namespace.id));
        }
        self.holders.as_deref().unwrap_or_default()
    }
}

fn message(reject: Reject) -> String {
    everlog_api::status::of_reject(reject).message().to_owned()
}
