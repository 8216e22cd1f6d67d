//! The state that the matching partitions of a node share.

use std::sync::{Arc, Weak};

use everlog_types::id::NamespaceId;
use parking_lot::{Mutex, MutexGuard};

use super::WorkerShutdown;

#[derive(Default)]
pub(super) struct Partitions {
    /// Shutdowns that are still in a mailbox.
    shutdowns: Mutex<Vec<Weak<WorkerShutdown>>>,
}

impl Partitions {
    /// Makes a shutdown visible to all partitions at once, for as long as the returned value has a
    /// clone.
    pub(super) fn announce(&self, shutdown: WorkerShutdown) -> Arc<WorkerShutdown> {
        let shutdown = Arc::new(shutdown);
        self.shutdowns().push(Arc::downgrade(&shutdown));
        shutdown
    }

    /// Whether another partition may already have ended the polls of a worker.
    pub(super) fn is_shutting_down(
        &self,
        namespace_id: &NamespaceId,
        worker_instance_key: &str,
    ) -> bool {
        let is_it = |it: Arc<WorkerShutdown>| {
            it.namespace_id == *namespace_id && it.worker_instance_key == worker_instance_key
        };
        !worker_instance_key.is_empty()
            && self.shutdowns().iter().filter_map(Weak::upgrade).any(is_it)
    }

    fn shutdowns(&self) -> MutexGuard<'_, Vec<Weak<WorkerShutdown>>> {
        let mut shutdowns = self.shutdowns.lock();
        shutdowns.retain(|shutdown| shutdown.strong_count() > 0);
        shutdowns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shutdown_is_visible_until_the_last_partition_has_handled_it() {
        let partitions = Partitions::default();
        let (namespace_id, worker_instance_key) = ("namespace".into(), "worker".into());
        let shutdown = partitions.announce(WorkerShutdown {
            namespace_id,
            worker_instance_key,
            sticky_queue: "".into(),
        });
        assert!(partitions.is_shutting_down(&"namespace".into(), "worker"));
        assert!(!partitions.is_shutting_down(&"other".into(), "worker"));
        drop(shutdown);
        assert!(!partitions.is_shutting_down(&"namespace".into(), "worker"));
    }
}
