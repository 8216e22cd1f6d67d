//! The public API of a node: Temporal's gRPC services. `everlog-server` adds HTTP and the Web UI on
//! top of it.
//!
//! Every call follows the same path:
//!
//! 1. [`grpc::service`] authenticates the caller, reads the message, resolves its namespace, and
//!    passes the call through [`admission`].
//! 2. A handler in [`methods`] validates the request, in Temporal's order and with Temporal's error
//!    texts.
//! 3. [`route`] finds the leader of the request's shard, and forwards the call if that is another
//!    node.
//! 4. On the leader, the handler calls the [`backend`] and encodes the response.
//!
//! There is no generated service trait. A call keeps its encoded request, so it can be forwarded
//! unchanged, and responses with history are assembled from stored bytes. This crate knows nothing
//! about Raft logs, shard tasks or queues; it reaches them only through the traits in [`backend`].

pub mod admission;
pub mod auth;
pub mod backend;
pub mod call;
pub mod checks;
pub mod delivery;
pub mod grpc;
mod lease;
pub mod methods;
pub mod nexus;
pub mod proto;
pub mod replay;
pub mod route;
pub mod shared;
pub mod status;
mod system_endpoint;

#[cfg(test)]
mod scenarios;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::sync::Arc;

use tonic::service::Routes;

pub use self::system_endpoint::SystemEndpoint;
use self::{
    admission::{Admission, quota::Quotas},
    auth::Authenticator,
    backend::{Archive, Backend},
    checks::{addresses::UrlChecker, dynamic_config::DynamicConfig},
    grpc::service::{EventApi, InspectApi, OperatorApi, TestApi, WorkflowApi},
    shared::{Observer, Shared},
};

/// The public API of one node. Cheap to clone.
#[derive(Clone)]
pub struct Frontend {
    shared: Arc<Shared>,
}

impl Frontend {
    pub fn new(
        backend: Backend,
        authenticator: Option<Authenticator>,
        url_checker: Option<Box<dyn UrlChecker>>,
        archive: Option<Arc<dyn Archive>>,
        dynamic: Arc<DynamicConfig>,
        quotas: Arc<Quotas>,
        observer: Arc<dyn Observer>,
    ) -> Frontend {
        Frontend {
            shared: Arc::new(Shared {
                admission: Admission::new(backend.clone(), dynamic.clone(), quotas),
                backend,
                dynamic,
                observer,
                authenticator,
                url_checker,
                archive,
            }),
        }
    }

    /// The state that the calls of all protocols share.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Adds the gRPC services of the public port to `routes`.
    pub fn add_services(&self, routes: Routes) -> Routes {
        routes
            .add_service(WorkflowApi::new(self.shared.clone()))
            .add_service(OperatorApi::new(self.shared.clone()))
            .add_service(EventApi::new(self.shared.clone()))
            .add_service(InspectApi::new(self.shared.clone()))
            .add_service(TestApi::new(self.shared.clone()))
    }

    pub fn system_endpoint(&self) -> SystemEndpoint {
        SystemEndpoint(Arc::downgrade(&self.shared))
    }
}
