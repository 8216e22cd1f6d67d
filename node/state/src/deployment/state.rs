//! The state of a deployment: the result of applying its records.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use everlog_proto::api::enums::v1::{
    VersionDrainageStatus, WorkerDeploymentVersionStatus as Status,
};
use everlog_types::{
    id::{NamespaceId, SlotId},
    key::WorkflowKey,
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::name::WorkerVersion;
use crate::{base::shared::Shared, schedule::state::Encoded};

/// The namespace id and name of a deployment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeploymentKey(WorkflowKey);

impl DeploymentKey {
    /// Every node needs all deployments, so they are stored in shard 0, which every node
    /// replicates.
    pub const SLOT: SlotId = SlotId::FIRST;

    pub fn new(namespace_id: &NamespaceId, name: &str) -> DeploymentKey {
        DeploymentKey(WorkflowKey::new(namespace_id, name))
    }

    pub fn namespace_id(&self) -> &NamespaceId {
        &self.0.namespace_id
    }

    pub fn name(&self) -> &str {
        &self.0.workflow_id
    }

    pub fn slot(&self) -> SlotId {
        DeploymentKey::SLOT
    }
}

impl fmt::Debug for DeploymentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "deployment {:?}", self.0)
    }
}

/// The state of a deployment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeploymentState {
    pub key: DeploymentKey,
    pub version: u64,
    pub head: Head,
    /// By build id.
    pub versions: BTreeMap<String, Version>,
    /// Whether the deployment has been deleted.
    pub deleted: bool,
}

/// The fields of a deployment other than its versions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Head {
    pub create_time: Time,
    /// The request id of the call that created it, or `None` if a poll created it.
    pub create_request_id: Option<String>,
    /// Increased by every manual change, for optimistic concurrency control.
    pub conflict_token: i64,
    pub routing: Routing,
    pub last_modifier: String,
    /// The only identity allowed to change the deployment. Empty if there is none.
    pub manager: String,
}

/// The routing config for unpinned tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Routing {
    /// The build id of the current version. `None` means unversioned workers.
    pub current: Option<String>,
    pub current_changed: Option<Time>,
    pub ramp: Option<Ramp>,
    pub ramp_changed: Option<Time>,
    pub percentage_changed: Option<Time>,
    /// Incremented by every change, so that routing configs can be ordered.
    pub revision: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ramp {
    pub build_id: Option<String>,
    /// The share of workflow ids, from 0 to 100.
    pub percentage: f32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Version {
    pub create_time: Time,
    /// The request id of the call that created it, or `None` if a poll created it.
    pub create_request_id: Option<String>,
    pub routing_changed: Option<Time>,
    pub current_since: Option<Time>,
    pub ramping_since: Option<Time>,
    pub first_activation: Option<Time>,
    pub last_current: Option<Time>,
    pub last_deactivation: Option<Time>,
    pub drainage: Option<Drainage>,
    /// The queues for which its workers have polled.
    pub queues: BTreeSet<PolledQueue>,
    /// An encoded `VersionMetadata`. Decoded, many small entries take several times their size.
    pub metadata: Shared<Encoded>,
    pub last_modifier: String,
}

/// A `VersionMetadata` with ordered keys, whose payloads need not be decoded.
#[derive(prost::Message)]
pub struct Metadata {
    #[prost(btree_map = "string, bytes", tag = "1")]
    pub entries: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PolledQueue {
    pub name: String,
    /// The API's `TaskQueueType`.
    pub kind: i32,
}

/// Whether workflows are still pinned to a version that gets no new ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Drainage {
    /// The API's `VersionDrainageStatus`.
    pub status: i32,
    pub changed: Time,
    pub checked: Time,
}

impl DeploymentState {
    /// The time of the last manual change or new version. The conflict token is a timestamp.
    pub fn changed_at(&self) -> Time {
        let versions = self.versions.values().map(|version| version.create_time);
        versions.fold(Time(self.head.conflict_token), Time::max)
    }

    /// The state before the first record.
    pub fn fresh(key: DeploymentKey) -> DeploymentState {
        DeploymentState {
            key,
            version: 0,
            head: Head::default(),
            versions: BTreeMap::new(),
            deleted: false,
        }
    }

    pub fn named(&self, build_id: &str) -> WorkerVersion {
        WorkerVersion::new(self.key.name(), build_id)
    }

    pub fn has_queue(&self, build_id: &str, queue: &PolledQueue) -> bool {
        self.versions.get(build_id).is_some_and(|version| version.queues.contains(queue))
    }

    pub fn is_current(&self, build_id: &str) -> bool {
        self.head.routing.current.as_deref() == Some(build_id)
    }

    pub fn is_ramping(&self, build_id: &str) -> bool {
        self.head
            .routing
            .ramp
            .as_ref()
            .is_some_and(|ramp| ramp.build_id.as_deref() == Some(build_id))
    }

    /// Whether a version is drained or inactive, so that no workflow is expected to be pinned to
    /// it.
    pub fn is_unused(&self, build_id: &str) -> bool {
        matches!(self.status(build_id), Status::Drained | Status::Inactive | Status::Created)
    }

    /// The versions that a new one may replace at the limit, the oldest first, unless they have
    /// workers or workflows.
    pub fn unused(&self) -> Vec<&str> {
        let mut unused: Vec<_> =
            self.versions.iter().filter(|(build_id, _)| self.is_unused(build_id)).collect();
        unused.sort_by_key(|(_, version)| version.create_time);
        unused.into_iter().map(|(build_id, _)| build_id.as_str()).collect()
    }

    pub fn status(&self, build_id: &str) -> Status {
        let Some(version) = self.versions.get(build_id) else { return Status::Unspecified };
        if self.is_current(build_id) {
            return Status::Current;
        }
        if self.is_ramping(build_id) {
            return Status::Ramping;
        }
        match version.drainage_status() {
            VersionDrainageStatus::Draining => Status::Draining,
            VersionDrainageStatus::Drained => Status::Drained,
            VersionDrainageStatus::Unspecified if version.is_only_created() => Status::Created,
            VersionDrainageStatus::Unspecified => Status::Inactive,
        }
    }

    /// The memory that the deployment takes in the directory. A change of its routing does not
    /// affect it, so that a rollback is never rejected.
    pub fn directory_bytes(&self) -> usize {
        /// A deployment or a version with its ids and identities; an item of a collection; an entry
        /// of the queue index.
        const OBJECT_BYTES: usize = 2 << 10;
        const ITEM_BYTES: usize = 96;
        const INDEX_BYTES: usize = 448;

        let queues = || self.versions.values().flat_map(|version| &version.queues);
        let indexed: BTreeSet<&PolledQueue> = queues().collect();
        let objects = (1 + self.versions.len()) * OBJECT_BYTES;
        let index =
            indexed.iter().map(|queue| INDEX_BYTES + queue.name.len() + self.key.name().len());
        let items = queues().map(|queue| ITEM_BYTES + queue.name.len());
        objects + self.metadata_bytes() + index.chain(items).sum::<usize>()
    }

    /// The combined size in bytes of the metadata of all versions.
    pub fn metadata_bytes(&self) -> usize {
        self.versions.values().map(Version::metadata_bytes).sum()
    }

    /// Panics if no sequence of changes should have led to this state.
    pub fn check_invariants(&self) {
        let routing = &self.head.routing;
        if self.deleted {
            assert!(self.versions.is_empty(), "a deployment is deleted after its versions");
        }
        if let Some(ramp) = &routing.ramp {
            assert_ne!(ramp.build_id, routing.current, "the current version does not ramp");
        }

        let ramping = routing.ramp.as_ref().and_then(|ramp| ramp.build_id.as_ref());
        for build_id in routing.current.iter().chain(ramping) {
            assert!(
                self.versions.contains_key(build_id),
                "tasks are routed to an existing version"
            );
        }
        for (build_id, version) in &self.versions {
            assert_eq!(
                version.current_since.is_some(),
                self.is_current(build_id),
                "a version knows if it is current"
            );
            assert_eq!(
                version.ramping_since.is_some(),
                self.is_ramping(build_id),
                "a version knows if it ramps"
            );
        }
    }
}

impl Version {
    pub fn metadata_bytes(&self) -> usize {
        self.metadata.len()
    }

    pub fn drainage_status(&self) -> VersionDrainageStatus {
        let status = self.drainage.as_ref().map_or(0, |drainage| drainage.status);
        VersionDrainageStatus::try_from(status).unwrap_or(VersionDrainageStatus::Unspecified)
    }

    /// Whether the version was created manually and has never been polled or activated.
    fn is_only_created(&self) -> bool {
        self.create_request_id.is_some()
            && self.queues.is_empty()
            && self.first_activation.is_none()
    }
}
