//! The worker registry: the latest heartbeat of each worker, in the memory of a node.
//!
//! Every worker sends a heartbeat each minute, and they are only informational, so they are not written to a log. Each
//! node keeps those that it received. A worker may switch nodes, so a list request queries all nodes and takes the
//! latest report for each worker ([`merge`], last writer wins). Every node thus returns the same list, and what a
//! crashed node loses is resent elsewhere within a minute. A shutdown is kept as a tombstone; otherwise an older
//! heartbeat on another node would resurrect the worker.

mod query;

#[cfg(test)]
mod scenarios;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::{enums::v1::WorkerStatus, worker::v1::WorkerHeartbeat};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::base::time::Time;

pub use self::query::WorkerQuery;

/// Maximum workers per node. Those with the oldest heartbeat are evicted first.
pub const WORKERS_MAX: usize = 100_000;
/// Maximum combined size of their heartbeats.
pub const WORKERS_BYTES_MAX: usize = 256 << 20;
/// A worker without a heartbeat for this long is removed.
pub const WORKER_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum workers in one [`Part`] sent between nodes.
pub const PART_WORKERS_MAX: usize = 1_000;
/// Soft limit on the size of a [`Part`]. The heartbeat that crosses it is the last.
pub const PART_BYTES_MAX: usize = 8 << 20;

/// The task queue prefix of system workers. Lists omit them unless requested.
const SYSTEM_QUEUE_PREFIX: &str = "temporal-sys-";

pub fn is_system(heartbeat: &WorkerHeartbeat) -> bool {
    heartbeat.task_queue.starts_with(SYSTEM_QUEUE_PREFIX)
}

/// The heartbeats that one node has received.
#[derive(Debug, Default)]
pub struct Workers {
    namespaces: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Entry>>,
    /// All workers, ordered by the time of their last heartbeat.
    order: BTreeSet<(Time, Arc<str>, Arc<str>)>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    received_at: Time,
    /// The encoded heartbeat, or `None` after a shutdown.
    heartbeat: Option<Arc<[u8]>>,
}

/// A node's latest information about a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    pub worker_instance_key: String,
    pub received_at: Time,
    /// The encoded heartbeat, or `None` after a shutdown.
    pub heartbeat: Option<serde_bytes::ByteBuf>,
}

impl WorkerReport {
    pub fn heartbeat(&self) -> Option<WorkerHeartbeat> {
        WorkerHeartbeat::decode(self.heartbeat.as_ref()?.as_slice()).ok()
    }
}

/// The workers requested from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// The workers after this key, in key order.
    After(Option<String>),
    Only(String),
}

/// A page of a namespace's workers, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub reports: Vec<WorkerReport>,
    /// Whether no workers follow.
    pub is_last: bool,
    /// Whether the namespace has any workers at all.
    pub is_known: bool,
}

impl Workers {
    /// Stores a heartbeat, which may report a shutdown.
    pub fn record(&mut self, now: Time, namespace_id: &str, heartbeat: &WorkerHeartbeat) {
        self.expire(now);
        let key: Arc<str> = heartbeat.worker_instance_key.as_str().into();
        let before = self.remove(namespace_id, &key);
        // Keep times strictly increasing per worker, even if the clock stalled or jumped backward.
        let received_at = before.map_or(now, |before| now.max(before + Duration::from_nanos(1)));
        let is_gone = heartbeat.status == WorkerStatus::Shutdown as i32;
        let heartbeat: Option<Arc<[u8]>> = (!is_gone).then(|| heartbeat.encode_to_vec().into());
        let namespace_id: Arc<str> = namespace_id.into();
        self.bytes += heartbeat.as_ref().map_or(0, |bytes| bytes.len());
        self.order.insert((received_at, namespace_id.clone(), key.clone()));
        self.namespaces.entry(namespace_id).or_default().insert(key, Entry { received_at, heartbeat });
        while self.order.len() > WORKERS_MAX || self.bytes > WORKERS_BYTES_MAX {
            self.evict_oldest();
        }
    }

    pub fn part(&mut self, now: Time, namespace_id: &str, selection: &Selection) -> Part {
        self.expire(now);
        let Some(workers) = self.namespaces.get(namespace_id) else {
            return Part { is_last: true, ..Part::default() };
        };
        let (from, to) = match selection {
            Selection::After(None) => (Bound::Unbounded, Bound::Unbounded),
            Selection::After(Some(key)) => (Bound::Excluded(key.as_str()), Bound::Unbounded),
            Selection::Only(key) => (Bound::Included(key.as_str()), Bound::Included(key.as_str())),
        };
        let mut rest = workers.range::<str, _>((from, to)).peekable();
        let mut part = Part { is_known: true, ..Part::default() };
        let mut bytes = 0;
        while part.reports.len() < PART_WORKERS_MAX
            && bytes < PART_BYTES_MAX
            && let Some((key, entry)) = rest.next()
        {
            bytes += key.len() + entry.heartbeat.as_ref().map_or(0, |bytes| bytes.len());
            part.reports.push(WorkerReport {
                worker_instance_key: key.to_string(),
                received_at: entry.received_at,
                heartbeat: entry.heartbeat.as_ref().map(|bytes| bytes.to_vec().into()),
            });
        }
        part.is_last = rest.peek().is_none();
        part
    }

    pub fn len(&self) -> usize {
        self.order.len()
    }

    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    fn expire(&mut self, now: Time) {
        while self.order.first().is_some_and(|(received_at, ..)| *received_at + WORKER_TTL <= now) {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, namespace_id, key)) = self.order.first().cloned() {
            self.remove(&namespace_id, &key);
        }
    }

    /// Removes a worker and returns the time of its last heartbeat.
    fn remove(&mut self, namespace_id: &str, key: &Arc<str>) -> Option<Time> {
        let workers = self.namespaces.get_mut(namespace_id)?;
        let entry = workers.remove(key)?;
        if workers.is_empty() {
            self.namespaces.remove(namespace_id);
        }
        self.bytes -= entry.heartbeat.map_or(0, |bytes| bytes.len());
        self.order.remove(&(entry.received_at, namespace_id.into(), key.clone()));
        Some(entry.received_at)
    }
}

/// Merges the responses of several nodes to the same request, keeping the latest report for each worker. Keys beyond
/// the end of any incomplete response are left for the next page.
pub fn merge(parts: Vec<Part>) -> Part {
    let complete_up_to = parts
        .iter()
        .filter(|part| !part.is_last)
        .filter_map(|part| part.reports.last())
        .map(|report| report.worker_instance_key.clone())
        .min();
    let is_known = parts.iter().any(|part| part.is_known);
    let mut latest: BTreeMap<String, WorkerReport> = BTreeMap::new();
    for report in parts.into_iter().flat_map(|part| part.reports) {
        if complete_up_to.as_ref().is_some_and(|up_to| report.worker_instance_key > *up_to) {
            continue;
        }
        match latest.get(&report.worker_instance_key) {
            Some(other) if other.received_at >= report.received_at => {}
            _ => {
                latest.insert(report.worker_instance_key.clone(), report);
            }
        }
    }
    Part { reports: latest.into_values().collect(), is_last: complete_up_to.is_none(), is_known }
}
