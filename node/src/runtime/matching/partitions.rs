//! The state that the matching partitions of a node share.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicUsize, Ordering},
};

use super::{PARTITIONS, WorkerShutdown};

pub(super) struct Partitions {
    /// The limit of the tasks in all queues, and the number in each partition.
    tasks_max: usize,
    tasks: [AtomicUsize; PARTITIONS],
    /// Shutdowns that are still in a mailbox.
    shutdowns: Mutex<Vec<Weak<WorkerShutdown>>>,
}

impl Partitions {
    pub(super) fn new(tasks_max: usize) -> Partitions {
        Partitions { tasks_max, tasks: Default::default(), shutdowns: Mutex::default() }
    }

    /// Records the tasks of a partition, and returns its limit: an equal share, or what the others leave unused.
    pub(super) fn task_limit(&self, partition: usize, tasks: usize) -> usize {
        self.tasks[partition].store(tasks, Ordering::Relaxed);
        let others = self.tasks.iter().map(|tasks| tasks.load(Ordering::Relaxed)).sum::<usize>() - tasks;
        self.tasks_max.saturating_sub(others).max(self.tasks_max / PARTITIONS)
    }

    /// Makes a shutdown visible to all partitions at once, for as long as the returned value has a clone.
    pub(super) fn announce(&self, shutdown: WorkerShutdown) -> Arc<WorkerShutdown> {
        let shutdown = Arc::new(shutdown);
        self.shutdowns().push(Arc::downgrade(&shutdown));
        shutdown
    }

    /// Whether another partition may already have ended the polls of a worker.
    pub(super) fn is_shutting_down(&self, namespace_id: &str, worker_instance_key: &str) -> bool {
        let is_it = |it: Arc<WorkerShutdown>| {
            *it.namespace_id == *namespace_id && it.worker_instance_key == worker_instance_key
        };
        !worker_instance_key.is_empty() && self.shutdowns().iter().filter_map(Weak::upgrade).any(is_it)
    }

    fn shutdowns(&self) -> MutexGuard<'_, Vec<Weak<WorkerShutdown>>> {
        let mut shutdowns = self.shutdowns.lock().unwrap_or_else(PoisonError::into_inner);
        shutdowns.retain(|shutdown| shutdown.strong_count() > 0);
        shutdowns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_partition_gets_what_the_others_leave() {
        let partitions = Partitions::new(100 * PARTITIONS);
        assert_eq!(partitions.task_limit(0, 100 * PARTITIONS), 100 * PARTITIONS);
        assert_eq!(partitions.task_limit(1, 30), 100);
        assert_eq!(partitions.task_limit(0, 100 * PARTITIONS), 100 * PARTITIONS - 30);
    }

    #[test]
    fn a_shutdown_is_visible_until_the_last_partition_has_handled_it() {
        let partitions = Partitions::new(1);
        let (namespace_id, worker_instance_key) = ("namespace".into(), "worker".into());
        let shutdown = partitions.announce(WorkerShutdown {
            namespace_id,
            worker_instance_key,
            sticky_queue: "".into(),
        });
        assert!(partitions.is_shutting_down("namespace", "worker"));
        assert!(!partitions.is_shutting_down("other", "worker"));
        drop(shutdown);
        assert!(!partitions.is_shutting_down("namespace", "worker"));
    }
}
