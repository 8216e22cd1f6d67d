//! The way of a message to the leader of a shard, and the answers of this node.

use std::time::{Duration, Instant};

use everlog_engine::{
    base::reject::Reject,
    entity::EntityRequest,
    standalone::request::StandaloneRequest,
    workflow::{reply::Reply, request::Request},
};
use futures::{FutureExt as _, future::BoxFuture};

use super::{HandedOut, NodeMessage, NodeReply};
use crate::{
    admin::{backup, console, import, membership, quarantine},
    runtime::{
        ask, barrier, cluster, context::NodeContext, deployments, history, messenger, nexus, router::Place,
    },
    services::{audit, batches, event_log, visibility, workers},
};
use everlog_api::status::NO_LEADER;
use everlog_common::audit::on_behalf;

/// Sends a message to the leader of a shard, which may be this node. A rejection is an error.
pub async fn send(context: &NodeContext, shard: u16, message: NodeMessage) -> Result<NodeReply, Reject> {
    send_to(context, leader(context, shard)?, message).await
}

/// The same for a message whose answer may take its time.
pub async fn send_within(
    context: &NodeContext,
    shard: u16,
    message: NodeMessage,
    timeout: Duration,
) -> Result<NodeReply, Reject> {
    send_to_within(context, leader(context, shard)?, message, timeout).await
}

/// Sends a message to a node, which may be this one.
pub async fn send_to(context: &NodeContext, node: u64, message: NodeMessage) -> Result<NodeReply, Reject> {
    accepted(if node == context.me {
        answer(context, message).await
    } else {
        send_to_peer(context, node, &message).await?
    })
}

/// The same for a message whose answer may take its time.
pub async fn send_to_within(
    context: &NodeContext,
    node: u64,
    message: NodeMessage,
    timeout: Duration,
) -> Result<NodeReply, Reject> {
    accepted(if node == context.me {
        answer(context, message).await
    } else {
        send_to_peer_within(context, node, &message, timeout).await?
    })
}

/// For an answer of a kind that does not fit the question.
pub fn misfit() -> Reject {
    Reject::Unavailable("another node gave an answer to something else, please retry".into())
}

fn leader(context: &NodeContext, shard: u16) -> Result<u64, Reject> {
    match context.router.place(shard) {
        Place::Here { .. } => Ok(context.me),
        Place::There { node, .. } => Ok(node),
        Place::Nowhere { .. } => Err(Reject::Unavailable(NO_LEADER.into())),
    }
}

async fn send_to_peer(context: &NodeContext, node: u64, message: &NodeMessage) -> Result<NodeReply, Reject> {
    let lost = |why: String| Reject::Unavailable(why);
    let began = Instant::now();
    let answer = match message.is_brief() {
        true => context.peers.internal_brief(node, message.encode()).await,
        false => Box::pin(context.peers.internal(node, message.encode())).await,
    };
    context.work_metrics.message_sent(began.elapsed(), answer.is_err());
    let bytes = answer.map_err(|status| lost(status.to_string()))?;
    NodeReply::decode(&bytes).map_err(|error| lost(error.to_string()))
}

async fn send_to_peer_within(
    context: &NodeContext,
    node: u64,
    message: &NodeMessage,
    timeout: Duration,
) -> Result<NodeReply, Reject> {
    let answer = context.peers.internal_within(node, message.encode(), timeout).await;
    let bytes = answer.map_err(|status| Reject::Unavailable(status.to_string()))?;
    NodeReply::decode(&bytes).map_err(|error| Reject::Unavailable(error.to_string()))
}

fn accepted(reply: NodeReply) -> Result<NodeReply, Reject> {
    match reply {
        NodeReply::Reject(reject) => Err(reject),
        reply => Ok(reply),
    }
}

/// Answers a message, of another node or of this one.
pub fn answer(context: &NodeContext, message: NodeMessage) -> BoxFuture<'_, NodeReply> {
    async move {
        match message {
            NodeMessage::Offer { queue, task } => {
                let taken = context.queues().is_some_and(|queues| queues.offered(queue.key(), task.task()));
                if taken { NodeReply::Done } else { overloaded() }
            }
            NodeMessage::TakeWorkflowTask { workflow, take } => {
                answer_take(context, (workflow, Request::TakeWorkflowTask(take))).await
            }
            NodeMessage::TakeActivityTask { workflow, take } => {
                answer_take(context, (workflow, Request::TakeActivityTask(take))).await
            }
            NodeMessage::TakeQuery { workflow, take } => {
                answer_take(context, (workflow, Request::TakeQuery(take))).await
            }
            NodeMessage::TakeStandaloneActivity { key, take } => {
                answer_take(context, (key, StandaloneRequest::TakeActivity(take))).await
            }
            NodeMessage::NoPoller { workflow, run_id, scheduled_event_id, query, sticky, silence } => {
                let request = Request::NoPoller { run_id, scheduled_event_id, query, sticky, silence };
                match context.call((workflow, request)).await {
                    Ok(_) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::ReturnTask(token) => match everlog_engine::queue::returned(token) {
                Some(request) => {
                    context.call(request).await.map_or_else(NodeReply::Reject, |_| NodeReply::Done)
                }
                None => NodeReply::Done,
            },
            NodeMessage::IsTaskHeld(run) => {
                match context.call((run.workflow, Request::Read { run_id: run.run_id.to_string() })).await {
                    Ok(Reply::State(state)) if state.started.is_some() => NodeReply::Done,
                    Ok(_) | Err(Reject::NotFound(_)) => NodeReply::Gone,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::StickyWorkers { queue, version } => {
                let Some(queues) = context.queues() else { return overloaded() };
                let workers = queues.sticky_workers(queue.key().of_version(version)).await;
                workers.map_or_else(overloaded, NodeReply::StickyWorkers)
            }
            NodeMessage::OfferRejected { run } => {
                context.offer_rejected(&run);
                NodeReply::Done
            }
            NodeMessage::QueueFull(rejection) => {
                context.no_room(rejection);
                NodeReply::Done
            }
            NodeMessage::ShutDownWorker(worker) => {
                if let Some(queues) = context.queues() {
                    queues.shut_down_worker(worker).await;
                }
                NodeReply::Done
            }
            NodeMessage::List { shard, query } => match visibility::of_shard(context, shard, &query).await {
                Ok(part) => NodeReply::Rows(part),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Count { shard, query } => {
                match visibility::count_of_shard(context, shard, &query).await {
                    Ok((counts, read_to)) => NodeReply::Counted { counts, read_to },
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::History { run, read } => match history::read_here(context, &run, read) {
                Ok(rows) => NodeReply::History(rows),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Ask { workflow, ask } => {
                NodeReply::Asked(ask::ask_workflow(context, &workflow, &ask).await)
            }
            NodeMessage::ApiKeys(change) => {
                cluster::api_keys(context, change).await.map_or_else(NodeReply::Reject, NodeReply::ApiKeys)
            }
            NodeMessage::Audit { shard, cursor } => {
                audit::read(context, shard, cursor).await.map_or_else(NodeReply::Reject, NodeReply::Audit)
            }
            NodeMessage::StoredBytes { shard, namespace_id } => {
                let bytes = crate::services::usage::stored_here(context, shard, namespace_id).await;
                bytes.map_or_else(NodeReply::Reject, NodeReply::StoredBytes)
            }
            NodeMessage::EventLog { shard, request } => {
                event_log::answer(context, shard, request).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Import(run) => {
                import::anywhere(context, run).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::ImportHere { run, attempt } => {
                import::import_run(context, run, attempt).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Record(acts) => audit::write(context, cluster::CLUSTER_SHARD, acts, Vec::new())
                .await
                .map_or_else(NodeReply::Reject, |()| NodeReply::Done),
            NodeMessage::Cluster(request, attempt) => {
                match on_behalf(attempt, cluster::decide_here(context, request)).await {
                    Ok(reply) => NodeReply::Cluster(reply),
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Work(work) => match batches::operate_on_workflow(context, &work).await {
                Ok(()) => NodeReply::Done,
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Delete(leftover) => match batches::delete_here(context, leftover).await {
                Ok(()) => NodeReply::Done,
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Message(message, attempt) => {
                match on_behalf(attempt, messenger::hear(context, message)).await {
                    Ok(outcome) => NodeReply::Message(outcome),
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Deployment { key, request, attempt } => {
                match on_behalf(attempt, deployments::tell_here(context, key, request)).await {
                    Ok(()) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Follow { key, revision } => {
                match deployments::follow_here(context, &key, revision).await {
                    Ok(()) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Quarantined { shard } => {
                NodeReply::Quarantined(quarantine::of_shard(context, shard))
            }
            NodeMessage::QueueSeen { queue, version } => {
                NodeReply::QueueSeen(deployments::seen_here(context, queue.key(), &version).await)
            }
            NodeMessage::Quarantine(asked) => match quarantine::answer(context, asked).await {
                Ok(shown) => NodeReply::Quarantine(shown),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Order { shard, order } => {
                match quarantine::carry_out_here(context, shard, &order).await {
                    Ok(index) => NodeReply::Index(index),
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Members(asked) => {
                membership::answer(context, asked).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Committed { shard } => {
                barrier::committed_here(context, shard).await.map_or_else(NodeReply::Reject, NodeReply::Index)
            }
            NodeMessage::Hold { shard, millis } => {
                if let Some(shard) = context.shard(shard) {
                    shard.hold(Duration::from_millis(millis.into()));
                }
                NodeReply::Done
            }
            NodeMessage::Workers(asked) => NodeReply::Workers(workers::part_here(context, &asked)),
            NodeMessage::Nexus(dispatch) => {
                NodeReply::Nexus(nexus::dispatch_to_queue(context, dispatch).await)
            }
            NodeMessage::Backup(asked) => {
                backup::source::answer(context, asked).await.map_or_else(NodeReply::Reject, NodeReply::Backup)
            }
            NodeMessage::Overview => NodeReply::Overview(console::NodeOverview::collect(context)),
        }
    }
    .boxed()
}

async fn answer_take(context: &NodeContext, take: impl Into<EntityRequest>) -> NodeReply {
    let take = take.into();
    if let Err(reject) = context.know_limits().await {
        return NodeReply::Reject(reject);
    }
    if let Ok(group) = context.groups.get(context.router.shard_of_slot(take.entity().slot()).into()) {
        // The next leader would not know that the task was handed out.
        group.steady().await;
    }
    match context.call(take).await {
        Ok(Reply::WorkflowTask(task)) => NodeReply::Task(HandedOut::Workflow(task).into()),
        Ok(Reply::ActivityTask(task)) => NodeReply::Task(HandedOut::Activity(task).into()),
        Ok(_) => NodeReply::Gone,
        Err(reject) => NodeReply::Reject(reject),
    }
}

fn overloaded() -> NodeReply {
    NodeReply::Reject(Reject::Overloaded("too many tasks wait for this node's queues".into()))
}
