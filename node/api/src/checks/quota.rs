//! Per-namespace quotas for open workflows, stored bytes and connections. A limit of zero means unlimited.
//!
//! Usage is measured in the background. A call is checked against the last measurement and starts the next one if it is
//! due, so no call waits, and usage can overshoot a quota in between.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use everlog_engine::visibility::ALL_DIVISIONS;
use everlog_proto::api::enums::v1::ResourceExhaustedCause as Cause;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    backend::{Backend, ListKind},
    status,
};

/// The interval between measurements is `INTERVAL_FACTOR` times the duration of the last one, clamped to this range.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const INTERVAL_FACTOR: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Resource {
    OpenWorkflows,
    StoredBytes,
}

#[derive(Default)]
pub struct Quotas {
    usage: Arc<Mutex<HashMap<(String, Resource), Usage>>>,
    /// Open connections by namespace id, keyed by the address of each connection's liveness token.
    connections: Mutex<HashMap<String, HashMap<usize, Weak<()>>>>,
}

#[derive(Default)]
struct Usage {
    amount: u64,
    /// Whether a measurement is running, or the interval after it has not elapsed yet.
    is_fresh: bool,
}

impl Quotas {
    pub fn check(
        &self,
        backend: &Backend,
        namespace_id: &str,
        resource: Resource,
        max: usize,
    ) -> Result<(), Status> {
        if max == 0 || self.used(backend, (namespace_id.to_owned(), resource)) < max as u64 {
            return Ok(());
        }
        Err(match resource {
            Resource::OpenWorkflows => status::over_quota("open workflow", Cause::ConcurrentLimit),
            Resource::StoredBytes => status::over_quota("storage", Cause::PersistenceStorageLimit),
        })
    }

    fn used(&self, backend: &Backend, key: (String, Resource)) -> u64 {
        let mut all = lock(&self.usage);
        let usage = all.entry(key.clone()).or_default();
        if !std::mem::replace(&mut usage.is_fresh, true) {
            let (all, visibility) = (self.usage.clone(), backend.visibility.clone());
            tokio::spawn(async move {
                let began = Instant::now();
                let measured = match key.1 {
                    Resource::OpenWorkflows => {
                        let open = format!("ExecutionStatus IN ('Running', 'Paused') AND ({ALL_DIVISIONS})");
                        visibility
                            .count(ListKind::Workflows, &key.0, &open)
                            .await
                            .map(|open| open.response().count.unsigned_abs())
                    }
                    Resource::StoredBytes => visibility.stored_bytes(&key.0).await,
                };
                match measured {
                    Ok(amount) => lock(&all).entry(key.clone()).or_default().amount = amount,
                    Err(error) => tracing::warn!(
                        ?key,
                        ?error,
                        "cannot measure quota usage; using the previous measurement"
                    ),
                }
                sleep((began.elapsed() * INTERVAL_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
                lock(&all).entry(key).or_default().is_fresh = false;
            });
        }
        usage.amount
    }

    /// Counts a connection against a namespace's quota, from its first call there until it closes or is asked to close.
    pub fn connect(&self, namespace_id: &str, connection: &Weak<()>, max: usize) -> Result<(), Status> {
        if max == 0 || connection.strong_count() == 0 {
            return Ok(());
        }
        let mut all = lock(&self.connections);
        let (known, address) = (all.entry(namespace_id.to_owned()).or_default(), connection.as_ptr().addr());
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_against_the_quota_until_it_closes() {
        let (quotas, one, other) = (Quotas::default(), Arc::new(()), Arc::new(()));
        let (first, second) = (Arc::downgrade(&one), Arc::downgrade(&other));
        assert!(quotas.connect("a", &first, 1).is_ok());
        assert!(quotas.connect("a", &second, 1).is_err());
        assert!(quotas.connect("a", &first, 1).is_ok());
        assert!(quotas.connect("b", &second, 1).is_ok());
        drop(one);
        assert!(quotas.connect("a", &second, 1).is_ok());
    }
}
