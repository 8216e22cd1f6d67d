//! Registering, updating, deprecating, deleting and restoring namespaces. The error messages are
//! Temporal's.

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::{
    enums::v1::{ArchivalState, NamespaceState, ReplicationState},
    replication::v1::{ClusterReplicationConfig, NamespaceReplicationConfig},
    workflowservice::v1::{RegisterNamespaceRequest, UpdateNamespaceRequest},
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::NamespaceId,
    time::{is_negative, set_duration},
};

use super::{
    Cluster, NAMESPACE_INFO_BYTES_MAX, NAMESPACE_NAME_BYTES_MAX, NAMESPACES_MAX, Record, Reply,
    attributes, batches, put_namespace,
};
use crate::base::context::DecisionContext;

pub use everlog_state::cluster::namespace::{
    BadBinary, Dataset, Datasets, Namespace, Restore, SYSTEM_NAMESPACE, SYSTEM_NAMESPACE_ID,
    SearchAttribute,
};

/// The name of this cluster, and the only one that a replication config may use.
pub(super) const CLUSTER_NAME: &str = "active";
/// `frontend.maxBadBinaries`
const BAD_BINARIES_MAX: usize = 10;
/// Default delay before the runs of a deleted namespace are purged, so that every node has stopped
/// accepting its calls.
const PURGE_DELAY: Duration = Duration::from_secs(1);
/// Minimum length of the id prefix that is appended to the name of a deleted namespace.
const DELETED_SUFFIX_BYTES: usize = 5;

pub(super) fn register(
    cluster: &Cluster,
    request: &RegisterNamespaceRequest,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    let name = &request.namespace;
    check_name(name)?;
    if request.is_global_namespace {
        return Err(invalid("Cannot register global namespace when not enabled"));
    }
    let retention = retention(request.workflow_execution_retention_period.as_ref())?;
    if cluster.namespace(name).is_ok() {
        return Err(Reject::NamespaceAlreadyExists(format!("Namespace {name:?} already exists")));
    }
    check_clusters(&request.active_cluster_name, &request.clusters)?;
    if cluster.namespaces.len() >= NAMESPACES_MAX {
        return Err(Reject::FailedPrecondition(format!(
            "the maximum of {NAMESPACES_MAX} namespaces is reached"
        )));
    }

    let mut namespace = Namespace {
        id: ctx.uuid().into(),
        name: name.clone(),
        state: NamespaceState::Registered as i32,
        description: request.description.clone(),
        owner_email: request.owner_email.clone(),
        data: request.data.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
        retention,
        bad_binaries: BTreeMap::new(),
        search_attributes: BTreeMap::new(),
        created: ctx.now,
        restore: None,
        import: None,
        wants_archival: [false; 2],
        archival_uris: Default::default(),
        has_wanted_archival: false,
        was_soft_deleted: false,
    };
    set_archival(
        &mut namespace,
        [request.history_archival_state(), request.visibility_archival_state()],
        [&request.history_archival_uri, &request.visibility_archival_uri],
    )?;
    check_size(&namespace)?;
    Ok(put_namespace(namespace))
}

pub(super) fn update(
    cluster: &Cluster,
    request: &UpdateNamespaceRequest,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    check_name(&request.namespace)?;
    let before = cluster.namespace(&request.namespace)?;
    let mut namespace = (**before).clone();

    if let Some(info) = &request.update_info {
        if !info.description.is_empty() {
            namespace.description = info.description.clone();
        }
        if !info.owner_email.is_empty() {
            namespace.owner_email = info.owner_email.clone();
        }
        namespace.data.extend(info.data.iter().map(|(key, value)| (key.clone(), value.clone())));
        if info.state != NamespaceState::Unspecified as i32 && info.state != namespace.state {
            check_active(&namespace)?;
            check_transition(namespace.state, info.state)?;
            namespace.state = info.state;
        }
    }

    if let Some(config) = &request.config {
        if config.workflow_execution_retention_ttl.is_some() {
            namespace.retention = retention(config.workflow_execution_retention_ttl.as_ref())?;
        }

        set_archival(
            &mut namespace,
            [config.history_archival_state(), config.visibility_archival_state()],
            [&config.history_archival_uri, &config.visibility_archival_uri],
        )?;

        let added =
            config.bad_binaries.iter().flat_map(|bad| &bad.binaries).map(|(checksum, bad)| {
                let bad = BadBinary {
                    reason: bad.reason.clone(),
                    operator: bad.operator.clone(),
                    created: ctx.now,
                };
                (checksum.clone(), bad)
            });
        namespace.bad_binaries.extend(added);
        if namespace.bad_binaries.len() > BAD_BINARIES_MAX {
            return Err(invalid(&format!(
                "Total resetBinaries cannot exceed the max limit: {BAD_BINARIES_MAX}"
            )));
        }

        let aliases: BTreeMap<_, _> = config.custom_search_attribute_aliases.iter().collect();
        attributes::change_aliases(&mut namespace.search_attributes, &aliases)?;
    }

    if !request.delete_bad_binary.is_empty()
        && namespace.bad_binaries.remove(&request.delete_bad_binary).is_none()
    {
        return Err(invalid(&format!(
            "Bad binary checksum {} doesn't exists.",
            request.delete_bad_binary
        )));
    }

    if let Some(replication) = &request.replication_config {
        check_replication(replication)?;
    }
    if request.promote_namespace {
        return Err(invalid(&format!(
            "global namespace is not enabled on this cluster, cannot update global namespace or promote \
             local namespace: {}",
            request.namespace
        )));
    }

    check_size(&namespace)?;
    if namespace == **before {
        return Ok((Vec::new(), Reply::Namespace(Box::new(namespace))));
    }
    Ok(put_namespace(namespace))
}

/// Applies the states and URIs that are set, by [`Dataset`]. The API has checked that the URIs are
/// allowed.
fn set_archival(
    namespace: &mut Namespace,
    states: [ArchivalState; 2],
    uris: [&str; 2],
) -> Result<(), Reject> {
    for (is_wanted, state) in namespace.wants_archival.iter_mut().zip(states) {
        if state != ArchivalState::Unspecified {
            namespace.has_wanted_archival |= *is_wanted && state != ArchivalState::Enabled;
            *is_wanted = state == ArchivalState::Enabled;
        }
    }

    for (own, uri) in namespace.archival_uris.iter_mut().zip(uris) {
        if own.is_empty() {
            uri.clone_into(own);
        } else if !uri.is_empty() && own != uri {
            return Err(invalid("Cannot update existing archival URI"));
        }
    }
    Ok(())
}

/// The warning for a namespace that has asked for archival, and has no URI for it.
pub fn archival_warning(namespace: &Namespace) -> Option<String> {
    let lacks_uri = |dataset: Dataset| {
        namespace.wants_archival[dataset as usize] && !namespace.archives(dataset)
    };
    (Dataset::ALL.into_iter().any(lacks_uri) && !namespace.is_deleted()).then(|| {
        format!(
            "namespace {} asks for archival, but has no URI for it: its closed workflows do not \
             expire. Set `archival.allowedPrefixes` and enable archival again, or set its states to `disabled`",
            namespace.name
        )
    })
}

/// The warning for a namespace in standby, and the error of the calls that it rejects.
pub fn standby_warning(namespace: &Namespace) -> Option<String> {
    namespace.is_standby().then(|| {
        format!(
            "namespace {} is a standby copy, which runs nothing until `everlog import --cutover` or `--discard`",
            namespace.name
        )
    })
}

fn check_active(namespace: &Namespace) -> Result<(), Reject> {
    standby_warning(namespace).map_or(Ok(()), |why| Err(Reject::FailedPrecondition(why)))
}

pub(super) fn deprecate(cluster: &Cluster, name: &str) -> Result<(Vec<Record>, Reply), Reject> {
    check_name(name)?;
    let mut namespace = (**cluster.namespace(name)?).clone();
    if namespace.state != NamespaceState::Registered as i32 {
        return Ok((Vec::new(), Reply::Done));
    }

    check_active(&namespace)?;
    namespace.state = NamespaceState::Deprecated as i32;
    Ok(put_namespace(namespace))
}

/// Renames the namespace, which frees its name immediately. Its id remains until its runs are
/// purged.
pub(super) fn delete(
    cluster: &Cluster,
    name: &str,
    id: &str,
    delay: Option<Duration>,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let mut namespace = (**cluster.namespace_by(name, id)?).clone();
    if namespace.id.as_str() == SYSTEM_NAMESPACE_ID {
        return Err(Reject::FailedPrecondition("unable to delete system namespace".into()));
    }
    if namespace.is_deleted() && namespace.name.contains("-deleted-") {
        return Ok((Vec::new(), Reply::Namespace(Box::new(namespace))));
    }

    check_active(&namespace)?;
    let keys = super::api_keys::remove_roles_in(cluster, &namespace.name);
    let long_enough = (DELETED_SUFFIX_BYTES..=namespace.id.len()).find_map(|bytes| {
        let name = format!("{}-deleted-{}", namespace.name, namespace.id.get(..bytes)?);
        cluster.namespace(&name).is_err().then_some(name)
    });
    namespace.name = long_enough.unwrap_or_else(|| namespace.id.to_string());
    namespace.was_soft_deleted = namespace.is_soft_deleted();
    namespace.state = NamespaceState::Deleted as i32;

    let at = ctx.now + delay.unwrap_or(PURGE_DELAY);
    let due = Record::NamespacePurgeDue { id: namespace.id.clone(), at };
    let (mut records, reply) = put_namespace(namespace);
    records.push(due);
    records.extend(keys);
    Ok((records, reply))
}

pub(super) fn soft_delete(
    cluster: &Cluster,
    id: &NamespaceId,
) -> Result<(Vec<Record>, Reply), Reject> {
    let namespace = cluster.namespace_by_id(id)?;
    if id.as_str() == SYSTEM_NAMESPACE_ID {
        return Err(Reject::FailedPrecondition("unable to delete system namespace".into()));
    }
    if namespace.is_deleted() {
        return Err(Reject::FailedPrecondition(format!(
            "namespace {} is already deleted",
            namespace.name
        )));
    }
    if namespace.is_soft_deleted() {
        return Ok((Vec::new(), Reply::Done));
    }

    check_active(namespace)?;
    Ok(put_namespace(Namespace {
        state: NamespaceState::SoftDeleted as i32,
        ..(**namespace).clone()
    }))
}

pub(super) fn restore(
    cluster: &Cluster,
    id: &NamespaceId,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let namespace = cluster.namespace_by_id(id)?;
    let state = NamespaceState::Registered as i32;
    if namespace.state == state {
        return Ok((Vec::new(), Reply::Done));
    }
    if !namespace.is_soft_deleted() {
        return Err(Reject::FailedPrecondition(format!(
            "cannot restore namespace {}: it is not soft-deleted",
            namespace.name
        )));
    }

    let restore = Some(Restore { run_id: ctx.uuid(), at: ctx.now });
    Ok(put_namespace(Namespace { state, restore, ..(**namespace).clone() }))
}

pub(super) fn purge(cluster: &Cluster, id: &NamespaceId) -> Result<(Vec<Record>, Reply), Reject> {
    match cluster.namespaces.get(id) {
        None => Ok((Vec::new(), Reply::Done)),
        Some(namespace) if namespace.is_deleted() => {
            let mut records = batches::purge(cluster, id);
            records.push(Record::NamespacePurged { id: id.clone() });
            Ok((records, Reply::Done))
        }
        Some(namespace) => {
            Err(Reject::FailedPrecondition(format!("namespace {} is not deleted", namespace.name)))
        }
    }
}

fn check_name(name: &str) -> Result<(), Reject> {
    if name.is_empty() {
        return Err(invalid("Namespace not set on request."));
    }
    if name.len() > NAMESPACE_NAME_BYTES_MAX {
        return Err(invalid("Namespace length exceeds limit."));
    }
    Ok(())
}

/// Converts a retention period. The API layer enforces the configured minimum.
fn retention(period: Option<&prost_types::Duration>) -> Result<Duration, Reject> {
    set_duration(period)
        .filter(|retention| !is_negative(period) && !retention.is_zero())
        .ok_or_else(|| invalid("A valid retention period is not set on request."))
}

fn check_clusters(active: &str, clusters: &[ClusterReplicationConfig]) -> Result<(), Reject> {
    let named = clusters.iter().map(|cluster| cluster.cluster_name.as_str());
    match std::iter::once(active)
        .chain(named)
        .find(|name| !name.is_empty() && *name != CLUSTER_NAME)
    {
        Some(unknown) => Err(invalid(&format!("Invalid cluster name: {unknown}"))),
        None => Ok(()),
    }
}

fn check_replication(replication: &NamespaceReplicationConfig) -> Result<(), Reject> {
    if replication.state == ReplicationState::Handover as i32 {
        return Err(invalid("Handover can only be set for global namespace"));
    }
    check_clusters(&replication.active_cluster_name, &replication.clusters)
}

fn check_transition(from: i32, to: i32) -> Result<(), Reject> {
    use NamespaceState::{Deleted, Deprecated, Registered};
    let allowed = match NamespaceState::try_from(from) {
        Ok(Registered) => to == Deprecated as i32 || to == Deleted as i32,
        Ok(Deprecated) => to == Deleted as i32,
        _ => false,
    };
    if allowed { Ok(()) } else { Err(invalid("Invalid namespace state update.")) }
}

fn check_size(namespace: &Namespace) -> Result<(), Reject> {
    let data: usize = namespace.data.iter().map(|(key, value)| key.len() + value.len()).sum();
    let bad: usize = namespace
        .bad_binaries
        .iter()
        .map(|(checksum, bad)| checksum.len() + bad.reason.len() + bad.operator.len())
        .sum();

    let bytes = namespace.description.len() + namespace.owner_email.len() + data + bad;
    if bytes > NAMESPACE_INFO_BYTES_MAX {
        return Err(invalid("Namespace info size exceeds limit."));
    }
    Ok(())
}

fn invalid(message: &str) -> Reject {
    Reject::InvalidArgument(message.to_owned())
}
