//! The public API of a node: Temporal's gRPC services, their HTTP transcoding, Nexus over HTTP, and the Web UI.
//!
//! Every call follows the same path:
//!
//! 1. [`grpc::service`] authenticates the caller, reads the message, and admits the call (namespace, task token, rate
//!    limits, quotas).
//! 2. A handler in [`methods`] validates the request, in Temporal's order and with Temporal's error texts.
//! 3. [`route`] finds the leader of the request's shard, and forwards the call if that is another node.
//! 4. On the leader, the handler calls the [`backend`] and encodes the response.
//!
//! There is no generated service trait. A call keeps its encoded request, so it can be forwarded unchanged, and
//! responses with history are assembled from stored bytes. This crate knows nothing about Raft logs, shard tasks or
//! queues; it reaches them only through the traits in [`backend`].

pub mod auth;
pub mod backend;
pub mod call;
pub mod checks;
pub mod grpc;
pub mod http;
pub mod methods;
pub mod nexus;
pub mod proto;
pub mod route;
pub mod shared;
pub mod status;
mod system_endpoint;
pub mod ui;

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod testing;

use std::{path::Path, sync::Arc};

use axum::{
    extract::Request,
    http::{Method, StatusCode, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use everlog_common::{audit, limits::OPEN_REQUEST_BYTES_MAX, tenant::CallBudgets, tls::Remote};
use everlog_engine::base::access::Role;
use everlog_proto::PUBLIC_DESCRIPTORS;
use tonic::{Status, codec::CompressionEncoding, server::NamedService, service::Routes};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};
use tonic_reflection::server::Error as ReflectionError;

pub use self::system_endpoint::SystemEndpoint;
use self::{
    auth::{Authenticator, Requirement},
    backend::Backend,
    checks::{dynamic_config::DynamicConfig, in_flight::InFlightBytes, pages::PageBuffers, quota::Quotas},
    grpc::service::{EventApi, OperatorApi, TestApi, WorkflowApi},
    http::Http,
    proto::{EVENT_SERVICE, OPERATOR_SERVICE, TEST_SERVICE, WORKFLOW_SERVICE},
    shared::{Observer, Shared},
    ui::Ui,
};

const OPERATION_CHARS_MAX: usize = 60;

/// The public API of one node. Cheap to clone.
#[derive(Clone)]
pub struct Frontend {
    shared: Arc<Shared>,
}

impl Frontend {
    pub fn new(
        backend: Backend,
        authenticator: Option<Authenticator>,
        dynamic: Arc<DynamicConfig>,
        quotas: Arc<Quotas>,
        observer: Arc<dyn Observer>,
    ) -> Frontend {
        Frontend {
            shared: Arc::new(Shared {
                calls: CallBudgets::new(backend.node.request_bytes_max()),
                in_flight: InFlightBytes::new(backend.node.request_bytes_max()),
                pages: PageBuffers::new(backend.node.request_bytes_max()),
                backend,
                dynamic,
                observer,
                rates: Default::default(),
                quotas,
                large_requests: Default::default(),
                authenticator,
            }),
        }
    }

    /// Returns the gRPC services of the public port: the API and reflection. The node adds the health service.
    pub fn routes(&self) -> Result<Routes, ReflectionError> {
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
                .with_service_name(WORKFLOW_SERVICE)
                .with_service_name(OPERATOR_SERVICE)
                .with_service_name(EVENT_SERVICE)
                .with_service_name(TEST_SERVICE)
                .with_service_name(<HealthServer<HealthService> as NamedService>::NAME)
        };
        // The official clients compress every request.
        macro_rules! compressed {
            ($service:expr) => {
                $service
                    .accept_compressed(CompressionEncoding::Gzip)
                    .send_compressed(CompressionEncoding::Gzip)
                    .max_decoding_message_size(OPEN_REQUEST_BYTES_MAX)
            };
        }
        let reflecting = Routes::new(compressed!(reflection().build_v1()?))
            .add_service(compressed!(reflection().build_v1alpha()?));
        // A tiny request causes a large response that stays in memory until it is read, so reflection requires a role.
        let reflecting = self.authorize(
            reflecting.into_axum_router(),
            |_| ("ServerReflectionInfo", Requirement::AnyRole),
            |status| status.into_http(),
        );
        Ok(Routes::from(reflecting)
            .add_service(WorkflowApi::public(self.shared.clone()))
            .add_service(OperatorApi::public(self.shared.clone()))
            .add_service(EventApi::public(self.shared.clone()))
            .add_service(TestApi::public(self.shared.clone())))
    }

    pub fn system_endpoint(&self) -> SystemEndpoint {
        SystemEndpoint(Arc::downgrade(&self.shared))
    }

    /// Returns the HTTP API.
    pub fn http(&self) -> axum::Router {
        let http = Http::new(self.shared.clone());
        axum::Router::new().fallback(move |request| http.clone().serve(request))
    }

    /// Returns the Web UI: static files from `assets`, and the API in the form that the UI expects.
    pub fn ui(&self, assets: &Path) -> anyhow::Result<axum::Router> {
        ui::check_variables()?;
        let ui = Ui::new(Http::new(self.shared.clone()), assets).with_login(&self.shared.backend)?;
        Ok(axum::Router::new().fallback(move |request| ui.clone().serve(request)))
    }

    /// Protects operator routes: `GET` requires the cluster-wide `read` role, other methods `admin`.
    pub fn for_operators(&self, routes: axum::Router) -> axum::Router {
        self.authorize(
            routes,
            |head| {
                let role = if head.method == Method::GET { Role::Read } else { Role::Admin };
                (head.uri.path(), Requirement::Role(role))
            },
            |status| {
                let code = match status.code() {
                    tonic::Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
                    _ => StatusCode::FORBIDDEN,
                };
                (code, status.message().to_owned()).into_response()
            },
        )
    }

    /// Adds authorization to `routes`. `operation` returns a request's name for the audit log, and its required role.
    fn authorize(
        &self,
        routes: axum::Router,
        operation: fn(&Parts) -> (&str, Requirement),
        rejection: fn(Status) -> Response,
    ) -> axum::Router {
        let shared = self.shared.clone();
        routes.route_layer(middleware::from_fn(move |request: Request, next: Next| {
            let (shared, (head, body)) = (shared.clone(), request.into_parts());
            let (name, requirement) = operation(&head);
            let name: String = name.chars().take(OPERATION_CHARS_MAX).collect();
            async move {
                let remote = Remote::of(&head.extensions);
                let caller = shared.authenticate(&name, requirement, &head.headers, &remote).await;
                match caller.and_then(|caller| caller.check(&shared.backend, requirement, None)) {
                    Ok(audited) => audit::on_behalf(audited, next.run(Request::from_parts(head, body))).await,
                    Err(status) => rejection(status),
                }
            }
        }))
    }

    /// Returns the services for calls that peers forward. They skip authorization, so clients must not reach them.
    pub fn forwarded_routes(&self) -> Routes {
        let mut routes = Routes::builder();
        routes
            .add_service(WorkflowApi::forwarded(self.shared.clone()))
            .add_service(OperatorApi::forwarded(self.shared.clone()));
        routes.routes()
    }
}
