//! The shell of what is heard of workers: this node's ear, and one list of what all nodes have heard.
//!
//! A heartbeat stays on the node that it reached. Whoever lists workers asks all nodes at once and takes
//! the latest word on each. A node that does not answer is left out: its workers, if it is gone, are heard
//! elsewhere within a minute.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::{
    base::reject::Reject,
    worker::{self, Part, Wanted, Workers},
};
use everlog_proto::api::worker::v1::WorkerHeartbeat;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::runtime::{
    context::NodeContext,
    rpc::{NodeMessage, NodeReply, send_to_within},
};
use everlog_api::backend::{Choice, WorkerPage, WorkerShutdown};

/// How long another node may take to say what it has heard.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Workers on one page of a list.
const PAGE_WORKERS_MAX: usize = 1_000;
/// A page ends with the heartbeat that passes this size; it is shown twice, in full and in short.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The workers that this node has heard of. The lock is held for one worker or one part of a list.
#[derive(Default)]
pub struct WorkerRegistry(Mutex<Workers>);

impl WorkerRegistry {
    fn lock(&self) -> MutexGuard<'_, Workers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one node is asked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkersAsked {
    pub namespace_id: String,
    pub wanted: Wanted,
}

pub fn hear(context: &NodeContext, namespace_id: &str, heartbeats: &[WorkerHeartbeat]) {
    let now = context.clock.time();
    for heartbeat in heartbeats {
        context.workers.lock().hear(now, namespace_id, heartbeat);
    }
}

/// What this node has heard.
pub fn part_here(context: &NodeContext, asked: &WorkersAsked) -> Part {
    context.workers.lock().part(context.clock.time(), &asked.namespace_id, &asked.wanted)
}

/// A page of what all nodes have heard; `size` 0 means as many workers as a page may have.
pub async fn list(
    context: &NodeContext,
    namespace_id: &str,
    choice: &Choice,
    after: Option<String>,
    size: usize,
) -> WorkerPage {
    let size = if size == 0 { PAGE_WORKERS_MAX } else { size.min(PAGE_WORKERS_MAX) };
    let mut page = WorkerPage::default();
    let (mut bytes, mut after) = (0, after);
    loop {
        let part = of_cluster(context, namespace_id, Wanted::After(after)).await;
        let last = part.words.last().map(|word| word.worker_instance_key.clone());
        for worker in part.words.iter().filter_map(worker::Word::heartbeat).filter(|w| choice.is_of(w)) {
            if page.workers.len() >= size || bytes >= PAGE_BYTES_MAX {
                page.next = page.workers.last().map(|last| last.worker_instance_key.clone());
                return page;
            }
            bytes += worker.encoded_len();
            page.workers.push(worker);
        }
        if part.is_last {
            return page;
        }
        after = last;
    }
}

pub async fn count(context: &NodeContext, namespace_id: &str, choice: &Choice) -> i64 {
    let (mut count, mut after) = (0, None);
    loop {
        let part = of_cluster(context, namespace_id, Wanted::After(after)).await;
        let workers = part.words.iter().filter_map(worker::Word::heartbeat);
        count += workers.filter(|worker| choice.is_of(worker)).count() as i64;
        if part.is_last {
            return count;
        }
        after = part.words.last().map(|word| word.worker_instance_key.clone());
    }
}

pub async fn describe(
    context: &NodeContext,
    namespace_id: &str,
    key: &str,
) -> Result<WorkerHeartbeat, Reject> {
    let part = of_cluster(context, namespace_id, Wanted::Only(key.to_owned())).await;
    if !part.is_known {
        // Temporal's words for a namespace from which no worker was ever heard.
        return Err(Reject::NamespaceNotFound { namespace: namespace_id.to_owned() });
    }
    let found = part.words.first().and_then(worker::Word::heartbeat);
    found.ok_or_else(|| Reject::NotFound(format!("Worker {key} not found")))
}

/// Tells all nodes that a worker stops: its queues may live anywhere, and may move while its last polls are on
/// their way. On a node that does not hear of it, the polls end when their time is up.
pub async fn shut_down(context: &NodeContext, worker: WorkerShutdown) {
    let nodes = context.peers.known().into_iter().map(|(node, _)| node).chain([context.me]);
    let tell =
        |node| send_to_within(context, node, NodeMessage::ShutDownWorker(worker.clone()), ANSWER_TIMEOUT);
    futures::future::join_all(nodes.map(tell)).await;
}

async fn of_cluster(context: &NodeContext, namespace_id: &str, wanted: Wanted) -> Part {
    let asked = WorkersAsked { namespace_id: namespace_id.to_owned(), wanted };
    let others = context.peers.known().into_iter().map(|(node, _)| {
        let asked = asked.clone();
        async move {
            match send_to_within(context, node, NodeMessage::Workers(asked), ANSWER_TIMEOUT).await {
                Ok(NodeReply::Workers(part)) => Some(part),
                Ok(_) | Err(_) => None,
            }
        }
    });
    let mut parts: Vec<Part> = futures::future::join_all(others).await.into_iter().flatten().collect();
    parts.push(part_here(context, &asked));
    worker::merge(parts)
}
