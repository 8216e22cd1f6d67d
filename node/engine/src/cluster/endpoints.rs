//! Nexus endpoints: cluster-wide names that route operations to their handlers.
//!
//! Workflows refer to an endpoint by name. Its target may change while operations are in flight. The API layer
//! validates endpoint specs.

use std::sync::Arc;

use everlog_proto::api::{
    common::v1::Payload,
    nexus::v1::{self as nexus, endpoint_target::Variant},
};
use serde::{Deserialize, Serialize};

use super::{Cluster, Record, Reply};
use crate::base::{codec::Proto, context::DecisionContext, reject::Reject, time::Time};

/// Maximum number of endpoints. Each costs memory on every node.
pub const ENDPOINTS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Endpoint {
    pub id: String,
    /// Starts at 1 and is incremented by each update, which must supply the current version.
    pub version: i64,
    pub spec: EndpointSpec,
    /// Cleared by the first update, as in Temporal: the differential tests compare this field.
    pub created: Option<Time>,
    pub modified: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EndpointSpec {
    pub name: String,
    pub description: Option<Proto<Payload>>,
    pub target: EndpointTarget,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum EndpointTarget {
    /// Workers that poll this queue for Nexus tasks.
    Worker { namespace_id: String, queue: String },
    /// An external server, called over HTTP.
    External { url: String },
}

pub(super) fn create(cluster: &Cluster, spec: &EndpointSpec, ctx: &DecisionContext) -> Decided {
    if cluster.endpoint_by_name(&spec.name).is_some() {
        return Err(already_registered("creating", &spec.name));
    }
    if cluster.endpoints.len() >= ENDPOINTS_MAX {
        return Err(Reject::FailedPrecondition(format!(
            "the maximum of {ENDPOINTS_MAX} endpoints is reached"
        )));
    }
    let created = Some(ctx.now);
    decided(Endpoint { id: ctx.uuid(), version: 1, spec: spec.clone(), created, modified: None })
}

pub(super) fn update(
    cluster: &Cluster,
    id: &str,
    version: i64,
    spec: &EndpointSpec,
    ctx: &DecisionContext,
) -> Decided {
    let Some(before) = cluster.endpoints.get(id) else {
        let message = format!("error updating Nexus endpoint. endpoint ID {id} not found");
        return Err(Reject::NotFound(message));
    };
    if version != before.version {
        return Err(Reject::FailedPrecondition(format!(
            "nexus endpoint version mismatch. received: {version} expected {}",
            before.version
        )));
    }
    if cluster.endpoint_by_name(&spec.name).is_some_and(|other| other.id != id) {
        return Err(already_registered("updating", &spec.name));
    }
    decided(Endpoint {
        id: id.to_owned(),
        version: before.version + 1,
        spec: spec.clone(),
        created: None,
        modified: Some(ctx.now),
    })
}

pub(super) fn delete(cluster: &Cluster, id: &str) -> Decided {
    if !cluster.endpoints.contains_key(id) {
        return Err(Reject::NotFound(format!("error deleting nexus endpoint with ID: {id}")));
    }
    Ok((vec![Record::EndpointDeleted { id: id.to_owned() }], Reply::Done))
}

type Decided = Result<(Vec<Record>, Reply), Reject>;

fn decided(endpoint: Endpoint) -> Decided {
    Ok((vec![Record::Endpoint(endpoint.clone())], Reply::Endpoint(Box::new(endpoint))))
}

fn already_registered(doing: &str, name: &str) -> Reject {
    Reject::AlreadyExists(format!(
        "error {doing} Nexus endpoint. Endpoint with name {name} already registered"
    ))
}

impl Cluster {
    pub fn endpoint_by_name(&self, name: &str) -> Option<&Arc<Endpoint>> {
        self.endpoint_names.get(name).and_then(|id| self.endpoints.get(id))
    }

    /// The endpoint of an operation: by id, or by name if it was deleted and recreated.
    pub fn endpoint(&self, id: &str, name: &str) -> Option<&Arc<Endpoint>> {
        self.endpoints.get(id).or_else(|| self.endpoint_by_name(name))
    }

    pub(super) fn put_endpoint(&mut self, endpoint: Endpoint) {
        self.drop_endpoint(&endpoint.id.clone());
        self.endpoint_names.insert(endpoint.spec.name.clone(), endpoint.id.clone());
        self.usage.add(&endpoint);
        self.endpoints.insert(endpoint.id.clone(), Arc::new(endpoint));
    }

    pub(super) fn drop_endpoint(&mut self, id: &str) {
        if let Some(endpoint) = self.endpoints.remove(id) {
            self.endpoint_names.remove(&endpoint.spec.name);
            self.usage.remove(Some(&*endpoint));
        }
    }

    /// Converts an endpoint for the API. A purged namespace is shown by its id.
    pub fn shown_endpoint(&self, endpoint: &Endpoint) -> nexus::Endpoint {
        let variant = match &endpoint.spec.target {
            EndpointTarget::Worker { namespace_id, queue } => {
                let namespace = self.namespaces.get(namespace_id);
                Variant::Worker(nexus::endpoint_target::Worker {
                    namespace: namespace.map_or(namespace_id, |namespace| &namespace.name).clone(),
                    task_queue: queue.clone(),
                })
            }
            EndpointTarget::External { url } => {
                Variant::External(nexus::endpoint_target::External { url: url.clone() })
            }
        };
        nexus::Endpoint {
            version: endpoint.version,
            id: endpoint.id.clone(),
            spec: Some(nexus::EndpointSpec {
                name: endpoint.spec.name.clone(),
                description: endpoint.spec.description.clone().map(|description| description.0),
                target: Some(nexus::EndpointTarget { variant: Some(variant) }),
            }),
            created_time: endpoint.created.map(Time::proto),
            last_modified_time: endpoint.modified.map(Time::proto),
            url_prefix: format!("/nexus/endpoints/{}/services", endpoint.id),
        }
    }
}
