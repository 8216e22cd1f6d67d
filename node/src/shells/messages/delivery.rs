//! The way of a message to the leader of a shard, and the answers of this node.

use std::time::Duration;

use everlog_engine::{
    base::reject::Reject,
    runs::{reply::Reply, request::Request, standalone::request::StandaloneRequest},
    subject::SubjectRequest,
};
use futures::{FutureExt as _, future::BoxFuture};

use super::{HandedOut, NodeMessage, NodeReply};
use crate::api::status::NO_LEADER;
use crate::base::audit::on_behalf;
use crate::shells::{
    apart, ask, audit, backup, barrier, batches, cluster, console, deployments, event_log, history, import,
    list, members, messenger, nexus,
    router::{Place, Router},
    workers,
};

/// Sends a message to the leader of a shard, which may be this node. A refusal is an error.
pub async fn send(router: &Router, shard: u16, message: NodeMessage) -> Result<NodeReply, Reject> {
    send_to(router, leader(router, shard)?, message).await
}

/// The same for a message whose answer may take its time.
pub async fn send_within(
    router: &Router,
    shard: u16,
    message: NodeMessage,
    timeout: Duration,
) -> Result<NodeReply, Reject> {
    send_to_within(router, leader(router, shard)?, message, timeout).await
}

/// Sends a message to a node, which may be this one.
pub async fn send_to(router: &Router, node: u64, message: NodeMessage) -> Result<NodeReply, Reject> {
    accepted(if node == router.me() {
        answer(router, message).await
    } else {
        router.internal(node, &message).await?
    })
}

/// The same for a message whose answer may take its time.
pub async fn send_to_within(
    router: &Router,
    node: u64,
    message: NodeMessage,
    timeout: Duration,
) -> Result<NodeReply, Reject> {
    accepted(if node == router.me() {
        answer(router, message).await
    } else {
        router.internal_within(node, &message, timeout).await?
    })
}

/// For an answer of a kind that does not fit the question.
pub fn misfit() -> Reject {
    Reject::Unavailable("another node gave an answer to something else, please retry".into())
}

fn leader(router: &Router, shard: u16) -> Result<u64, Reject> {
    match router.place(shard) {
        Place::Here { .. } => Ok(router.me()),
        Place::There { node, .. } => Ok(node),
        Place::Nowhere { .. } => Err(Reject::Unavailable(NO_LEADER.into())),
    }
}

fn accepted(reply: NodeReply) -> Result<NodeReply, Reject> {
    match reply {
        NodeReply::Reject(reject) => Err(reject),
        reply => Ok(reply),
    }
}

/// Answers a message, of another node or of this one.
pub fn answer(router: &Router, message: NodeMessage) -> BoxFuture<'_, NodeReply> {
    async move {
        match message {
            NodeMessage::Offer { queue, task } => {
                let taken = router.queues().is_some_and(|queues| queues.offered(queue.key(), task.task()));
                if taken { NodeReply::Done } else { overloaded() }
            }
            NodeMessage::TakeWorkflowTask { workflow, take } => {
                answer_take(router, (workflow, Request::TakeWorkflowTask(take))).await
            }
            NodeMessage::TakeActivityTask { workflow, take } => {
                answer_take(router, (workflow, Request::TakeActivityTask(take))).await
            }
            NodeMessage::TakeQuery { workflow, take } => {
                answer_take(router, (workflow, Request::TakeQuery(take))).await
            }
            NodeMessage::TakeStandaloneActivity { key, take } => {
                answer_take(router, (key, StandaloneRequest::TakeActivity(take))).await
            }
            NodeMessage::NoPoller { workflow, run_id, scheduled_event_id, query, sticky, silence } => {
                let request = Request::NoPoller { run_id, scheduled_event_id, query, sticky, silence };
                match router.call((workflow, request)).await {
                    Ok(_) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::ReturnTask(token) => match everlog_engine::queue::returned(token) {
                Some(request) => {
                    router.call(request).await.map_or_else(NodeReply::Reject, |_| NodeReply::Done)
                }
                None => NodeReply::Done,
            },
            NodeMessage::IsTaskHeld(run) => {
                match router.call((run.workflow, Request::Read { run_id: run.run_id.to_string() })).await {
                    Ok(Reply::State(state)) if state.started.is_some() => NodeReply::Done,
                    Ok(_) | Err(Reject::NotFound(_)) => NodeReply::Gone,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::StickyWorkers { queue, version } => {
                let Some(queues) = router.queues() else { return overloaded() };
                let workers = queues.sticky_workers(queue.key().of_version(version)).await;
                workers.map_or_else(overloaded, NodeReply::StickyWorkers)
            }
            NodeMessage::OfferRefused { run } => {
                router.offer_refused(&run);
                NodeReply::Done
            }
            NodeMessage::NoRoom(refusal) => {
                router.no_room(refusal);
                NodeReply::Done
            }
            NodeMessage::ShutDownWorker(worker) => {
                if let Some(queues) = router.queues() {
                    queues.shut_down_worker(worker).await;
                }
                NodeReply::Done
            }
            NodeMessage::List { shard, query } => match list::of_shard(router, shard, &query).await {
                Ok(part) => NodeReply::Rows(part),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Count { shard, query } => match list::count_of_shard(router, shard, &query).await {
                Ok((counts, read_to)) => NodeReply::Counted { counts, read_to },
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::History { run, read } => match history::read_here(router, &run, read) {
                Ok(rows) => NodeReply::History(rows),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Ask { workflow, ask } => NodeReply::Asked(ask::here(router, &workflow, &ask).await),
            NodeMessage::ApiKeys(change) => {
                cluster::api_keys(router, change).await.map_or_else(NodeReply::Reject, NodeReply::ApiKeys)
            }
            NodeMessage::Audit { shard, cursor } => {
                audit::read(router, shard, cursor).await.map_or_else(NodeReply::Reject, NodeReply::Audit)
            }
            NodeMessage::StoredBytes { shard, namespace_id } => {
                let bytes = crate::shells::usage::stored_here(router, shard, namespace_id).await;
                bytes.map_or_else(NodeReply::Reject, NodeReply::StoredBytes)
            }
            NodeMessage::EventLog { shard, request } => {
                event_log::answer(router, shard, request).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Import(run) => import::anywhere(router, run).await.unwrap_or_else(NodeReply::Reject),
            NodeMessage::ImportHere { run, attempt } => {
                import::here(router, run, attempt).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Record(acts) => audit::write(router, cluster::CLUSTER_SHARD, acts, Vec::new())
                .await
                .map_or_else(NodeReply::Reject, |()| NodeReply::Done),
            NodeMessage::Cluster(request, attempt) => {
                match on_behalf(attempt, cluster::decide_here(router, request)).await {
                    Ok(reply) => NodeReply::Cluster(reply),
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Work(work) => match batches::here(router, &work).await {
                Ok(()) => NodeReply::Done,
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Delete(leftover) => match batches::delete_here(router, leftover).await {
                Ok(()) => NodeReply::Done,
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Message(message, attempt) => {
                match on_behalf(attempt, messenger::hear(router, message)).await {
                    Ok(outcome) => NodeReply::Message(outcome),
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Deployment { key, request, attempt } => {
                match on_behalf(attempt, deployments::tell_here(router, key, request)).await {
                    Ok(()) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::Follow { key, revision } => {
                match deployments::follow_here(router, &key, revision).await {
                    Ok(()) => NodeReply::Done,
                    Err(reject) => NodeReply::Reject(reject),
                }
            }
            NodeMessage::SetApart { shard } => NodeReply::SetApart(apart::of_shard(router, shard)),
            NodeMessage::QueueSeen { queue, version } => {
                NodeReply::QueueSeen(deployments::seen_here(router, queue.key(), &version).await)
            }
            NodeMessage::Apart(asked) => match apart::answer(router, asked).await {
                Ok(shown) => NodeReply::Apart(shown),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Order { shard, order } => match apart::carry_out_here(router, shard, &order).await {
                Ok(index) => NodeReply::Index(index),
                Err(reject) => NodeReply::Reject(reject),
            },
            NodeMessage::Members(asked) => {
                members::answer(router, asked).await.unwrap_or_else(NodeReply::Reject)
            }
            NodeMessage::Committed { shard } => {
                barrier::committed_here(router, shard).await.map_or_else(NodeReply::Reject, NodeReply::Index)
            }
            NodeMessage::Hold { shard, millis } => {
                if let Some(shard) = router.shard(shard) {
                    shard.hold(Duration::from_millis(millis.into()));
                }
                NodeReply::Done
            }
            NodeMessage::Workers(asked) => NodeReply::Workers(workers::part_here(router, &asked)),
            NodeMessage::Nexus(dispatch) => NodeReply::Nexus(nexus::here(router, dispatch).await),
            NodeMessage::Backup(asked) => {
                backup::source::answer(router, asked).await.map_or_else(NodeReply::Reject, NodeReply::Backup)
            }
            NodeMessage::Overview => NodeReply::Overview(console::NodeOverview::here(router)),
        }
    }
    .boxed()
}

async fn answer_take(router: &Router, take: impl Into<SubjectRequest>) -> NodeReply {
    let take = take.into();
    if let Err(reject) = router.know_limits().await {
        return NodeReply::Reject(reject);
    }
    if let Ok(group) = router.groups().get(router.shard_of_slot(take.subject().slot()).into()) {
        // The next leader would not know that the task was handed out.
        group.steady().await;
    }
    match router.call(take).await {
        Ok(Reply::WorkflowTask(task)) => NodeReply::Task(HandedOut::Workflow(task).into()),
        Ok(Reply::ActivityTask(task)) => NodeReply::Task(HandedOut::Activity(task).into()),
        Ok(_) => NodeReply::Gone,
        Err(reject) => NodeReply::Reject(reject),
    }
}

fn overloaded() -> NodeReply {
    NodeReply::Reject(Reject::Overloaded("too many tasks wait for this node's queues".into()))
}
