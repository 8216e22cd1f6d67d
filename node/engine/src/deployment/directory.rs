//! The node's in-memory view of all deployments, and the routing of tasks to versions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_state::deployment::{
    name::WorkerVersion,
    state::{DeploymentKey, DeploymentState, PolledQueue},
};
use everlog_types::{budget::Budget, id::NamespaceId, time::Time};

pub use everlog_state::deployment::routing::{Placement, Target};

/// Maximum memory of all deployments, which every node holds, and of those of one namespace. Beyond
/// it, changes get `RESOURCE_EXHAUSTED`, except those of the routing.
const DEPLOYMENTS_BYTES_MAX: usize = 128 << 20;
const NAMESPACE_BYTES_MAX: usize = 32 << 20;

/// A cache of all deployments. The rows are the source of truth.
#[derive(Clone, Debug)]
pub struct Directory {
    deployments: BTreeMap<DeploymentKey, Arc<DeploymentState>>,
    /// Names of the deployments that have a queue, by namespace and queue.
    by_queue: BTreeMap<(NamespaceId, PolledQueue), BTreeSet<String>>,
    bytes: Budget,
}

impl Default for Directory {
    fn default() -> Directory {
        Directory {
            deployments: BTreeMap::new(),
            by_queue: BTreeMap::new(),
            bytes: Budget::new(DEPLOYMENTS_BYTES_MAX),
        }
    }
}

impl Directory {
    /// Adds or updates an applied state. A state that is not newer than the cached one is ignored.
    pub fn put(&mut self, state: &Arc<DeploymentState>) {
        let before = self.deployments.get(&state.key).cloned();
        if before.as_ref().is_some_and(|before| before.version >= state.version) {
            return;
        }

        if let Some(before) = before {
            self.unlist(&before);
        }
        if state.deleted {
            self.deployments.remove(&state.key);
            return;
        }

        for queue in state.versions.values().flat_map(|version| &version.queues) {
            let key = (state.key.namespace_id().clone(), queue.clone());
            self.by_queue.entry(key).or_default().insert(state.key.name().to_owned());
        }
        self.bytes.acquire(state.key.namespace_id(), state.directory_bytes());
        self.deployments.insert(state.key.clone(), state.clone());
    }

    /// Returns whether the share of its namespace allows this new state of a deployment.
    pub fn allows(&self, state: &DeploymentState) -> bool {
        let namespace_id = state.key.namespace_id();
        let before = self.get(&state.key);
        // A deployment may always shrink.
        let added =
            state.directory_bytes().saturating_sub(before.map_or(0, |it| it.directory_bytes()));
        added == 0
            || self.bytes.held(namespace_id) + added <= NAMESPACE_BYTES_MAX
                && self.bytes.allows(namespace_id, added)
    }

    fn unlist(&mut self, state: &DeploymentState) {
        self.bytes.release(state.key.namespace_id(), state.directory_bytes());
        for queue in state.versions.values().flat_map(|version| &version.queues) {
            let key = (state.key.namespace_id().clone(), queue.clone());
            if let Some(names) = self.by_queue.get_mut(&key) {
                names.remove(state.key.name());
                if names.is_empty() {
                    self.by_queue.remove(&key);
                }
            }
        }
    }

    pub fn get(&self, key: &DeploymentKey) -> Option<&Arc<DeploymentState>> {
        self.deployments.get(key)
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<DeploymentState>> {
        self.deployments.values()
    }

    /// The namespace id and name of each queue that a version has.
    pub fn queue_names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.by_queue.keys().map(|(namespace_id, queue)| (&**namespace_id, &*queue.name))
    }

    /// The number of deployments in a namespace.
    pub fn count(&self, namespace_id: &NamespaceId) -> usize {
        self.deployments.keys().filter(|key| key.namespace_id() == namespace_id).count()
    }

    pub fn has_queue(
        &self,
        namespace_id: &NamespaceId,
        version: &WorkerVersion,
        queue: &PolledQueue,
    ) -> bool {
        let key = DeploymentKey::new(namespace_id, &version.deployment);
        self.get(&key).is_some_and(|state| state.has_queue(&version.build_id, queue))
    }

    /// The target for an unpinned task of this workflow. If several deployments have the queue, the
    /// one whose routing changed last wins.
    pub fn target(
        &self,
        namespace_id: &NamespaceId,
        queue: &PolledQueue,
        workflow_id: &str,
        placement: &Placement,
    ) -> Target {
        let states = self.of_queue(namespace_id, queue);
        let ramp = latest(states.iter().filter_map(|state| {
            let routing = &state.head.routing;
            let ramp = routing.ramp.as_ref()?;
            let build_id = ramp.build_id.as_ref().or(routing.current.as_ref())?;
            state.has_queue(build_id, queue).then_some((routing.ramp_changed?, (*state, ramp)))
        }));

        if let Some((state, ramp)) = ramp
            && (placement.ramping || percentile(workflow_id) < ramp.percentage)
        {
            let version = ramp.build_id.as_ref().map(|build_id| state.named(build_id));
            return Target { version, revision: state.head.routing.revision };
        }
        self.current(namespace_id, queue)
    }

    /// The target for unpinned tasks outside the ramp.
    pub fn current(&self, namespace_id: &NamespaceId, queue: &PolledQueue) -> Target {
        let current = latest(self.of_queue(namespace_id, queue).into_iter().filter_map(|state| {
            let routing = &state.head.routing;
            let build_id = routing.current.as_ref()?;
            state
                .has_queue(build_id, queue)
                .then_some((routing.current_changed?, (state, build_id)))
        }));

        let target = current.map(|(state, build_id)| Target {
            version: Some(state.named(build_id)),
            revision: state.head.routing.revision,
        });
        target.unwrap_or_default()
    }

    /// The deployment whose ramp applies to a queue, if any.
    pub fn ramping(
        &self,
        namespace_id: &NamespaceId,
        queue: &PolledQueue,
    ) -> Option<&DeploymentState> {
        latest(self.of_queue(namespace_id, queue).into_iter().filter_map(|state| {
            let routing = &state.head.routing;
            let build_id = routing.ramp.as_ref()?.build_id.as_ref().or(routing.current.as_ref())?;
            state.has_queue(build_id, queue).then_some((routing.ramp_changed?, state))
        }))
    }

    pub fn of_queue(
        &self,
        namespace_id: &NamespaceId,
        queue: &PolledQueue,
    ) -> Vec<&DeploymentState> {
        let names = self.by_queue.get(&(namespace_id.clone(), queue.clone()));
        let keys = names.into_iter().flatten().map(|name| DeploymentKey::new(namespace_id, name));
        keys.filter_map(|key| self.deployments.get(&key).map(|state| &**state)).collect()
    }

    /// The version whose workers may get a task of this queue, or `None` for unversioned workers.
    pub fn dispatch_version(
        &self,
        namespace_id: &NamespaceId,
        queue: &PolledQueue,
        workflow_id: &str,
        is_activity: bool,
        placement: &Placement,
    ) -> Option<WorkerVersion> {
        if let Some(version) = &placement.version
            && placement.pinned
            && (!is_activity || self.has_queue(namespace_id, version, queue))
        {
            return Some(version.clone());
        }

        let target = self.target(namespace_id, queue, workflow_id, placement);
        match (&placement.version, &target.version) {
            // The run has seen a newer routing config than this node has applied.
            (Some(on), Some(to))
                if on.deployment == to.deployment && target.revision < placement.revision =>
            {
                Some(on.clone())
            }
            _ => target.version.clone(),
        }
    }
}

fn latest<T>(dated: impl Iterator<Item = (Time, T)>) -> Option<T> {
    dated.max_by_key(|(time, _)| *time).map(|(_, value)| value)
}

/// A workflow's position in a ramp: a stable hash of its id, uniform in `0.0..100.0`.
pub(crate) fn percentile(workflow_id: &str) -> f32 {
    const PARTS: u64 = 1_000_000;
    let part = xxhash_rust::xxh3::xxh3_64(workflow_id.as_bytes()) % PARTS;
    (part as f64 * 100.0 / PARTS as f64) as f32
}
