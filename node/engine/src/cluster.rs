//! What all nodes must agree on: members, slots and their placement, namespaces, search attributes, Nexus endpoints,
//! settings of task queues.
//!
//! It is small, it changes rarely, and everyone needs all of it. So it is one state machine, kept by
//! shard 0 like any other state: a [`Request`] is decided into [`Record`]s, the records go through the log, and
//! every node folds them. A record carries the new value of a whole object, such as a namespace; that makes
//! the fold trivial, and an old entry can never mean something else under new code.
//!
//! Absent on purpose: who leads what, and who is alive. That is Raft's knowledge and goes stale in a log.

mod api_keys;
mod attributes;
pub mod batches;
mod describe;
mod endpoints;
mod members;
mod namespace;
mod placement;
pub mod rows;
mod signing_key;
mod slots;
mod task_queues;
pub mod work;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_proto::api::workflowservice::v1::{
    RegisterNamespaceRequest, StartBatchOperationRequest, UpdateNamespaceRequest,
    UpdateTaskQueueConfigRequest,
};
use serde::{Deserialize, Serialize};

use crate::base::{
    codec::{self, CodecError, Proto},
    reject::Reject,
    stamp::Stamp,
    time::Time,
};

pub use self::{
    api_keys::ApiKey,
    describe::Features,
    endpoints::{ENDPOINTS_MAX, Endpoint, EndpointSpec, EndpointTarget},
    members::{Member, MemberState, NodeId, NodeInfo, force_new_cluster},
    namespace::{BadBinary, Namespace, SYSTEM_NAMESPACE, SYSTEM_NAMESPACE_ID, SearchAttribute},
    placement::{REPLICAS_DEFAULT, ShardPlacement},
    signing_key::SigningKey,
    slots::{SHARDS_MAX, SlotMap},
    task_queues::{RateSetting, TASK_QUEUES_SET_MAX, TaskQueueId, TaskQueueSettings},
};

/// Namespaces of one cluster; each costs every node some memory.
pub const NAMESPACES_MAX: usize = 10_000;
/// `limit.maxIDLength`, for names of namespaces.
pub const NAMESPACE_NAME_BYTES_MAX: usize = 1_000;
/// Description, owner and data of a namespace, taken together.
pub const NAMESPACE_INFO_BYTES_MAX: usize = 64 << 10;
/// Members, including those that were removed: their ids are remembered for ever.
pub const MEMBERS_MAX: usize = 1_000;
/// Members at one time. Each of them talks to all others.
pub const NODES_MAX: usize = 128;
/// Namespaces, endpoints and settings of all kinds, taken together: every node has them in memory.
pub const CLUSTER_BYTES_MAX: usize = 64 << 20;

/// The newest feature level that this build can read and write.
pub const FEATURE_LEVEL: u32 = FIRST_FEATURE_LEVEL + cfg!(feature = "next-release") as u32;
/// Every cluster begins here, whichever build forms it.
pub const FIRST_FEATURE_LEVEL: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cluster {
    pub id: String,
    /// Grows with every record: whoever keeps a copy can tell whether it is the latest.
    pub version: u64,
    /// Entries of newer kinds may be written only up to this level, which every member can read.
    pub feature_level: u32,
    pub members: BTreeMap<NodeId, Member>,
    pub slots: SlotMap,
    pub placement: ShardPlacement,
    /// By id. Each behind its own pointer, so that a copy of the cluster is cheap.
    pub namespaces: BTreeMap<String, Arc<Namespace>>,
    /// Queues with settings of their own. Shared, so that a copy of the cluster is cheap.
    pub task_queues: Arc<BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>>,
    pub batches: batches::Batches,
    /// When the runs of deleted namespaces may go, by id.
    pub purges: BTreeMap<String, Time>,
    /// Nexus endpoints, by id.
    pub endpoints: BTreeMap<String, Arc<Endpoint>>,
    /// By name.
    pub api_keys: Arc<BTreeMap<String, Arc<ApiKey>>>,
    pub signing_key: SigningKey,
    /// Name to id: indexes, not stored.
    names: BTreeMap<String, String>,
    endpoint_names: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Lists the nodes that formed the cluster, once.
    Enroll {
        voters: Vec<NodeInfo>,
    },
    /// A node with an empty directory gets an id. It replaces a dead member of the same name or address.
    Join {
        node: NodeInfo,
        live: Vec<NodeId>,
    },
    /// A member has moved, has another name, or was upgraded.
    Announce {
        node: NodeInfo,
    },
    /// A learner has caught up.
    Promote {
        node: NodeId,
    },
    /// A node is to be stopped: it keeps its vote and gives its leaderships away.
    Drain {
        node: NodeId,
        live: Vec<NodeId>,
    },
    /// A drained node is back.
    Resume {
        node: NodeId,
    },
    /// A node leaves for ever. `live` are the nodes that were heard of lately.
    Remove {
        node: NodeId,
        live: Vec<NodeId>,
        /// Fewer nodes than the replication factor may remain.
        allow_fewer_replicas: bool,
    },
    /// No group has the leaving node any more.
    Left {
        node: NodeId,
    },
    /// Each shard is to live on so many nodes.
    SetReplicas {
        replicas: u8,
    },
    RaiseFeatureLevel {
        level: u32,
    },
    RegisterNamespace(Proto<RegisterNamespaceRequest>),
    UpdateNamespace(Proto<UpdateNamespaceRequest>),
    DeprecateNamespace {
        name: String,
    },
    /// By name or by id. The namespace gets out of the way at once; its runs are deleted later.
    DeleteNamespace {
        name: String,
        id: String,
        /// Its runs are there so long. Without a value: as long as the cluster takes care anyway.
        delay: Option<Duration>,
    },
    /// All runs of a deleted namespace are gone.
    PurgeNamespace {
        id: String,
    },
    /// Types are the API's `IndexedValueType`.
    AddSearchAttributes {
        namespace: String,
        attributes: BTreeMap<String, i32>,
    },
    RemoveSearchAttributes {
        namespace: String,
        attributes: Vec<String>,
    },
    ConfigureTaskQueue {
        namespace_id: String,
        request: Proto<UpdateTaskQueueConfigRequest>,
    },
    StartBatch {
        namespace_id: String,
        request: Proto<StartBatchOperationRequest>,
        /// How many may run in the namespace at a time.
        running_max: usize,
    },
    StopBatch {
        namespace_id: String,
        job_id: String,
    },
    /// A batch has come further.
    StepBatch(batches::Step),
    CreateEndpoint(EndpointSpec),
    /// The version is the one that was seen.
    UpdateEndpoint {
        id: String,
        version: i64,
        spec: EndpointSpec,
    },
    DeleteEndpoint {
        id: String,
    },
    CreateApiKey(ApiKey),
    RevokeApiKey {
        name: String,
    },
    /// The first one stays.
    SetSigningKey(SigningKey),
}

impl Request {
    /// The thing that it is about, for the audit log. Empty if that is a namespace.
    pub fn entity(&self) -> String {
        match self {
            Request::Join { node, .. } | Request::Announce { node } => format!("node {}", node.name),
            Request::Drain { node, .. } | Request::Resume { node } | Request::Remove { node, .. } => {
                format!("node {node}")
            }
            Request::ConfigureTaskQueue { request, .. } => format!("queue {}", request.task_queue),
            Request::StartBatch { request, .. } => format!("batch {}", request.job_id),
            Request::StopBatch { job_id, .. } => format!("batch {job_id}"),
            Request::CreateEndpoint(spec) | Request::UpdateEndpoint { spec, .. } => {
                format!("endpoint {}", spec.name)
            }
            Request::DeleteEndpoint { id } => format!("endpoint {id}"),
            Request::CreateApiKey(key) => format!("key {} for {}", key.name, key.permissions.join(" ")),
            Request::RevokeApiKey { name } => format!("key {name}"),
            _ => String::new(),
        }
    }
}

/// Variants are only ever appended, and their contents never change: entries of all releases stay readable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    Founded {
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
        id: String,
    },
    TaskQueue(TaskQueueSettings),
    Batch(Box<batches::Batch>),
    /// A batch has come further, or has ended.
    BatchMoved(batches::Moved),
    BatchForgotten {
        namespace_id: String,
        job_id: String,
    },
    /// When the runs of a deleted namespace may go.
    NamespacePurgeDue {
        id: String,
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
}

/// What the caller gets once the records are committed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Namespace(Box<Namespace>),
    TaskQueue(Box<TaskQueueSettings>),
    Endpoint(Box<Endpoint>),
    Joined(NodeId),
}

/// Decides a request. The same request may come twice after a lost answer: where it asks for a state, the
/// second time changes nothing.
pub fn decide(cluster: &Cluster, request: &Request, stamp: &Stamp) -> Result<(Vec<Record>, Reply), Reject> {
    let (mut records, reply) = decide_alone(cluster, request, stamp)?;
    let mut after = cluster.clone();
    records.iter().for_each(|record| evolve(&mut after, record));
    if records.iter().any(|record| matches!(record, Record::Member(_))) {
        records.extend(placement::follow(&after, after.placement.replicas));
    }
    let bytes = after.bytes();
    if bytes > CLUSTER_BYTES_MAX && bytes > cluster.bytes() {
        return Err(Reject::FailedPrecondition(format!(
            "the namespaces, endpoints and settings of this cluster take {CLUSTER_BYTES_MAX} bytes already"
        )));
    }
    Ok((records, reply))
}

/// Decides a request, however large the state has become.
fn decide_alone(cluster: &Cluster, request: &Request, stamp: &Stamp) -> Result<(Vec<Record>, Reply), Reject> {
    match request {
        Request::Enroll { voters } => members::enroll(cluster, voters, stamp),
        Request::Join { node, live } => members::join(cluster, node, live, stamp),
        Request::Announce { node } => members::announce(cluster, node),
        Request::Promote { node } => {
            members::advance(cluster, *node, MemberState::Learner, MemberState::Voter)
        }
        Request::Drain { node, live } => members::drain(cluster, *node, live),
        Request::Resume { node } => {
            members::advance(cluster, *node, MemberState::Draining, MemberState::Voter)
        }
        Request::Left { node } => {
            members::advance(cluster, *node, MemberState::Leaving, MemberState::Removed)
        }
        Request::Remove { node, live, allow_fewer_replicas } => {
            members::remove(cluster, *node, live, *allow_fewer_replicas)
        }
        Request::SetReplicas { replicas } => placement::set_replicas(cluster, *replicas),
        Request::RaiseFeatureLevel { level } => members::raise_feature_level(cluster, *level),
        Request::RegisterNamespace(request) => namespace::register(cluster, request, stamp),
        Request::UpdateNamespace(request) => namespace::update(cluster, request, stamp),
        Request::DeprecateNamespace { name } => namespace::deprecate(cluster, name),
        Request::DeleteNamespace { name, id, delay } => namespace::delete(cluster, name, id, *delay, stamp),
        Request::PurgeNamespace { id } => namespace::purge(cluster, id),
        Request::AddSearchAttributes { namespace, attributes } => {
            attributes::add(cluster, namespace, attributes)
        }
        Request::RemoveSearchAttributes { namespace, attributes } => {
            attributes::remove(cluster, namespace, attributes)
        }
        Request::ConfigureTaskQueue { namespace_id, request } => {
            task_queues::configure(cluster, namespace_id, request, stamp)
        }
        Request::StartBatch { namespace_id, request, running_max } => {
            batches::start(cluster, namespace_id, request, *running_max, stamp)
        }
        Request::StopBatch { namespace_id, job_id } => batches::stop(cluster, namespace_id, job_id, stamp),
        Request::StepBatch(step) => batches::step(cluster, step, stamp),
        Request::CreateEndpoint(spec) => endpoints::create(cluster, spec, stamp),
        Request::UpdateEndpoint { id, version, spec } => {
            endpoints::update(cluster, id, *version, spec, stamp)
        }
        Request::DeleteEndpoint { id } => endpoints::delete(cluster, id),
        Request::CreateApiKey(key) => api_keys::create(cluster, key),
        Request::RevokeApiKey { name } => api_keys::revoke(cluster, name),
        Request::SetSigningKey(_) if cluster.signing_key.is_set() => Ok((Vec::new(), Reply::Done)),
        Request::SetSigningKey(key) => Ok((vec![Record::SigningKey(*key)], Reply::Done)),
    }
}

/// Folds a record. What was committed has happened: this never fails.
pub fn evolve(cluster: &mut Cluster, record: &Record) {
    cluster.version += 1;
    match record {
        Record::Founded { cluster_id, feature_level, shards } => {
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
        Record::Batch(batch) => batches::put(cluster, (**batch).clone()),
        Record::BatchMoved(moved) => batches::moved(cluster, moved),
        Record::BatchForgotten { namespace_id, job_id } => batches::forget(cluster, namespace_id, job_id),
        Record::NamespacePurgeDue { id, at } => {
            cluster.purges.insert(id.clone(), *at);
        }
        Record::Endpoint(endpoint) => cluster.put_endpoint(endpoint.clone()),
        Record::EndpointDeleted { id } => cluster.drop_endpoint(id),
        Record::ApiKey(key) => cluster.put_api_key(key.clone()),
        Record::ApiKeyRevoked { name } => drop(Arc::make_mut(&mut cluster.api_keys).remove(name)),
        Record::SigningKey(key) => cluster.signing_key = *key,
    }
}

impl Cluster {
    /// A founded cluster with the system namespace and no members yet: what tests and single processes
    /// start from. Its id is the same every time.
    pub fn initial(shards: u16) -> Cluster {
        let mut cluster = Cluster::default();
        let cluster_id = "00000000-0000-4000-8000-000000000000".to_owned();
        evolve(&mut cluster, &Record::Founded { cluster_id, feature_level: FIRST_FEATURE_LEVEL, shards });
        evolve(&mut cluster, &Record::Namespace(Namespace::system(Time(0))));
        cluster
    }

    /// The namespace of this name. A deleted one is found under the name it was given then.
    pub fn namespace(&self, name: &str) -> Result<&Arc<Namespace>, Reject> {
        let found = self.names.get(name).and_then(|id| self.namespaces.get(id));
        found.ok_or_else(|| Reject::NamespaceNotFound { namespace: name.to_owned() })
    }

    pub fn namespace_by_id(&self, id: &str) -> Result<&Arc<Namespace>, Reject> {
        self.namespaces.get(id).ok_or_else(|| Reject::NamespaceNotFound { namespace: id.to_owned() })
    }

    /// As DescribeNamespace and DeleteNamespace look one up.
    pub fn namespace_by(&self, name: &str, id: &str) -> Result<&Arc<Namespace>, Reject> {
        match (name, id) {
            ("", "") => Err(Reject::InvalidArgument("Namespace not set on request.".into())),
            (name, "") => self.namespace(name),
            ("", id) => self.namespace_by_id(id),
            _ => Err(Reject::InvalidArgument(
                "Only one of namespace name or Id should be set on request.".into(),
            )),
        }
    }

    /// The shard that owns a slot; none before the cluster is founded.
    pub fn shard_of(&self, slot: u16) -> Option<u16> {
        self.slots.shard_of(slot)
    }

    fn put_namespace(&mut self, namespace: Namespace) {
        if let Some(before) = self.namespaces.get(&namespace.id) {
            self.names.remove(&before.name);
        }
        self.names.insert(namespace.name.clone(), namespace.id.clone());
        self.namespaces.insert(namespace.id.clone(), Arc::new(namespace));
    }

    fn drop_namespace(&mut self, id: &str) {
        if let Some(namespace) = self.namespaces.remove(id) {
            self.names.remove(&namespace.name);
        }
        self.purges.remove(id);
        if self.task_queues.keys().any(|(namespace, ..)| namespace == id) {
            Arc::make_mut(&mut self.task_queues).retain(|(namespace, ..), _| namespace != id);
        }
    }

    fn put_task_queue(&mut self, settings: TaskQueueSettings) {
        Arc::make_mut(&mut self.task_queues).insert(settings.id(), Arc::new(settings));
    }
}

pub const RECORDS_KIND: u8 = b'k';
const RECORDS_VERSION: u8 = 1;

/// An entry of shard 0's log that is about the cluster.
pub fn encode_records(records: &[Record]) -> Vec<u8> {
    let mut bytes = codec::encode(RECORDS_KIND, RECORDS_VERSION, &());
    records.iter().for_each(|record| codec::append_framed(&mut bytes, record));
    bytes
}

/// The records of such an entry, none of them decoded.
pub fn record_frames(bytes: &[u8]) -> Result<Vec<&[u8]>, CodecError> {
    let mut rest = codec::body(RECORDS_KIND, RECORDS_VERSION, bytes)?;
    let mut frames = Vec::new();
    while !rest.is_empty() {
        frames.push(codec::take_framed(&mut rest)?);
    }
    Ok(frames)
}

pub fn decode_records(bytes: &[u8]) -> Result<Vec<Record>, CodecError> {
    record_frames(bytes)?.into_iter().map(codec::decode_body).collect()
}
