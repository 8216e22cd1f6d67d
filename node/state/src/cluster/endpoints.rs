//! Nexus endpoints.

use std::sync::Arc;

use everlog_proto::api::{
    common::v1::Payload,
    nexus::v1::{self as nexus, endpoint_target::Variant},
};
use everlog_types::{id::NamespaceId, time::Time};
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::base::codec::Proto;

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
    Worker { namespace_id: NamespaceId, queue: String },
    /// An external server, called over HTTP.
    External { url: String },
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
                    namespace: namespace
                        .map_or(namespace_id.as_str(), |namespace| &namespace.name)
                        .to_owned(),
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
