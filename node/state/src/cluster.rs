//! The cluster metadata and its records.
//!
//! A record carries the whole new value of an object, such as a namespace. That makes applying
//! trivial, and new code cannot give an old entry a different meaning.

pub mod api_keys;
pub mod batches;
pub mod endpoints;
mod format_20;
pub mod members;
pub mod namespace;
pub mod ownership;
pub mod placement;
pub mod rows;
pub mod settings;
pub mod signing_key;
pub mod slots;
pub mod task_queues;
pub mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_types::{
    feature_level::FIRST_FEATURE_LEVEL,
    id::{NamespaceId, NodeId, ShardId, SlotId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use crate::base::{
    codec::{self, CodecError},
    reject::Reject,
    shared::Shared,
};

pub use self::{
    api_keys::ApiKey,
    endpoints::Endpoint,
    members::{Member, MemberState},
    namespace::{Namespace, SYSTEM_NAMESPACE_ID},
    ownership::Ownership,
    placement::ShardPlacement,
    settings::StoredSettings,
    signing_key::SigningKey,
    slots::SlotMap,
    task_queues::{TaskQueueId, TaskQueueSettings},
};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cluster {
    pub id: String,
    /// Incremented by every record, so that a stale copy can be detected.
    pub version: u64,
    /// The highest feature level that may be written to a log. Every member can read it.
    pub feature_level: u32,
    pub members: BTreeMap<NodeId, Member>,
    pub slots: SlotMap,
    pub placement: ShardPlacement,
    /// By id. Copy-on-write, so that cloning the cluster is cheap.
    pub namespaces: Shared<BTreeMap<NamespaceId, Arc<Namespace>>>,
    /// Task queues with custom settings. In an `Arc`, so that cloning the cluster is cheap.
    pub task_queues: Arc<BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>>,
    pub batches: batches::Batches,
    /// The time from which the runs of a deleted namespace may be purged, by namespace id.
    pub purges: BTreeMap<NamespaceId, Time>,
    /// Nexus endpoints, by id.
    pub endpoints: BTreeMap<String, Arc<Endpoint>>,
    /// By name.
    pub api_keys: Arc<BTreeMap<String, Arc<ApiKey>>>,
    pub signing_key: SigningKey,
    /// Replaced only when it changes.
    pub settings: Arc<StoredSettings>,
    pub ownership: Arc<Ownership>,
    /// The ids of the [suspended](Namespace::is_suspended) namespaces. Not stored; replaced only
    /// when it changes.
    pub suspended: Arc<BTreeSet<NamespaceId>>,
    /// Indexes from name to id. Not stored.
    names: Shared<BTreeMap<String, NamespaceId>>,
    endpoint_names: BTreeMap<String, String>,
    pub usage: usage::Usage,
}

/// A committed change. Variants are only appended and never modified, so that entries of all
/// releases stay readable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    Bootstrapped {
        cluster_id: String,
        feature_level: u32,
        shards: u16,
    },
    Member(Member),
    Placed(ShardPlacement),
    FeatureLevelRaised {
        level: u32,
    },
    Namespace(Namespace),
    NamespacePurged {
        id: NamespaceId,
    },
    TaskQueue(TaskQueueSettings),
    Batch(Box<batches::Batch>),
    /// A batch operation progressed or closed.
    BatchUpdated(batches::BatchUpdate),
    BatchDeleted {
        namespace_id: NamespaceId,
        job_id: String,
    },
    /// The time from which the runs of a deleted namespace may be purged.
    NamespacePurgeDue {
        id: NamespaceId,
        at: Time,
    },
    Endpoint(Endpoint),
    EndpointDeleted {
        id: String,
    },
    ApiKey(ApiKey),
    ApiKeyRevoked {
        name: String,
    },
    SigningKey(SigningKey),
    TaskQueueDeleted(TaskQueueId),
    Settings(StoredSettings),
    Ownership(Ownership),
}

/// Applies a committed record. This cannot fail.
pub fn apply(cluster: &mut Cluster, record: &Record) {
    cluster.version += 1;
    match record {
        Record::Bootstrapped { cluster_id, feature_level, shards } => {
            cluster.id = cluster_id.clone();
            cluster.feature_level = *feature_level;
            cluster.slots = SlotMap::even(*shards);
        }
        Record::Member(member) => {
            cluster.members.insert(member.info.id, member.clone());
        }
        Record::Placed(placement) => cluster.placement = placement.clone(),
        Record::FeatureLevelRaised { level } => cluster.feature_level = *level,
        Record::Namespace(namespace) => cluster.put_namespace(namespace.clone()),
        Record::NamespacePurged { id } => cluster.drop_namespace(id),
        Record::TaskQueue(settings) => cluster.put_task_queue(settings.clone()),
        Record::TaskQueueDeleted(id) => cluster.drop_task_queue(id),
        Record::Batch(batch) => batches::put(cluster, (**batch).clone()),
        Record::BatchUpdated(update) => batches::apply_update(cluster, update),
        Record::BatchDeleted { namespace_id, job_id } => {
            batches::delete(cluster, namespace_id, job_id)
        }
        Record::NamespacePurgeDue { id, at } => {
            cluster.purges.insert(id.clone(), *at);
        }
        Record::Endpoint(endpoint) => cluster.put_endpoint(endpoint.clone()),
        Record::EndpointDeleted { id } => cluster.drop_endpoint(id),
        Record::ApiKey(key) => cluster.put_api_key(key.clone()),
        Record::ApiKeyRevoked { name } => drop(Arc::make_mut(&mut cluster.api_keys).remove(name)),
        Record::SigningKey(key) => cluster.signing_key = *key,
        Record::Settings(settings) => cluster.settings = Arc::new(settings.clone()),
        Record::Ownership(ownership) => cluster.ownership = Arc::new(ownership.clone()),
    }
}

impl Cluster {
    /// A bootstrapped cluster with the system namespace, no members and a fixed id: the initial
    /// state of tests and single processes.
    pub fn initial(shards: u16) -> Cluster {
        let mut cluster = Cluster::default();
        let cluster_id = "00000000-0000-4000-8000-000000000000".to_owned();
        apply(
            &mut cluster,
            &Record::Bootstrapped { cluster_id, feature_level: FIRST_FEATURE_LEVEL, shards },
        );
        apply(&mut cluster, &Record::Namespace(Namespace::system(Time(0))));
        cluster
    }

    /// Looks up a namespace by name. A deleted namespace has the name it was given on deletion.
    pub fn namespace(&self, name: &str) -> Result<&Arc<Namespace>, Reject> {
        let found = self.names.get(name).and_then(|id| self.namespaces.get(id));
        found.ok_or_else(|| Reject::NamespaceNotFound { namespace: name.to_owned() })
    }

    pub fn namespace_by_id(&self, id: &NamespaceId) -> Result<&Arc<Namespace>, Reject> {
        self.namespaces
            .get(id)
            .ok_or_else(|| Reject::NamespaceNotFound { namespace: id.to_string() })
    }

    /// Looks up a namespace by either name or id, as DescribeNamespace and DeleteNamespace do.
    pub fn namespace_by(&self, name: &str, id: &str) -> Result<&Arc<Namespace>, Reject> {
        match (name, id) {
            ("", "") => Err(Reject::InvalidArgument("Namespace not set on request.".into())),
            (name, "") => self.namespace(name),
            ("", id) => self.namespace_by_id(&id.into()),
            _ => Err(Reject::InvalidArgument(
                "Only one of namespace name or Id should be set on request.".into(),
            )),
        }
    }

    /// The shard that owns a slot, or `None` before the cluster is bootstrapped.
    pub fn shard_of(&self, slot: SlotId) -> Option<ShardId> {
        self.slots.shard_of(slot)
    }

    fn put_namespace(&mut self, namespace: Namespace) {
        if let Some(before) = self.namespaces.get(&namespace.id) {
            self.names.remove(&before.name);
        }

        if namespace.is_suspended() != self.suspended.contains(&namespace.id) {
            let ids = Arc::make_mut(&mut self.suspended);
            if !ids.remove(&namespace.id) {
                ids.insert(namespace.id.clone());
            }
        }

        self.names.insert(namespace.name.clone(), namespace.id.clone());
        self.usage.add(&namespace);
        self.usage
            .remove(self.namespaces.insert(namespace.id.clone(), Arc::new(namespace)).as_deref());
    }

    fn drop_namespace(&mut self, id: &NamespaceId) {
        if let Some(namespace) = self.namespaces.remove(id) {
            self.names.remove(&namespace.name);
            self.usage.remove(Some(&*namespace));
        }
        self.purges.remove(id);
        if self.suspended.contains(id) {
            Arc::make_mut(&mut self.suspended).remove(id);
        }

        let queues: Vec<TaskQueueId> = self.task_queues_of(id).map(TaskQueueSettings::id).collect();
        for queue in &queues {
            self.drop_task_queue(queue);
        }
    }

    fn put_task_queue(&mut self, settings: TaskQueueSettings) {
        self.usage.add(&settings);
        let replaced =
            Arc::make_mut(&mut self.task_queues).insert(settings.id(), Arc::new(settings));
        self.usage.remove(replaced.as_deref());
    }

    fn drop_task_queue(&mut self, id: &TaskQueueId) {
        self.usage.remove(Arc::make_mut(&mut self.task_queues).remove(id).as_deref());
    }
}

pub const RECORDS_KIND: u8 = b'k';
const RECORDS_VERSION: u8 = 1;

/// Encodes cluster records as an entry of shard 0's log.
pub fn encode_records(records: &[Record]) -> Vec<u8> {
    let mut bytes = codec::encode(RECORDS_KIND, RECORDS_VERSION, &());
    for record in records {
        codec::append_framed(&mut bytes, record);
    }
    bytes
}

/// Splits such an entry into its encoded records.
pub fn record_frames(bytes: &[u8]) -> Result<Vec<&[u8]>, CodecError> {
    let mut rest = codec::body(RECORDS_KIND, RECORDS_VERSION, bytes)?;
    let mut frames = Vec::new();
    while !rest.is_empty() {
        frames.push(codec::take_framed(&mut rest)?);
    }
    Ok(frames)
}

pub fn decode_records(bytes: &[u8]) -> Result<Vec<Record>, CodecError> {
    record_frames(bytes)?.into_iter().map(Record::decode).collect()
}

impl Record {
    /// Decodes one of the [`record_frames`].
    pub fn decode(frame: &[u8]) -> Result<Record, CodecError> {
        codec::decode_body(frame).or_else(|error| {
            let batch = format_20::batch(format_20::IN_RECORD, frame).ok_or(error)?;
            Ok(Record::Batch(Box::new(batch)))
        })
    }
}
