//! The effective limits of a namespace: dynamic configuration, combined with cluster metadata and
//! the node's state.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use everlog_api::checks::dynamic_config::DynamicConfig;
use everlog_engine::{
    base::limits::Limits,
    cluster::{TaskQueueId, TaskQueueSettings},
};
use everlog_types::{id::NamespaceId, time::DURATION_MAX};
use parking_lot::Mutex;

use super::context::NodeContext;

pub struct NamespaceLimits {
    context: NodeContext,
    dynamic: Arc<DynamicConfig>,
    skips_time: bool,
    concurrency: Mutex<QueueConcurrency>,
}

impl NamespaceLimits {
    pub fn new(
        context: NodeContext,
        dynamic: Arc<DynamicConfig>,
        skips_time: bool,
    ) -> NamespaceLimits {
        NamespaceLimits { context, dynamic, skips_time, concurrency: Mutex::default() }
    }

    /// The limits of a namespace. Retention does not follow a clock that is in doubt, or that
    /// skips time.
    pub fn of(&self, namespace_id: &NamespaceId) -> Arc<Limits> {
        // Read first, so that the metadata below is at least as new.
        let has_caught_up = self.context.has_caught_up.load(Ordering::Acquire);
        let cluster = self.context.cluster.borrow().clone();
        let namespace = cluster.namespaces.get(namespace_id);
        let mut limits =
            namespace.map_or_else(Arc::default, |namespace| self.dynamic.limits(namespace));

        // The limits are shared, so they are copied only if something differs.
        if namespace.is_some_and(|namespace| self.context.quotas.is_full(namespace)) {
            Arc::make_mut(&mut limits).is_storage_full = true;
        }
        if self.context.disk_space.is_low() {
            Arc::make_mut(&mut limits).is_low_on_disk = true;
        }
        if limits.feature_level != cluster.feature_level {
            Arc::make_mut(&mut limits).feature_level = cluster.feature_level;
        }

        if !cluster.task_queues.is_empty() {
            let mut concurrency = self.concurrency.lock();
            if let Some(of_queues) = concurrency.of(&cluster.task_queues, namespace_id) {
                Arc::make_mut(&mut limits).queue_concurrency = of_queues;
            }
        }
        if !has_caught_up {
            Arc::make_mut(&mut limits).knows_queue_concurrency = false;
        }

        if self.skips_time {
            Arc::make_mut(&mut limits).retention = DURATION_MAX;
        }
        if !self.context.clock.is_certain() {
            Arc::make_mut(&mut limits).certain_time = Some(self.context.clock.certain_time());
        }
        limits
    }
}

type QueueSettings = Arc<BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>>;

/// The concurrency limits of queues by namespace, rebuilt when the settings change.
#[derive(Default)]
struct QueueConcurrency {
    settings: QueueSettings,
    namespaces: BTreeMap<NamespaceId, Arc<BTreeMap<String, u32>>>,
}

impl QueueConcurrency {
    fn of(
        &mut self,
        settings: &QueueSettings,
        namespace_id: &NamespaceId,
    ) -> Option<Arc<BTreeMap<String, u32>>> {
        if !Arc::ptr_eq(&self.settings, settings) {
            *self = QueueConcurrency { settings: settings.clone(), namespaces: BTreeMap::new() };
            for (queue, limit) in
                settings.values().filter_map(|queue| Some((queue, queue.concurrency()?)))
            {
                let limits = self.namespaces.entry(queue.namespace_id.clone()).or_default();
                Arc::make_mut(limits).insert(queue.name.clone(), limit);
            }
        }
        self.namespaces.get(namespace_id).cloned()
    }
}
