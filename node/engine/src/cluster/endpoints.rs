//! Nexus endpoints: cluster-wide names that route operations to their handlers.
//!
//! Workflows refer to an endpoint by name. Its target may change while operations are in flight.
//! The API layer validates endpoint specs.

use everlog_state::base::reject::Reject;

use super::{Cluster, Record, Reply};
use crate::base::context::DecisionContext;
pub use everlog_state::cluster::endpoints::{Endpoint, EndpointSpec, EndpointTarget};

/// Maximum number of endpoints. Each costs memory on every node. A further one gets
/// `FAILED_PRECONDITION`.
pub const ENDPOINTS_MAX: usize = 10_000;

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
