//! Namespaces and search attributes as the API shows them.

use everlog_proto::api::{
    enums::v1::{ArchivalState, ReplicationState},
    namespace::v1::{
        BadBinaries, BadBinaryInfo, NamespaceConfig, NamespaceInfo,
        namespace_info::{Capabilities, Limits},
    },
    operatorservice::v1::ListSearchAttributesResponse,
    replication::v1::{ClusterReplicationConfig, NamespaceReplicationConfig},
    workflowservice::v1::{DescribeNamespaceResponse, UpdateNamespaceResponse},
};
use everlog_state::cluster::namespace::Dataset;
use everlog_types::time::proto_duration;

use super::{Namespace, namespace::CLUSTER_NAME};
use crate::visibility::{predefined_attributes, system_attributes};

/// The capabilities that this build advertises. The API layer fills them in, with working features
/// only.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Features {
    pub capabilities: Capabilities,
    pub schedules: bool,
    /// `limit.workflowTaskCompletionSize.error`; 0 if there is none.
    pub workflow_task_completion_bytes_max: i64,
}

/// The response to DescribeNamespace, also an item of ListNamespaces.
pub fn describe_namespace(
    namespace: &Namespace,
    features: &Features,
    limits: &crate::base::limits::Limits,
) -> DescribeNamespaceResponse {
    DescribeNamespaceResponse {
        namespace_info: Some(info(namespace, features, limits)),
        config: Some(namespace_config(namespace)),
        replication_config: Some(replication()),
        ..DescribeNamespaceResponse::default()
    }
}

/// The response to UpdateNamespace.
pub fn updated_namespace(
    namespace: &Namespace,
    features: &Features,
    limits: &crate::base::limits::Limits,
) -> UpdateNamespaceResponse {
    UpdateNamespaceResponse {
        namespace_info: Some(info(namespace, features, limits)),
        config: Some(namespace_config(namespace)),
        replication_config: Some(replication()),
        ..UpdateNamespaceResponse::default()
    }
}

/// The response to ListSearchAttributes.
pub fn list_search_attributes(namespace: &Namespace) -> ListSearchAttributesResponse {
    let system = system_attributes().iter().chain(predefined_attributes());
    ListSearchAttributesResponse {
        custom_attributes: namespace
            .search_attributes
            .iter()
            .map(|(name, attribute)| (name.clone(), attribute.value_type))
            .collect(),
        system_attributes: system
            .map(|(name, value_type)| ((*name).to_owned(), value_type.api()))
            .collect(),
        ..ListSearchAttributesResponse::default()
    }
}

fn info(
    namespace: &Namespace,
    features: &Features,
    limits: &crate::base::limits::Limits,
) -> NamespaceInfo {
    NamespaceInfo {
        name: namespace.name.clone(),
        state: namespace.state,
        description: namespace.description.clone(),
        owner_email: namespace.owner_email.clone(),
        data: namespace.data.clone().into_iter().collect(),
        id: namespace.id.to_string(),
        capabilities: Some(features.capabilities),
        limits: Some(Limits {
            blob_size_limit_error: limits.blob_bytes_max as i64,
            memo_size_limit_error: limits.memo_bytes_max as i64,
            workflow_task_completion_size_limit_error: features.workflow_task_completion_bytes_max,
        }),
        supports_schedules: features.schedules,
    }
}

pub fn namespace_config(namespace: &Namespace) -> NamespaceConfig {
    let binaries = namespace.bad_binaries.iter().map(|(checksum, bad)| {
        let info = BadBinaryInfo {
            reason: bad.reason.clone(),
            operator: bad.operator.clone(),
            create_time: Some(bad.created.proto()),
        };
        (checksum.clone(), info)
    });
    let aliases = namespace
        .search_attributes
        .iter()
        .map(|(alias, attribute)| (attribute.field.clone(), alias.clone()));
    let archival_uri = |dataset| namespace.archival_uri(dataset).unwrap_or_default().to_owned();
    let archival_state = |dataset| {
        if namespace.archives(dataset) { ArchivalState::Enabled } else { ArchivalState::Disabled }
    };

    NamespaceConfig {
        workflow_execution_retention_ttl: Some(proto_duration(namespace.retention)),
        bad_binaries: Some(BadBinaries { binaries: binaries.collect() }),
        history_archival_state: archival_state(Dataset::History).into(),
        history_archival_uri: archival_uri(Dataset::History),
        visibility_archival_state: archival_state(Dataset::Visibility).into(),
        visibility_archival_uri: archival_uri(Dataset::Visibility),
        custom_search_attribute_aliases: aliases.collect(),
    }
}

/// A fixed configuration: there is no multi-cluster replication.
fn replication() -> NamespaceReplicationConfig {
    NamespaceReplicationConfig {
        active_cluster_name: CLUSTER_NAME.to_owned(),
        clusters: vec![ClusterReplicationConfig {
            cluster_name: CLUSTER_NAME.to_owned(),
            ..Default::default()
        }],
        state: ReplicationState::Normal as i32,
    }
}
