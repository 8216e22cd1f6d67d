//! State shared by all calls on one node: the backend, the configuration, and admission control.

use std::{sync::Arc, time::Duration};

use everlog_common::time_skipping::{Awaited, Wait};
use everlog_common::{remote::Remote, tenant::Tenant};
use everlog_engine::cluster::{Cluster, Namespace, Request, custom_attributes};
use everlog_proto::api::workflowservice::v1::RegisterNamespaceRequest;
use everlog_state::base::{codec::Proto, reject::Reject};
use everlog_types::{access::Role, id::NamespaceId, time::proto_duration};
use http::HeaderMap;
use tonic::Status;

use crate::{
    admission::Admission,
    auth::{Authenticator, Caller, Requirement, signature::Signer},
    backend::{Archive, Backend, CallError, DEFAULT_NAMESPACE},
    checks::{
        addresses::{NO_HTTP, UrlChecker},
        dynamic_config::{ApiLimits, DynamicConfig},
    },
    status,
};

/// Long enough to outlast an election in shard 0.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// Receives the start and end of each call, for `service_requests`, `service_latency` and the error
/// metrics.
pub trait Observer: Send + Sync + 'static {
    fn began(&self, call: CallLabels<'_>);
    fn ended(&self, call: CallLabels<'_>, took: Duration, error: Option<&Status>);
}

/// The properties of a call by which it is counted.
#[derive(Clone, Copy, Debug)]
pub struct CallLabels<'a> {
    /// `/package.Service/Name`
    pub path: &'static str,
    pub operation: &'static str,
    /// The namespace that the request names, if it exists and the caller has a role in it.
    pub namespace: Option<&'a str>,
}

/// An observer that records nothing.
pub struct NoObserver;

impl Observer for NoObserver {
    fn began(&self, _call: CallLabels<'_>) {}
    fn ended(&self, _call: CallLabels<'_>, _took: Duration, _error: Option<&Status>) {}
}

/// The state that all calls on one node share.
pub struct Shared {
    pub backend: Backend,
    pub dynamic: Arc<DynamicConfig>,
    pub observer: Arc<dyn Observer>,
    pub admission: Admission,
    pub authenticator: Option<Authenticator>,
    pub(crate) url_checker: Option<Box<dyn UrlChecker>>,
    pub(crate) archive: Option<Arc<dyn Archive>>,
}

impl Shared {
    pub fn api(&self, namespace: &str) -> Arc<ApiLimits> {
        self.dynamic.api(namespace)
    }

    /// Holds a call back while a starting node may have outdated settings.
    pub async fn wait_for_settings(&self) -> Result<(), Status> {
        if self.dynamic.is_loaded() {
            return Ok(());
        }
        let loaded = Box::pin(tokio::time::timeout(SETTINGS_TIMEOUT, self.dynamic.loaded()));
        loaded.await.map_err(|_| Status::unavailable(status::NO_LEADER))
    }

    /// Returns this node's copy of the cluster state, which may be stale.
    pub fn cluster(&self) -> Arc<Cluster> {
        self.backend.metadata.state()
    }

    /// Identifies the caller of a request (see [`Caller::authenticate`]), and charges the call and
    /// its connection.
    pub async fn authenticate(
        &self,
        operation: &str,
        requirement: Requirement,
        headers: &HeaderMap,
        remote: &Remote,
    ) -> Result<Caller, Status> {
        let caller = Caller::authenticate(
            self.authenticator.as_ref(),
            &self.backend,
            operation,
            requirement,
            headers,
            remote,
        )
        .await;
        let caller = self.recorded(caller).await?;

        // A stream is authenticated again for each page.
        if remote.call_permits.tenant().is_none() {
            let tenant = caller.tenant();
            if tenant != Some(Tenant::Unauthenticated) {
                // Without roles, connections have no tenant, and the method identifies an
                // administrator.
                remote
                    .connection_permit
                    .accept(tenant.as_ref().unwrap_or(&Tenant::Administrator))?;
                let is_admin = requirement == Requirement::Role(Role::Admin);
                let by_method = if is_admin { Tenant::Administrator } else { Tenant::Unnamed };
                remote.call_permits.charge(&tenant.unwrap_or(by_method), &self.admission.calls)?;
            }
        }
        Ok(caller)
    }

    /// Holds back a denial until its audit record is stored.
    pub async fn recorded<T>(&self, outcome: Result<T, Status>) -> Result<T, Status> {
        if outcome.as_ref().is_err_and(|status| status.code() == tonic::Code::PermissionDenied) {
            self.backend.node.audit_stored().await;
        }
        outcome
    }

    /// Returns the tenant of a call, and moves its permits there. That is `namespace`, if the
    /// caller has a role in it. `namespace` is empty while it is unknown, and `client` is `None`
    /// for a forwarded call.
    pub fn tenant(
        &self,
        caller: &Caller,
        client: Option<&Remote>,
        namespace: &str,
    ) -> Result<Tenant, Status> {
        let charged = client.and_then(|client| client.call_permits.tenant());
        let tenant = charged.or_else(|| caller.tenant()).unwrap_or(Tenant::Unnamed);

        let stays =
            tenant == Tenant::Administrator || namespace.is_empty() || !caller.may_read(namespace);
        if stays || self.cluster().namespace(namespace).is_err() {
            return Ok(tenant);
        }

        let tenant = Tenant::named(namespace);
        if let Some(client) = client {
            client.call_permits.charge(&tenant, &self.admission.calls)?;
        }
        Ok(tenant)
    }

    /// Runs `wait`, unless the caller loses `requirement` in `namespace` first.
    pub async fn until_revoked<T>(
        &self,
        caller: &Caller,
        requirement: Requirement,
        namespace: &str,
        wait: impl Future<Output = T>,
    ) -> Result<T, Status> {
        let revoked =
            caller.revoked(self.authenticator.as_ref(), &self.backend, requirement, namespace);
        tokio::select! {
            biased;
            denial = revoked => Err(denial),
            done = wait => Ok(done),
        }
    }

    /// Fails on a node that cannot send requests to URLs.
    pub(crate) fn url_checker(&self) -> Result<&dyn UrlChecker, String> {
        self.url_checker.as_deref().ok_or_else(|| NO_HTTP.to_owned())
    }

    pub fn signer(&self) -> Signer {
        Signer::of(&self.cluster())
    }

    /// Brings this node's copy of the cluster state up to date.
    pub async fn refresh(&self) -> Result<(), Status> {
        self.backend.metadata.refresh().await.map_err(Status::from)
    }

    /// Looks up a namespace by name. If it is missing or suspended, the cluster state is refreshed
    /// first, because it may just have been registered, restored or activated.
    pub async fn namespace(&self, name: &str) -> Result<Arc<Namespace>, Status> {
        if let Ok(namespace) = self.cluster().namespace(name)
            && !namespace.is_suspended()
        {
            return Ok(namespace.clone());
        }

        self.refresh().await?;
        if self.is_test_server()
            && name != DEFAULT_NAMESPACE
            && self.cluster().namespace(name).is_err()
        {
            Box::pin(self.register_like_default(name)).await?;
        }
        self.cluster().namespace(name).cloned().map_err(status::of_reject)
    }

    /// Whether this node stands in for Temporal's test server, on which every namespace exists, and
    /// all have the same search attributes.
    pub(crate) fn is_test_server(&self) -> bool {
        self.backend.node.time_skipping().is_some_and(|time| time.replaces_test_server())
    }

    /// On a test server, lets time be skipped until the guard is dropped or the outcome exists.
    pub(crate) fn await_result(&self, wait: impl FnOnce() -> Wait) -> Option<Awaited<'_>> {
        self.backend.node.time_skipping().map(|time| time.await_result(wait()))
    }

    /// Registers a namespace with the retention period and the search attributes of the default
    /// one.
    async fn register_like_default(&self, name: &str) -> Result<(), Status> {
        let default =
            self.cluster().namespace(DEFAULT_NAMESPACE).cloned().map_err(status::of_reject)?;
        let register = RegisterNamespaceRequest {
            namespace: name.to_owned(),
            workflow_execution_retention_period: Some(proto_duration(default.retention)),
            ..Default::default()
        };
        match self.backend.metadata.change(Request::RegisterNamespace(Proto(register))).await {
            Ok(_) | Err(CallError::Reject(Reject::NamespaceAlreadyExists(_))) => {}
            Err(error) => return Err(error.into()),
        }

        let attributes = custom_attributes(&default)
            .into_iter()
            .map(|(name, kind)| (name, kind.api()))
            .collect();
        self.backend
            .metadata
            .change(Request::AddSearchAttributes { namespace: name.to_owned(), attributes })
            .await?;
        Ok(())
    }

    pub async fn namespace_by_id(&self, id: &NamespaceId) -> Result<Arc<Namespace>, Status> {
        if let Ok(namespace) = self.cluster().namespace_by_id(id)
            && !namespace.is_suspended()
        {
            return Ok(namespace.clone());
        }

        self.refresh().await?;
        self.cluster().namespace_by_id(id).cloned().map_err(status::of_reject)
    }
}
