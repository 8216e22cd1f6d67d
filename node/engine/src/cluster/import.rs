//! The migration of a namespace from another server: it is in standby while it is copied, and
//! active afterwards.

use std::collections::BTreeMap;

use everlog_proto::api::{
    enums::v1::{ArchivalState, NamespaceState},
    namespace::v1::{NamespaceConfig, UpdateNamespaceInfo},
    workflowservice::v1::{
        DescribeNamespaceResponse, RegisterNamespaceRequest, UpdateNamespaceRequest,
    },
};
use everlog_state::{
    base::reject::Reject,
    cluster::namespace::{Namespace, NamespaceImport, SYSTEM_NAMESPACE},
};
use everlog_types::id::NamespaceId;

use super::{
    Cluster, NAMESPACE_NAME_BYTES_MAX, Record, Reply, apply, attributes, namespace, put_namespace,
};
use crate::base::context::DecisionContext;

/// Leaves a namespace unchanged that has been cut over from this source. The caller checks that an
/// active one is empty.
pub(super) fn prepare(
    cluster: &Cluster,
    name: &str,
    source: &DescribeNamespaceResponse,
    attributes: &BTreeMap<String, i32>,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let info = source.namespace_info.clone().unwrap_or_default();
    let config = source.config.clone().unwrap_or_default();
    if info.id.is_empty() || info.id.len() > NAMESPACE_NAME_BYTES_MAX {
        return Err(Reject::InvalidArgument(
            "the id of the source's namespace is empty or too long".into(),
        ));
    }

    let mut after = cluster.clone();
    if let Ok(existing) = cluster.namespace(name) {
        if existing.import.as_ref().is_some_and(|it| it.source_id == info.id && !it.is_standby) {
            return Ok((Vec::new(), Reply::Namespace(Box::new((**existing).clone()))));
        }
        check_existing(existing, &info.id, attributes)?;
    } else {
        let request = RegisterNamespaceRequest {
            namespace: name.to_owned(),
            workflow_execution_retention_period: config.workflow_execution_retention_ttl,
            ..Default::default()
        };
        apply_all(&mut after, namespace::register(cluster, &request, ctx)?);
    }

    let update_info = UpdateNamespaceInfo {
        description: info.description,
        owner_email: info.owner_email,
        data: info.data,
        ..Default::default()
    };
    // The source's wish for archival keeps the runs from expiring. It never disables archival here.
    let wish =
        |state: ArchivalState| if state == ArchivalState::Enabled { state as i32 } else { 0 };
    let request = UpdateNamespaceRequest {
        namespace: name.to_owned(),
        update_info: Some(update_info),
        // The fields behind the attributes and the URIs are this cluster's own choice.
        config: Some(NamespaceConfig {
            custom_search_attribute_aliases: Default::default(),
            history_archival_state: wish(config.history_archival_state()),
            history_archival_uri: String::new(),
            visibility_archival_state: wish(config.visibility_archival_state()),
            visibility_archival_uri: String::new(),
            ..config
        }),
        ..Default::default()
    };
    let updated = namespace::update(&after, &request, ctx)?;
    apply_all(&mut after, updated);

    if !attributes.is_empty() {
        let added = attributes::add(&after, name, attributes)?;
        apply_all(&mut after, added);
    }

    let import = Some(NamespaceImport {
        source_id: info.id,
        is_standby: true,
        source_digests: BTreeMap::new(),
    });
    Ok(put_namespace(Namespace { import, ..(**after.namespace(name)?).clone() }))
}

fn apply_all(cluster: &mut Cluster, (records, _): (Vec<Record>, Reply)) {
    for record in &records {
        apply(cluster, record);
    }
}

fn check_existing(
    existing: &Namespace,
    source_id: &str,
    attributes: &BTreeMap<String, i32>,
) -> Result<(), Reject> {
    let reject =
        |why: &str| Err(Reject::FailedPrecondition(format!("namespace {} {why}", existing.name)));
    if existing.name == SYSTEM_NAMESPACE || existing.state != NamespaceState::Registered as i32 {
        return reject("is reserved, deprecated or deleted");
    }
    if existing.id.as_str() == source_id {
        return reject("is the source itself, or was restored from a backup of it");
    }
    if existing.import.as_ref().is_some_and(|it| it.is_standby && it.source_id != source_id) {
        return reject("is the standby copy of another namespace; discard that first");
    }

    for (name, value_type) in attributes {
        if existing.search_attributes.get(name).is_some_and(|it| it.value_type != *value_type) {
            return reject(&format!(
                "has the search attribute {name:?} with another type than the source"
            ));
        }
    }
    Ok(())
}

pub(super) fn end(
    cluster: &Cluster,
    id: &NamespaceId,
    is_discarded: bool,
    source_digests: &BTreeMap<u64, u64>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let mut namespace = (**cluster.namespace_by_id(id)?).clone();
    let Some(import) = namespace.import.take().filter(|import| import.is_standby) else {
        return Ok((Vec::new(), Reply::Done));
    };

    namespace.import = (!is_discarded).then(|| NamespaceImport {
        is_standby: false,
        source_digests: source_digests.clone(),
        ..import
    });
    Ok(put_namespace(namespace))
}
