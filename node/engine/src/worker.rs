//! The worker registry: the latest heartbeat of each worker, in the memory of a node.
//!
//! Every worker sends a heartbeat each minute, and they are only informational, so they are not
//! written to a log. Each node keeps those that it received. A worker may switch nodes, so a list
//! request queries all nodes and takes the latest report for each worker ([`merge`], last writer
//! wins). Every node thus returns the same list, and what a crashed node loses is resent elsewhere
//! within a minute. A shutdown is kept as a tombstone; otherwise an older heartbeat on another node
//! would resurrect the worker.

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
use everlog_types::{id::NamespaceId, time::Time};
use prost::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::query::WorkerQuery;

/// Maximum memory of the registry. Beyond it, the namespace that holds the most loses its oldest
/// heartbeat.
pub const WORKERS_BYTES_MAX: usize = 64 << 20;
/// Maximum memory of one namespace's workers.
pub const NAMESPACE_BYTES_MAX: usize = WORKERS_BYTES_MAX / 2;
/// A larger heartbeat is not kept. Those of the SDKs have about 1 KB.
pub const HEARTBEAT_BYTES_MAX: usize = 64 << 10;
/// The memory of a worker, in addition to its key and its heartbeat.
const ENTRY_BYTES: usize = 256;
/// A worker without a heartbeat for this long is removed.
pub const WORKER_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum workers in one [`Part`] sent between nodes.
pub const PART_WORKERS_MAX: usize = 1_000;
/// Soft limit on the size of a [`Part`]. The heartbeat that crosses it is the last.
pub const PART_BYTES_MAX: usize = 1 << 20;

/// The task queue prefix of system workers. Lists omit them unless requested.
const SYSTEM_QUEUE_PREFIX: &str = "temporal-sys-";

pub fn is_system(heartbeat: &WorkerHeartbeat) -> bool {
    heartbeat.task_queue.starts_with(SYSTEM_QUEUE_PREFIX)
}

/// The heartbeats that one node has received.
#[derive(Debug, Default)]
pub struct Workers {
    namespaces: BTreeMap<NamespaceId, NamespaceWorkers>,
    /// The namespaces by the time of their oldest heartbeat, and by their size.
    by_age: BTreeSet<(Time, NamespaceId)>,
    by_size: BTreeSet<(usize, NamespaceId)>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct NamespaceWorkers {
    entries: BTreeMap<Arc<str>, Entry>,
    /// The keys, by the time of their last heartbeat.
    order: BTreeSet<(Time, Arc<str>)>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    received_at: Time,
    identity_hash: u64,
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
    pub fn record(&mut self, now: Time, namespace_id: &NamespaceId, heartbeat: &WorkerHeartbeat) {
        self.expire(now);
        if heartbeat.encoded_len() <= HEARTBEAT_BYTES_MAX {
            self.change(namespace_id.clone(), |workers| workers.record(now, heartbeat));
        }

        while self.bytes > WORKERS_BYTES_MAX
            && let Some((_, largest)) = self.by_size.last()
        {
            self.change(largest.clone(), NamespaceWorkers::evict_oldest);
        }
    }

    pub fn part(&mut self, now: Time, namespace_id: &NamespaceId, selection: &Selection) -> Part {
        self.expire(now);
        let Some(workers) = self.namespaces.get(namespace_id) else {
            return Part { is_last: true, ..Part::default() };
        };

        let (from, to) = match selection {
            Selection::After(None) => (Bound::Unbounded, Bound::Unbounded),
            Selection::After(Some(key)) => (Bound::Excluded(key.as_str()), Bound::Unbounded),
            Selection::Only(key) => (Bound::Included(key.as_str()), Bound::Included(key.as_str())),
        };
        let mut rest = workers.entries.range::<str, _>((from, to)).peekable();

        let mut part = Part { is_known: true, ..Part::default() };
        let mut bytes = 0;
        while part.reports.len() < PART_WORKERS_MAX
            && bytes < PART_BYTES_MAX
            && let Some((key, entry)) = rest.next()
        {
            bytes += entry.bytes(key);
            part.reports.push(WorkerReport {
                worker_instance_key: key.to_string(),
                received_at: entry.received_at,
                heartbeat: entry.heartbeat.as_ref().map(|bytes| bytes.to_vec().into()),
            });
        }
        part.is_last = rest.peek().is_none();
        part
    }

    /// The time of the last heartbeat of each of these workers that has sent one.
    pub fn last_heartbeats(
        &self,
        namespace_id: &NamespaceId,
        identities: &BTreeSet<String>,
    ) -> BTreeMap<String, Time> {
        let wanted: BTreeMap<_, _> =
            identities.iter().map(|it| (xxh3_64(it.as_bytes()), it)).collect();
        let mut times = BTreeMap::new();
        for entry in self
            .namespaces
            .get(namespace_id)
            .into_iter()
            .flat_map(|workers| workers.entries.values())
        {
            if let Some(&identity) = wanted.get(&entry.identity_hash) {
                let time = times.entry(identity.clone()).or_insert(entry.received_at);
                *time = entry.received_at.max(*time);
            }
        }
        times
    }

    pub fn len(&self) -> usize {
        self.namespaces.values().map(|workers| workers.entries.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    fn expire(&mut self, now: Time) {
        while let Some((_, namespace_id)) =
            self.by_age.first().filter(|(at, _)| *at + WORKER_TTL <= now)
        {
            self.change(namespace_id.clone(), NamespaceWorkers::evict_oldest);
        }
    }

    /// Changes the workers of a namespace, and updates the indexes.
    fn change(&mut self, namespace_id: NamespaceId, change: impl FnOnce(&mut NamespaceWorkers)) {
        let mut workers = self.namespaces.remove(&namespace_id).unwrap_or_default();
        if let Some((oldest, _)) = workers.order.first() {
            self.by_age.remove(&(*oldest, namespace_id.clone()));
            self.by_size.remove(&(workers.bytes, namespace_id.clone()));
            self.bytes -= workers.bytes;
        }

        change(&mut workers);

        debug_assert_eq!(
            workers.order.len(),
            workers.entries.len(),
            "each worker is indexed by its age"
        );
        if let Some((oldest, _)) = workers.order.first() {
            self.by_age.insert((*oldest, namespace_id.clone()));
            self.by_size.insert((workers.bytes, namespace_id.clone()));
            self.bytes += workers.bytes;
            self.namespaces.insert(namespace_id, workers);
        }
    }
}

impl NamespaceWorkers {
    fn record(&mut self, now: Time, heartbeat: &WorkerHeartbeat) {
        let key: Arc<str> = heartbeat.worker_instance_key.as_str().into();
        // Keep times strictly increasing per worker, even if the clock stalled or jumped backward.
        let received_at =
            self.remove(&key).map_or(now, |before| now.max(before + Duration::from_nanos(1)));
        let is_gone = heartbeat.status == WorkerStatus::Shutdown as i32;
        let identity_hash = xxh3_64(heartbeat.worker_identity.as_bytes());
        let entry = Entry {
            received_at,
            identity_hash,
            heartbeat: (!is_gone).then(|| heartbeat.encode_to_vec().into()),
        };

        self.bytes += entry.bytes(&key);
        self.order.insert((received_at, key.clone()));
        self.entries.insert(key, entry);

        while self.bytes > NAMESPACE_BYTES_MAX {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, key)) = self.order.first().cloned() {
            self.remove(&key);
        }
    }

    /// Removes a worker and returns the time of its last heartbeat.
    fn remove(&mut self, key: &Arc<str>) -> Option<Time> {
        let entry = self.entries.remove(key)?;
        self.bytes -= entry.bytes(key);
        self.order.remove(&(entry.received_at, key.clone()));
        Some(entry.received_at)
    }
}

impl Entry {
    fn bytes(&self, key: &str) -> usize {
        ENTRY_BYTES + key.len() + self.heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.len())
    }
}

/// Merges the responses of several nodes to the same request, keeping the latest report for each
/// worker. Keys beyond the end of any incomplete response are left for the next page.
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
