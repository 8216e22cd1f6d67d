//! Operator methods for search attributes and cluster listing.

use std::collections::HashMap;

use everlog_engine::{
    cluster::Request,
    visibility::{predefined_attributes, system_attributes},
};
use everlog_proto::api::{
    operatorservice::v1::{
        AddSearchAttributesRequest, AddSearchAttributesResponse, ClusterMetadata, ListClustersRequest,
        ListClustersResponse, ListSearchAttributesRequest, ListSearchAttributesResponse,
        RemoveSearchAttributesRequest, RemoveSearchAttributesResponse,
    },
    workflowservice::v1::{GetSearchAttributesRequest, GetSearchAttributesResponse},
};
use tonic::Status;

use crate::call::{Call, CallResult, encode};

/// Returns the system and predefined search attributes, without any namespace's custom ones.
pub(crate) async fn get_search_attributes(_: Call, _: GetSearchAttributesRequest) -> CallResult {
    Ok(encode(&GetSearchAttributesResponse { keys: built_in() }))
}

pub(crate) async fn list_search_attributes(call: Call, request: ListSearchAttributesRequest) -> CallResult {
    if request.namespace.is_empty() {
        return Err(Status::invalid_argument("Namespace is not set on request."));
    }
    let namespace = call.shared.namespace(&request.namespace).await?;
    let custom = namespace.custom_attributes();
    Ok(encode(&ListSearchAttributesResponse {
        custom_attributes: custom.into_iter().map(|(name, kind)| (name, kind.api())).collect(),
        system_attributes: built_in(),
        storage_schema: HashMap::new(),
    }))
}

/// Adds custom search attributes. Adding an existing attribute with the same type is a no-op.
pub(crate) async fn add_search_attributes(call: Call, request: AddSearchAttributesRequest) -> CallResult {
    check(&request.namespace, request.search_attributes.is_empty())?;
    let namespace = call.shared.namespace(&request.namespace).await?;
    let (namespace, attributes) = (namespace.name.clone(), request.search_attributes.into_iter().collect());
    call.shared.backend.metadata.change(Request::AddSearchAttributes { namespace, attributes }).await?;
    Ok(encode(&AddSearchAttributesResponse {}))
}

pub(crate) async fn remove_search_attributes(
    call: Call,
    request: RemoveSearchAttributesRequest,
) -> CallResult {
    check(&request.namespace, request.search_attributes.is_empty())?;
    let namespace = call.shared.namespace(&request.namespace).await?;
    let (namespace, attributes) = (namespace.name.clone(), request.search_attributes);
    call.shared.backend.metadata.change(Request::RemoveSearchAttributes { namespace, attributes }).await?;
    Ok(encode(&RemoveSearchAttributesResponse {}))
}

fn check(namespace: &str, is_empty: bool) -> Result<(), Status> {
    if is_empty {
        return Err(Status::invalid_argument("SearchAttributes are not set on request."));
    }
    if namespace.is_empty() {
        return Err(Status::invalid_argument("Namespace is not set on request."));
    }
    Ok(())
}

/// Returns only this cluster, since there is no multi-cluster replication.
pub(crate) async fn list_clusters(call: Call, _: ListClustersRequest) -> CallResult {
    let cluster = call.shared.backend.metadata.info();
    Ok(encode(&ListClustersResponse {
        clusters: vec![ClusterMetadata {
            cluster_name: cluster.cluster_name,
            cluster_id: cluster.cluster_id,
            address: cluster.address,
            initial_failover_version: 1,
            history_shard_count: cluster.shards,
            is_connection_enabled: true,
            ..ClusterMetadata::default()
        }],
        next_page_token: Vec::new(),
    }))
}

fn built_in() -> HashMap<String, i32> {
    let all = system_attributes().iter().chain(predefined_attributes());
    all.map(|(name, kind)| ((*name).to_owned(), kind.api())).collect()
}
