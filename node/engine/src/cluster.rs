//! Decisions on the cluster metadata: members, shard placement, namespaces, search attributes,
//! Nexus endpoints, task queue settings and the dynamic configuration. The state and its records
//! are in [`everlog_state::cluster`].
//!
//! It is small, changes rarely, and every node needs all of it. So it is a single replicated state
//! machine in shard 0: a [`Request`] is decided into [`Record`]s, which go through the Raft log and
//! are applied on every node. A record carries the whole new value of an object, such as a
//! namespace. That makes applying trivial, and new code cannot give an old entry a different
//! meaning.
//!
//! Leadership and liveness are deliberately not stored: Raft tracks them, and a copy in the log
//! would go stale.

mod api_keys;
mod attributes;
pub mod batches;
mod describe;
mod endpoints;
mod import;
mod members;
mod namespace;
mod objects;
mod ownership;
mod placement;
mod settings;
use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::workflowservice::v1::{
    DescribeNamespaceResponse, RegisterNamespaceRequest, StartBatchOperationRequest,
    UpdateNamespaceRequest, UpdateTaskQueueConfigRequest,
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    cluster::{signing_key, slots},
};
use everlog_types::id::{NamespaceId, NodeId};
use serde::{Deserialize, Serialize};

use crate::base::context::DecisionContext;
mod task_queues;
mod usage;
pub mod work;

#[cfg(test)]
mod tests;

pub use self::{
    api_keys::ApiKey,
    attributes::{custom_attribute, custom_attributes, type_of_field},
    describe::{
        Features, describe_namespace, list_search_attributes, namespace_config, updated_namespace,
    },
    endpoints::{ENDPOINTS_MAX, Endpoint, EndpointSpec, EndpointTarget},
    members::{Member, MemberState, NodeInfo, force_new_cluster},
    namespace::{
        BadBinary, Dataset, Datasets, Namespace, Restore, SYSTEM_NAMESPACE, SYSTEM_NAMESPACE_ID,
        SearchAttribute, archival_warning, standby_warning,
    },
    objects::{ObjectName, objects},
    ownership::{COPY_WARNING, Ownership, inherit_ownership},
    placement::{REPLICAS_DEFAULT, ShardPlacement},
    settings::{
        SETTINGS_BYTES_MAX, SettingChange, SettingName, SettingValues, SettingsEdit, StoredSettings,
    },
    signing_key::SigningKey,
    slots::{SHARDS_MAX, SlotMap},
    task_queues::{RateSetting, TASK_QUEUES_SET_MAX, TaskQueueId, TaskQueueSettings},
    usage::NAMESPACE_BYTES_MAX,
};
pub use everlog_state::cluster::{
    Cluster, RECORDS_KIND, Record, apply, decode_records, encode_records, record_frames,
};
pub use everlog_types::feature_level::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};

/// Maximum number of namespaces. Each costs memory on every node. A further one gets
/// `FAILED_PRECONDITION`.
pub const NAMESPACES_MAX: usize = 10_000;
/// `limit.maxIDLength`, for names of namespaces.
pub const NAMESPACE_NAME_BYTES_MAX: usize = 1_000;
/// Maximum combined size of a namespace's description, owner and data.
pub const NAMESPACE_INFO_BYTES_MAX: usize = 64 << 10;
/// Maximum number of members, including removed ones, whose ids are kept forever.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum number of current members. They form a full mesh.
pub const NODES_MAX: usize = 128;
/// Maximum combined size of namespaces, endpoints, settings and batches. Every node holds them in
/// memory. Beyond it, a new batch evicts closed ones, and then changes get `FAILED_PRECONDITION`.
pub const CLUSTER_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Registers the nodes that bootstrapped the cluster. Ignored once there are members.
    Enroll {
        voters: Vec<NodeInfo>,
    },
    /// Assigns an id to a node with an empty data directory. It replaces a dead member with the
    /// same name or address.
    Join {
        node: NodeInfo,
        live: Vec<NodeId>,
    },
    /// Updates the address, name or feature level of a member.
    Announce {
        node: NodeInfo,
    },
    /// Promotes a learner that has caught up.
    Promote {
        node: NodeId,
    },
    /// Prepares a node for shutdown: it keeps its vote and transfers leadership to other nodes.
    Drain {
        node: NodeId,
        live: Vec<NodeId>,
    },
    /// Returns a drained node to service.
    Resume {
        node: NodeId,
    },
    /// Starts the permanent removal of a node. `live` lists the nodes that responded recently.
    Remove {
        node: NodeId,
        live: Vec<NodeId>,
        /// Allow fewer nodes than the replication factor to remain.
        allow_fewer_replicas: bool,
    },
    /// Completes a removal: no Raft group contains the node any more.
    Left {
        node: NodeId,
    },
    /// Sets the replication factor.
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
    /// Deletes a namespace by name or id. Its name is freed immediately; its runs are deleted
    /// later.
    DeleteNamespace {
        name: String,
        id: String,
        /// How long its runs are kept. `None` selects the default delay.
        delay: Option<Duration>,
    },
    /// Removes a deleted namespace once all its runs are deleted.
    PurgeNamespace {
        id: NamespaceId,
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
        namespace_id: NamespaceId,
        request: Proto<UpdateTaskQueueConfigRequest>,
        /// Limit on fairness weight overrides, in the request and in the queue.
        weights_max: usize,
    },
    StartBatch {
        namespace_id: NamespaceId,
        request: Proto<StartBatchOperationRequest>,
        /// The memory of the decoded request.
        request_bytes: u32,
        /// Limit on concurrent batch operations in the namespace.
        running_max: usize,
    },
    StopBatch {
        namespace_id: NamespaceId,
        job_id: String,
    },
    /// Records the progress of a batch operation.
    StepBatch(batches::Step),
    CreateEndpoint(EndpointSpec),
    /// `version` must be the current version (optimistic concurrency control).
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
    /// Ignored if the cluster already has a key.
    SetSigningKey(SigningKey),
    /// Suspends a namespace, and keeps its name and its data.
    SoftDeleteNamespace {
        id: NamespaceId,
    },
    RestoreNamespace {
        id: NamespaceId,
    },
    /// Deletes a batch or the settings of a task queue, for an operator.
    DeleteObject {
        namespace: String,
        object: ObjectName,
    },
    ChangeSettings(SettingsEdit),
    /// Reports the dynamic configuration in the file of a starting node.
    AnnounceSettings {
        node: NodeId,
        values: SettingValues,
    },
    /// Creates a namespace if it is missing, gives it the settings of one on another server, and
    /// puts it in standby.
    PrepareImport {
        namespace: String,
        source: Proto<DescribeNamespaceResponse>,
        attributes: BTreeMap<String, i32>,
    },
    /// Activates a standby namespace. If its copy was discarded, it no longer belongs to a source.
    EndImport {
        id: NamespaceId,
        is_discarded: bool,
        #[serde(rename = "+source_digests", default)]
        #[serde(skip_serializing_if = "everlog_state::base::codec::is_default")]
        source_digests: BTreeMap<u64, u64>,
    },
    /// Lets a restored cluster replace its original.
    PromoteCopy,
    /// Records that a backup target has the marker of this cluster.
    AddBackupTarget {
        target: String,
    },
}

impl Request {
    /// The name or id of the namespace whose roles allow this request, or `None` if it needs a
    /// cluster-wide role.
    pub fn tenant(&self) -> Option<&str> {
        Some(match self {
            Request::UpdateNamespace(request) => &request.namespace,
            Request::StepBatch(step) => &step.namespace_id,
            Request::DeleteNamespace { name, id, .. } if name.is_empty() => id,
            Request::DeprecateNamespace { name } | Request::DeleteNamespace { name, .. } => name,
            Request::SoftDeleteNamespace { id } | Request::RestoreNamespace { id } => id,
            Request::AddSearchAttributes { namespace, .. }
            | Request::RemoveSearchAttributes { namespace, .. } => namespace,
            Request::ConfigureTaskQueue { namespace_id, .. }
            | Request::StartBatch { namespace_id, .. }
            | Request::StopBatch { namespace_id, .. } => namespace_id,
            _ => return None,
        })
    }

    /// The object of the request, for the audit log. Empty for namespace requests.
    pub fn entity(&self) -> String {
        match self {
            Request::Join { node, .. } | Request::Announce { node } => {
                format!("node {}", node.name)
            }
            Request::Drain { node, .. }
            | Request::Resume { node }
            | Request::Remove { node, .. } => {
                format!("node {node}")
            }
            Request::ConfigureTaskQueue { request, .. } => format!("queue {}", request.task_queue),
            Request::StartBatch { request, .. } => batches::audit_entity(request),
            Request::StopBatch { job_id, .. } => format!("batch {job_id}"),
            Request::CreateEndpoint(spec) | Request::UpdateEndpoint { spec, .. } => {
                format!("endpoint {}", spec.name)
            }
            Request::DeleteEndpoint { id } => format!("endpoint {id}"),
            Request::CreateApiKey(key) => {
                format!("key {} for {}", key.name, key.permissions.join(" "))
            }
            Request::RevokeApiKey { name } => format!("key {name}"),
            Request::DeleteObject { namespace, object } => format!("{object} of {namespace}"),
            Request::ChangeSettings(SettingsEdit::Set(name, _) | SettingsEdit::Unset(name)) => {
                format!("setting {name}")
            }
            _ => String::new(),
        }
    }
}

/// The reply to a request, sent once its records are committed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Namespace(Box<Namespace>),
    TaskQueue(Box<TaskQueueSettings>),
    Endpoint(Box<Endpoint>),
    Joined(NodeId),
    Settings(Vec<SettingChange>),
}

/// Decides a request. A request may be retried after a lost reply, so those that set a desired
/// state are idempotent.
pub fn decide(
    cluster: &Cluster,
    request: &Request,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    let (mut records, reply) = decide_unchecked(cluster, request, ctx)?;

    let mut after = cluster.clone();
    for record in &records {
        apply(&mut after, record);
    }
    if records.iter().any(|record| matches!(record, Record::Member(_))) {
        records.extend(placement::rebalance(&after, after.placement.replicas));
    }

    usage::check(cluster, &after, request)?;
    Ok((records, reply))
}

/// Decides a request without checking [`CLUSTER_BYTES_MAX`] or updating the placement.
fn decide_unchecked(
    cluster: &Cluster,
    request: &Request,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    match request {
        Request::Enroll { voters } => members::enroll(cluster, voters, ctx),
        Request::Join { node, live } => members::join(cluster, node, live, ctx),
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
        Request::RegisterNamespace(request) => namespace::register(cluster, request, ctx),
        Request::UpdateNamespace(request) => namespace::update(cluster, request, ctx),
        Request::DeprecateNamespace { name } => namespace::deprecate(cluster, name),
        Request::DeleteNamespace { name, id, delay } => {
            namespace::delete(cluster, name, id, *delay, ctx)
        }
        Request::SoftDeleteNamespace { id } => namespace::soft_delete(cluster, id),
        Request::RestoreNamespace { id } => namespace::restore(cluster, id, ctx),
        Request::PrepareImport { namespace, source, attributes } => {
            import::prepare(cluster, namespace, source, attributes, ctx)
        }
        Request::EndImport { id, is_discarded, source_digests } => {
            import::end(cluster, id, *is_discarded, source_digests)
        }
        Request::PurgeNamespace { id } => namespace::purge(cluster, id),
        Request::AddSearchAttributes { namespace, attributes } => {
            attributes::add(cluster, namespace, attributes)
        }
        Request::RemoveSearchAttributes { namespace, attributes } => {
            attributes::remove(cluster, namespace, attributes)
        }
        Request::ConfigureTaskQueue { namespace_id, request, weights_max } => {
            task_queues::configure(cluster, namespace_id, request, *weights_max, ctx)
        }
        Request::StartBatch { namespace_id, request, request_bytes, running_max } => {
            batches::start(cluster, namespace_id, request, *request_bytes, *running_max, ctx)
        }
        Request::StopBatch { namespace_id, job_id } => {
            batches::stop(cluster, namespace_id, job_id, ctx)
        }
        Request::StepBatch(step) => batches::step(cluster, step, ctx),
        Request::DeleteObject { namespace, object } => objects::delete(cluster, namespace, object),
        Request::CreateEndpoint(spec) => endpoints::create(cluster, spec, ctx),
        Request::UpdateEndpoint { id, version, spec } => {
            endpoints::update(cluster, id, *version, spec, ctx)
        }
        Request::DeleteEndpoint { id } => endpoints::delete(cluster, id),
        Request::CreateApiKey(key) => api_keys::create(cluster, key),
        Request::RevokeApiKey { name } => api_keys::revoke(cluster, name),
        Request::PromoteCopy => Ok(ownership::promote(cluster, ctx.now)),
        Request::AddBackupTarget { target } => Ok(ownership::add_backup_target(cluster, target)),
        Request::ChangeSettings(edit) => settings::edit(cluster, edit),
        Request::AnnounceSettings { node, values } => settings::announce(cluster, *node, values),
        Request::SetSigningKey(_) if cluster.signing_key.is_set() => Ok((Vec::new(), Reply::Done)),
        Request::SetSigningKey(key) => Ok((vec![Record::SigningKey(*key)], Reply::Done)),
    }
}

/// The decision that stores a namespace and replies with it.
fn put_namespace(namespace: Namespace) -> (Vec<Record>, Reply) {
    let reply = Reply::Namespace(Box::new(namespace.clone()));
    (vec![Record::Namespace(namespace)], reply)
}
