//! The routes that an embedded node leaves out: gRPC reflection, the HTTP API and the Web UI.

use std::path::Path;

use axum::{
    extract::Request,
    http::{Method, StatusCode, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
};
use everlog_api::{
    Frontend,
    auth::Requirement,
    proto::{EVENT_SERVICE, INSPECT_SERVICE, OPERATOR_SERVICE, TEST_SERVICE, WORKFLOW_SERVICE},
};
use everlog_common::{audit, message_sizes::OPEN_REQUEST_BYTES_MAX, remote::Remote};
use everlog_proto::PUBLIC_DESCRIPTORS;
use everlog_types::access::Role;
use tonic::{Status, codec::CompressionEncoding, server::NamedService, service::Routes};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};

use crate::{
    http::Http,
    ui::{self, Ui},
};

const OPERATION_CHARS_MAX: usize = 60;

pub(crate) fn reflection(frontend: &Frontend) -> anyhow::Result<Routes> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(PUBLIC_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(WORKFLOW_SERVICE)
            .with_service_name(OPERATOR_SERVICE)
            .with_service_name(EVENT_SERVICE)
            .with_service_name(INSPECT_SERVICE)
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
    // A tiny request causes a large response that stays in memory until it is read, so reflection
    // requires a role.
    let reflecting = authorize(
        frontend,
        reflecting.into_axum_router(),
        |_| ("ServerReflectionInfo", Requirement::AnyRole),
        |status| status.into_http(),
    );
    Ok(Routes::from(reflecting))
}

/// Returns the HTTP API.
pub(crate) fn http(frontend: &Frontend) -> axum::Router {
    let http = Http::new(frontend.shared().clone());
    axum::Router::new().fallback(move |request| http.clone().serve(request))
}

/// Returns the Web UI: static files from `assets`, and the API in the form that the UI expects.
pub(crate) fn ui(frontend: &Frontend, assets: &Path) -> anyhow::Result<axum::Router> {
    ui::check_variables()?;
    let ui = Ui::new(Http::new(frontend.shared().clone()), assets);
    #[cfg(feature = "oidc")]
    let ui = ui.with_login(&frontend.shared().backend)?;
    Ok(axum::Router::new().fallback(move |request| ui.clone().serve(request)))
}

/// Protects operator routes: `GET` requires the cluster-wide `read` role, other methods `admin`.
pub(crate) fn for_operators(frontend: &Frontend, routes: axum::Router) -> axum::Router {
    authorize(
        frontend,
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

/// Adds authorization to `routes`. `operation` returns a request's name for the audit log, and its
/// required role.
fn authorize(
    frontend: &Frontend,
    routes: axum::Router,
    operation: fn(&Parts) -> (&str, Requirement),
    rejection: fn(Status) -> Response,
) -> axum::Router {
    let shared = frontend.shared().clone();
    routes.route_layer(middleware::from_fn(move |request: Request, next: Next| {
        let shared = shared.clone();
        let (head, body) = request.into_parts();
        let (name, requirement) = operation(&head);
        let name: String = name.chars().take(OPERATION_CHARS_MAX).collect();

        async move {
            let remote = Remote::of(&head.extensions);
            let caller = shared.authenticate(&name, requirement, &head.headers, &remote).await;
            let checked = caller.and_then(|it| it.check(&shared.backend, requirement, None));
            match shared.recorded(checked).await {
                Ok(audited) => {
                    audit::on_behalf(audited, next.run(Request::from_parts(head, body))).await
                }
                Err(status) => rejection(status),
            }
        }
    }))
}
