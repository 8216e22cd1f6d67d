//! The worker registry: heartbeats of SDK workers, for `ListWorkers` and `DescribeWorker`.
//!
//! A heartbeat is kept in memory on the node that received it. A list queries all nodes and keeps
//! the latest heartbeat of each worker. Nodes that do not reply are skipped; their workers
//! reconnect elsewhere within a minute.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_api::backend::{WorkerFilter, WorkerPage, WorkerShutdown};
use everlog_engine::worker::{self, Part, Selection, Workers};
use everlog_proto::api::worker::v1::WorkerHeartbeat;
use everlog_state::base::reject::Reject;
use everlog_types::{id::NamespaceId, time::Time};
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::gather;
use crate::drivers::{
    context::NodeContext,
    matching::Matching,
    rpc::{Handlers, rpcs},
};

/// Maximum number of workers in a page.
const PAGE_WORKERS_MAX: usize = 1_000;
/// A page ends with the heartbeat that exceeds this size. A response has each heartbeat twice: in
/// full and summarized.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The heartbeats that this node has received. Cheap to clone.
#[derive(Clone, Default)]
pub struct WorkerRegistry(Arc<Mutex<Workers>>);

impl WorkerRegistry {
    pub fn record(&self, now: Time, namespace_id: &NamespaceId, heartbeats: &[WorkerHeartbeat]) {
        for heartbeat in heartbeats {
            self.0.lock().record(now, namespace_id, heartbeat);
        }
    }
}

/// Requests the time of the last heartbeat of some workers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ReadHeartbeats {
    pub(super) namespace_id: NamespaceId,
    pub(super) identities: BTreeSet<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ListWorkers {
    namespace_id: NamespaceId,
    wanted: Selection,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ShutDownWorker(WorkerShutdown);

rpcs! {
    ListWorkers => Part;
    ReadHeartbeats => BTreeMap<String, Time>;
    ShutDownWorker => ();
}

/// Registers the handlers, and returns the registry that they read.
pub fn register(
    handlers: &mut Handlers,
    context: &NodeContext,
    matching: &Matching,
) -> WorkerRegistry {
    let registry = WorkerRegistry::default();
    handlers.add(
        &(context.clock.clone(), registry.clone()),
        async |(clock, registry), list: ListWorkers| {
            Ok(registry.0.lock().part(clock.time(), &list.namespace_id, &list.wanted))
        },
    );
    handlers.add(&registry, async |registry, ReadHeartbeats { namespace_id, identities }| {
        Ok(registry.0.lock().last_heartbeats(&namespace_id, &identities))
    });
    handlers.add(matching, async |matching, ShutDownWorker(worker)| {
        matching.shut_down_worker(worker).await;
        Ok(())
    });
    registry
}

/// Lists a page of workers from all nodes. A `size` of 0 means the maximum.
pub async fn list(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    filter: &WorkerFilter,
    after: Option<String>,
    size: usize,
) -> WorkerPage {
    let size = if size == 0 { PAGE_WORKERS_MAX } else { size.min(PAGE_WORKERS_MAX) };
    let mut page = WorkerPage::default();
    let mut bytes = 0;
    let mut after = after;

    loop {
        let part = gather(context, namespace_id, Selection::After(after)).await;
        let last = part.reports.last().map(|report| report.worker_instance_key.clone());
        for worker in part
            .reports
            .iter()
            .filter_map(worker::WorkerReport::heartbeat)
            .filter(|w| filter.matches(w))
        {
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

pub async fn count(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    filter: &WorkerFilter,
) -> i64 {
    let mut count = 0;
    let mut after = None;
    loop {
        let part = gather(context, namespace_id, Selection::After(after)).await;
        let workers = part.reports.iter().filter_map(worker::WorkerReport::heartbeat);
        count += workers.filter(|worker| filter.matches(worker)).count() as i64;
        if part.is_last {
            return count;
        }
        after = part.reports.last().map(|report| report.worker_instance_key.clone());
    }
}

pub async fn describe(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    key: &str,
) -> Result<WorkerHeartbeat, Reject> {
    let part = gather(context, namespace_id, Selection::Only(key.to_owned())).await;
    if !part.is_known {
        // Temporal's error for a namespace in which no worker has ever sent a heartbeat.
        return Err(Reject::NamespaceNotFound { namespace: namespace_id.to_string() });
    }
    let found = part.reports.first().and_then(worker::WorkerReport::heartbeat);
    found.ok_or_else(|| Reject::NotFound(format!("Worker {key} not found")))
}

/// Cancels the polls of a worker on all nodes: its queues may be anywhere, and may move while its
/// last polls are in flight. On a node that misses the request, the polls time out.
pub async fn shut_down(context: &NodeContext, worker: WorkerShutdown) {
    gather::from_nodes(context, ShutDownWorker(worker)).await;
}

async fn gather(context: &NodeContext, namespace_id: &NamespaceId, wanted: Selection) -> Part {
    // A single node replies without waiting, and a call can be cancelled only while it waits.
    tokio::task::yield_now().await;
    let request = ListWorkers { namespace_id: namespace_id.clone(), wanted };
    worker::merge(gather::from_nodes(context, request).await.0)
}
