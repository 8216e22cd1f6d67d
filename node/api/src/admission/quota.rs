//! Per-namespace quotas for open workflows, stored bytes and connections. A limit of zero means
//! unlimited.
//!
//! Usage is measured in the background, for as long as a namespace is active, so no call waits.
//! Between measurements, the size of each admitted request is added to the stored bytes.
//!
//! `quota.storedBytes` is a soft limit, which rejects new work. Work in progress continues up to
//! the hard limit.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use everlog_common::status::exhausted;
use everlog_engine::{cluster::Namespace, visibility::ALL_DIVISIONS};
use everlog_proto::api::enums::v1::{
    ResourceExhaustedCause as Cause, ResourceExhaustedScope as Scope,
};
use everlog_types::id::NamespaceId;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep},
};
use tonic::Status;

use crate::{
    backend::{CallError, ListKind, Visibility},
    checks::dynamic_config::DynamicConfig,
    status,
};

/// The interval between measurements is `INTERVAL_FACTOR` times the duration of the last one,
/// clamped to this range.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const INTERVAL_FACTOR: u32 = 20;
/// The hard limit exceeds the quota by the quota, and at least by this.
const HEADROOM_BYTES_MIN: usize = 1 << 20;
/// The size up to which a request that finishes work is admitted beyond the hard limit.
const FINISH_BYTES_MAX: usize = 16 << 10;

/// The effect of a request on the stored bytes of its namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// Stores nothing.
    None,
    /// Completes a task, or closes or deletes something. A small request is always admitted.
    Finish,
    /// Continues existing work. Rejected at the hard limit, and when disk space is critical.
    Continue,
    /// Adds work. Rejected at the quota, and when the node is low on memory or disk space.
    NewWork,
}

impl Growth {
    /// Whether a request of this size is admitted even when there is no space left for it.
    pub(super) fn is_negligible(self, bytes: usize) -> bool {
        self == Growth::None || (self == Growth::Finish && bytes <= FINISH_BYTES_MAX)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Resource {
    OpenWorkflows,
    StoredBytes,
}

/// A namespace id and a resource.
type Key = (NamespaceId, Resource);

pub struct Quotas {
    dynamic: Arc<DynamicConfig>,
    usage: Mutex<HashMap<Key, Usage>>,
    /// The usages whose measurement is to be started, and its signal.
    due: Mutex<Vec<Key>>,
    is_due: Notify,
    /// Open connections by namespace id, keyed by the address of each connection's liveness token.
    connections: Mutex<HashMap<NamespaceId, HashMap<usize, Weak<()>>>>,
}

#[derive(Default)]
struct Usage {
    measured: usize,
    /// The bytes of the requests that were admitted, and that the last successful measurement may
    /// have missed.
    admitted: usize,
    /// The sizes of those among them that are large and may not have committed yet.
    in_flight: Vec<Weak<usize>>,
    /// Whether it was checked since the last measurement began.
    is_active: bool,
    /// Whether a task is measuring it.
    is_tracked: bool,
    /// Whether that task has completed a measurement.
    is_current: bool,
}

/// Keeps a request charged across measurements, until it is dropped. Small requests, such as long
/// polls, need none.
#[derive(Default)]
pub struct StoragePermit {
    _bytes: Option<Arc<usize>>,
}

impl Usage {
    fn charge(&mut self, bytes: usize) -> StoragePermit {
        self.admitted += bytes;
        if bytes <= FINISH_BYTES_MAX {
            return StoragePermit::default();
        }

        let held = Arc::new(bytes);
        self.in_flight.push(Arc::downgrade(&held));
        StoragePermit { _bytes: Some(held) }
    }

    /// Returns the admitted bytes that a measurement which begins now will see.
    fn covered(&mut self) -> usize {
        self.in_flight.retain(|bytes| bytes.strong_count() > 0);
        self.admitted
            - self.in_flight.iter().filter_map(|bytes| Some(*bytes.upgrade()?)).sum::<usize>()
    }
}

fn hard_limit(quota: usize) -> usize {
    quota.saturating_add(quota.max(HEADROOM_BYTES_MIN))
}

impl Quotas {
    pub fn new(dynamic: Arc<DynamicConfig>) -> Quotas {
        Quotas {
            dynamic,
            usage: Mutex::default(),
            due: Mutex::default(),
            is_due: Notify::new(),
            connections: Mutex::default(),
        }
    }

    /// Rejects a start if the namespace has reached `quota.openWorkflows`.
    pub fn admit_start(&self, namespace: &Namespace) -> Result<(), Status> {
        let quota = self.dynamic.api(&namespace.name).open_workflows_max;
        if quota == 0
            || self.check(namespace, Resource::OpenWorkflows, |usage| usage.measured < quota)
        {
            return Ok(());
        }
        Err(status::over_quota("open workflow", Cause::ConcurrentLimit))
    }

    /// Charges a request of this size to `quota.storedBytes`, or rejects it.
    pub fn admit_bytes(
        &self,
        namespace: &Namespace,
        growth: Growth,
        bytes: usize,
    ) -> Result<StoragePermit, Status> {
        let quota = self.dynamic.api(&namespace.name).stored_bytes_max;
        if quota == 0 || growth == Growth::None {
            return Ok(StoragePermit::default());
        }

        let mut permit = StoragePermit::default();
        let mut used = 0;
        let charge = |usage: &mut Usage| {
            used = usage.measured + usage.admitted;
            let fits = used + bytes <= hard_limit(quota);
            let is_admitted = match growth {
                Growth::None | Growth::Finish | Growth::Continue => {
                    fits || growth.is_negligible(bytes)
                }
                Growth::NewWork => fits && used < quota,
            };
            if is_admitted {
                permit = usage.charge(bytes);
            }
            is_admitted
        };
        if self.check(namespace, Resource::StoredBytes, charge) {
            return Ok(permit);
        }

        let text = format!(
            "namespace storage limit exceeded: {used} bytes are used, the request has {bytes}, and quota.storedBytes \
             is {quota}; delete workflows or raise the quota"
        );
        Err(exhausted(text, Cause::PersistenceStorageLimit, Scope::Namespace))
    }

    /// Returns whether the namespace has reached its hard limit, for work that the server starts
    /// without a call.
    pub fn is_full(&self, namespace: &Namespace) -> bool {
        let quota = self.dynamic.api(&namespace.name).stored_bytes_max;
        quota > 0
            && self.check(namespace, Resource::StoredBytes, |usage| {
                usage.measured >= hard_limit(quota)
            })
    }

    /// Returns whether the usage is known for each quota of the namespace, and starts to measure it
    /// otherwise.
    pub fn is_measured(&self, namespace: &Namespace) -> bool {
        let api = self.dynamic.api(&namespace.name);
        [
            (api.open_workflows_max, Resource::OpenWorkflows),
            (api.stored_bytes_max, Resource::StoredBytes),
        ]
        .into_iter()
        .all(|(quota, resource)| {
            quota == 0 || self.check(namespace, resource, |usage| usage.is_current)
        })
    }

    fn check(
        &self,
        namespace: &Namespace,
        resource: Resource,
        test: impl FnOnce(&mut Usage) -> bool,
    ) -> bool {
        let mut all = self.usage.lock();
        let usage = all.entry((namespace.id.clone(), resource)).or_default();
        usage.is_active = true;
        if !usage.is_tracked {
            usage.is_tracked = true;
            usage.is_current = false;
            self.due.lock().push((namespace.id.clone(), resource));
            self.is_due.notify_one();
        }
        test(usage)
    }

    /// Measures the usage of active namespaces. Never returns.
    pub async fn measure(self: Arc<Self>, visibility: Arc<dyn Visibility>) {
        let mut tasks = JoinSet::new();
        loop {
            self.is_due.notified().await;
            while tasks.try_join_next().is_some() {}
            for key in self.due.lock().drain(..) {
                tasks.spawn(self.clone().track(visibility.clone(), key));
            }
        }
    }

    /// Measures one usage until it is no longer checked.
    async fn track(self: Arc<Self>, visibility: Arc<dyn Visibility>, key: Key) {
        // A request may commit after the measurement that began next, so one more follows the last
        // check.
        let mut was_active = true;
        loop {
            let covered = {
                let mut all = self.usage.lock();
                let usage = all.entry(key.clone()).or_default();
                usage.is_tracked = usage.is_active || was_active || !usage.in_flight.is_empty();
                if !usage.is_tracked {
                    return;
                }
                was_active = std::mem::take(&mut usage.is_active);
                usage.covered()
            };

            let began = Instant::now();
            match amount(&*visibility, &key).await {
                Ok(amount) => {
                    let mut all = self.usage.lock();
                    let usage = all.entry(key.clone()).or_default();
                    usage.measured = amount as usize;
                    usage.admitted -= covered;
                    usage.is_current = true;
                }
                Err(error) => {
                    tracing::warn!(
                        ?key,
                        ?error,
                        "cannot measure quota usage; using the previous measurement"
                    )
                }
            }

            sleep((began.elapsed() * INTERVAL_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        }
    }

    /// Counts a connection against a namespace's quota, from its first call there until it closes
    /// or is asked to close.
    pub fn connect(
        &self,
        namespace_id: &NamespaceId,
        connection: &Weak<()>,
        max: usize,
    ) -> Result<(), Status> {
        if max == 0 || connection.strong_count() == 0 {
            return Ok(());
        }

        let mut all = self.connections.lock();
        let known = all.entry(namespace_id.clone()).or_default();
        let address = connection.as_ptr().addr();
        if !known.contains_key(&address) {
            known.retain(|_, connection| connection.strong_count() > 0);
            if known.len() >= max {
                return Err(status::over_quota("connection", Cause::ConcurrentLimit));
            }
            known.insert(address, connection.clone());
        }
        Ok(())
    }
}

async fn amount(
    visibility: &dyn Visibility,
    (namespace_id, resource): &Key,
) -> Result<u64, CallError> {
    match resource {
        Resource::OpenWorkflows => {
            let open = format!("ExecutionStatus IN ('Running', 'Paused') AND ({ALL_DIVISIONS})");
            let counts = visibility.count(ListKind::Workflows, namespace_id, &open).await?;
            Ok(counts.response().count.unsigned_abs())
        }
        Resource::StoredBytes => visibility.stored_bytes(namespace_id).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_does_not_cover_a_large_request_in_flight() {
        let mut usage = Usage::default();
        let (_poll, start) = (usage.charge(100), usage.charge(1_000_000));
        assert_eq!(usage.covered(), 100);
        drop(start);
        assert_eq!(usage.covered(), 1_000_100);
    }

    #[test]
    fn a_connection_counts_against_the_quota_until_it_closes() {
        let (quotas, one, other) = (Quotas::new(Arc::default()), Arc::new(()), Arc::new(()));
        let (first, second) = (Arc::downgrade(&one), Arc::downgrade(&other));
        assert!(quotas.connect(&"a".into(), &first, 1).is_ok());
        assert!(quotas.connect(&"a".into(), &second, 1).is_err());
        assert!(quotas.connect(&"a".into(), &first, 1).is_ok());
        assert!(quotas.connect(&"b".into(), &second, 1).is_ok());
        drop(one);
        assert!(quotas.connect(&"a".into(), &second, 1).is_ok());
    }
}
