//! How much of the cluster a namespace may hold: open workflows, stored bytes, connections. A limit of zero is none.
//!
//! No call waits for a measurement. It meets the last one, and begins the next if that is due.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use everlog_engine::visibility::ALL_DIVISIONS;
use everlog_proto::api::enums::v1::ResourceExhaustedCause as Cause;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{backend::Backend, status};

/// Behind a measurement comes a pause: so many times its own length, within bounds.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_FACTOR: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Resource {
    OpenWorkflows,
    StoredBytes,
}

#[derive(Default)]
pub struct Quotas {
    usage: Arc<Mutex<HashMap<(String, Resource), Usage>>>,
    /// By namespace, and by the address of the connection's token.
    connections: Mutex<HashMap<String, HashMap<usize, Weak<()>>>>,
}

#[derive(Default)]
struct Usage {
    amount: u64,
    /// A measurement or its pause is under way.
    is_fresh: bool,
}

impl Quotas {
    pub fn check(
        &self,
        backend: &Arc<dyn Backend>,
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

    fn used(&self, backend: &Arc<dyn Backend>, key: (String, Resource)) -> u64 {
        let mut all = lock(&self.usage);
        let usage = all.entry(key.clone()).or_default();
        if !std::mem::replace(&mut usage.is_fresh, true) {
            let (all, backend) = (self.usage.clone(), backend.clone());
            tokio::spawn(async move {
                let began = Instant::now();
                let measured = match key.1 {
                    Resource::OpenWorkflows => {
                        let open = format!("ExecutionStatus IN ('Running', 'Paused') AND ({ALL_DIVISIONS})");
                        backend.count(&key.0, &open).await.map(|open| open.count.unsigned_abs())
                    }
                    Resource::StoredBytes => backend.stored_bytes(&key.0).await,
                };
                match measured {
                    Ok(amount) => lock(&all).entry(key.clone()).or_default().amount = amount,
                    Err(error) => tracing::warn!(?key, ?error, "a quota goes by an older measurement"),
                }
                sleep((began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
                lock(&all).entry(key).or_default().is_fresh = false;
            });
        }
        usage.amount
    }

    /// A connection counts for a namespace from its first call there until it ends or is asked to.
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
    fn a_connection_keeps_its_place_in_a_namespace_until_it_ends() {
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
