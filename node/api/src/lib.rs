//! The public API: gRPC in, one question to the right place, gRPC out.
//!
//! Every call takes the same way. [`grpc::service`] reads the message, admits it (namespace, token, rate) and
//! hands it to its handler; the handler validates in the order and with the words of Temporal,
//! and asks the [`backend::Backend`], here or, through [`crate::route`], where the key lives. There is
//! no trait with a method for each call in between: a call stays bytes until its handler decodes it, so
//! it can be forwarded as it came, and an answer with history is put together from stored bytes.
//!
//! What is deliberately absent: the log, actors, queues. The frontend doesn't know what a log is.

pub mod auth;
pub mod backend;
pub mod call;
pub mod checks;
pub mod grpc;
pub mod http;
pub mod methods;
pub mod nexus;
pub mod route;
pub mod status;
pub mod ui;

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod testing;

use std::{path::Path, sync::Arc, time::Duration};

use self::http::Http;
pub use self::methods::system_endpoint::SystemEndpoint;
use auth::{Authenticator, Caller, Need};
use axum::{
    extract::Request,
    http::{Method, StatusCode, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use backend::{Backend, Namespace};
use checks::dynamic_config::{ApiLimits, DynamicConfig};
use checks::{quota::Quotas, rate::RateLimits};
use everlog_common::{audit, limits::OPEN_REQUEST_BYTES_MAX, tls::Remote};
use everlog_engine::base::access::Role;
use everlog_proto::PUBLIC_DESCRIPTORS;
use grpc::held::{HeldBytes, Turns};
use grpc::service::{
    EVENT_SERVICE, EventApi, OPERATOR_SERVICE, OperatorApi, TEST_SERVICE, TestApi, WORKFLOW_SERVICE,
    WorkflowApi,
};
use tonic::{Status, codec::CompressionEncoding, server::NamedService, service::Routes};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};
use tonic_reflection::server::Error as ReflectionError;
use ui::Ui;

const OPERATION_CHARS_MAX: usize = 60;

/// Counts and times the calls. The figures are `service_requests`, `service_latency` and
/// `service_error_with_type`, by operation.
pub trait Observer: Send + Sync + 'static {
    fn began(&self, operation: &'static str);
    /// `error` is the name of the gRPC code, if the call failed.
    fn ended(&self, operation: &'static str, took: Duration, error: Option<&'static str>);
}

/// An observer that sees nothing.
pub struct NoObserver;

impl Observer for NoObserver {
    fn began(&self, _operation: &'static str) {}
    fn ended(&self, _operation: &'static str, _took: Duration, _error: Option<&'static str>) {}
}

/// What all calls share.
pub struct Shared {
    pub backend: Arc<dyn Backend>,
    pub dynamic: Arc<DynamicConfig>,
    pub observer: Arc<dyn Observer>,
    pub rates: RateLimits,
    pub quotas: Quotas,
    pub authenticator: Option<Authenticator>,
    pub held: HeldBytes,
    pub turns: Turns,
}

impl Shared {
    pub fn api(&self, namespace: &str) -> &ApiLimits {
        self.dynamic.api(namespace)
    }

    pub fn signer(&self) -> auth::signature::Signer {
        auth::signature::Signer::of(&self.backend.cluster_state())
    }

    /// Brings this node's view of the cluster up to date.
    pub async fn refresh(&self) -> Result<(), Status> {
        self.backend.refresh_cluster().await.map_err(|error| route::Failure::from(error).into_status())
    }

    /// A namespace by its name. One that this node has not heard of may be new, so the cluster is asked.
    pub async fn namespace(&self, name: &str) -> Result<Arc<Namespace>, Status> {
        if let Some(namespace) = self.backend.namespace(name) {
            return Ok(namespace);
        }
        self.refresh().await?;
        self.backend.namespace(name).ok_or_else(|| status::namespace_not_found(name))
    }

    pub async fn namespace_by_id(&self, id: &str) -> Result<Arc<Namespace>, Status> {
        if let Some(namespace) = self.backend.namespace_by_id(id) {
            return Ok(namespace);
        }
        self.refresh().await?;
        self.backend.namespace_by_id(id).ok_or_else(|| status::namespace_not_found(id))
    }
}

/// The public API of one node. A cheap handle.
#[derive(Clone)]
pub struct Frontend {
    shared: Arc<Shared>,
}

impl Frontend {
    pub fn new(
        backend: Arc<dyn Backend>,
        authenticator: Option<Authenticator>,
        dynamic: Arc<DynamicConfig>,
        observer: Arc<dyn Observer>,
    ) -> Frontend {
        let (rates, held) = (RateLimits::default(), HeldBytes::default());
        Frontend {
            shared: Arc::new(Shared {
                backend,
                dynamic,
                observer,
                rates,
                quotas: Quotas::default(),
                held,
                turns: Turns::default(),
                authenticator,
            }),
        }
    }

    /// The services of the public port: the API and reflection. Health is the node's own.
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
        // Official clients compress whatever they send.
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
        // A few bytes ask for a large answer, which waits in memory until it is read: that is not for strangers.
        let reflecting = self.authorize(
            reflecting.into_axum_router(),
            |_| ("ServerReflectionInfo", Need::AnyRole),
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

    /// The API over HTTP with JSON.
    pub fn http(&self) -> axum::Router {
        let http = Http::new(self.shared.clone());
        axum::Router::new().fallback(move |request| http.clone().serve(request))
    }

    /// The Web UI: its files from a directory, and the API as it expects it.
    pub fn ui(&self, assets: &Path) -> anyhow::Result<axum::Router> {
        let ui = Ui::new(Http::new(self.shared.clone()), assets).with_login()?;
        Ok(axum::Router::new().fallback(move |request| ui.clone().serve(request)))
    }

    /// Lets only readers of the whole cluster get these routes, and only its admins do more.
    pub fn for_operators(&self, routes: axum::Router) -> axum::Router {
        self.authorize(
            routes,
            |head| {
                let role = if head.method == Method::GET { Role::Read } else { Role::Admin };
                (head.uri.path(), Need::Role(role))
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

    /// Checks the caller's role before these routes. `operation` names a request, and says what it needs.
    fn authorize(
        &self,
        routes: axum::Router,
        operation: fn(&Parts) -> (&str, Need),
        rejection: fn(Status) -> Response,
    ) -> axum::Router {
        let shared = self.shared.clone();
        routes.route_layer(middleware::from_fn(move |request: Request, next: Next| {
            let (shared, (head, body)) = (shared.clone(), request.into_parts());
            let (name, need) = operation(&head);
            let name: String = name.chars().take(OPERATION_CHARS_MAX).collect();
            async move {
                let remote = Remote::of(&head.extensions);
                let caller = Caller::authenticate(&shared, &name, need, &head.headers, &remote).await;
                match caller.and_then(|caller| caller.check(&shared, need, None)) {
                    Ok(attempt) => audit::on_behalf(attempt, next.run(Request::from_parts(head, body))).await,
                    Err(status) => rejection(status),
                }
            }
        }))
    }

    /// The services for calls that other nodes forward. They must not be reachable by clients.
    pub fn forwarded_routes(&self) -> Routes {
        let mut routes = Routes::builder();
        routes
            .add_service(WorkflowApi::forwarded(self.shared.clone()))
            .add_service(OperatorApi::forwarded(self.shared.clone()));
        routes.routes()
    }
}
