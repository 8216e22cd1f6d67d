//! State shared by all calls on one node: the backend, the configuration, and the limiters.

use std::{sync::Arc, time::Duration};

use everlog_common::tls::Remote;
use everlog_engine::cluster::{Cluster, Namespace};
use http::HeaderMap;
use tonic::Status;

use crate::{
    auth::{Authenticator, Caller, Requirement, signature::Signer},
    backend::Backend,
    checks::{
        dynamic_config::{ApiLimits, DynamicConfig},
        in_flight::{InFlightBytes, LargeRequestLimiter},
        pages::PageBuffers,
        quota::Quotas,
        rate::RateLimits,
    },
    status,
};

/// Receives the start and end of each call, for `service_requests`, `service_latency` and the error metrics.
pub trait Observer: Send + Sync + 'static {
    fn began(&self, operation: &'static str);
    /// `error` is the name of the gRPC code, if the call failed.
    fn ended(&self, operation: &'static str, took: Duration, error: Option<&'static str>);
}

/// An observer that records nothing.
pub struct NoObserver;

impl Observer for NoObserver {
    fn began(&self, _operation: &'static str) {}
    fn ended(&self, _operation: &'static str, _took: Duration, _error: Option<&'static str>) {}
}

/// The state that all calls on one node share.
pub struct Shared {
    pub backend: Backend,
    pub dynamic: Arc<DynamicConfig>,
    pub observer: Arc<dyn Observer>,
    pub rates: RateLimits,
    pub quotas: Quotas,
    pub authenticator: Option<Authenticator>,
    pub in_flight: InFlightBytes,
    pub large_requests: LargeRequestLimiter,
    pub pages: PageBuffers,
}

impl Shared {
    pub fn api(&self, namespace: &str) -> &ApiLimits {
        self.dynamic.api(namespace)
    }

    /// Returns this node's copy of the cluster state, which may be stale.
    pub fn cluster(&self) -> Arc<Cluster> {
        self.backend.metadata.state()
    }

    /// Identifies the caller of a request; see [`Caller::authenticate`].
    pub async fn authenticate(
        &self,
        operation: &str,
        requirement: Requirement,
        headers: &HeaderMap,
        remote: &Remote,
    ) -> Result<Caller, Status> {
        Caller::authenticate(
            self.authenticator.as_ref(),
            &self.backend,
            operation,
            requirement,
            headers,
            remote,
        )
        .await
    }

    pub fn signer(&self) -> Signer {
        Signer::of(&self.cluster())
    }

    /// Brings this node's copy of the cluster state up to date.
    pub async fn refresh(&self) -> Result<(), Status> {
        self.backend.metadata.refresh().await.map_err(Status::from)
    }

    /// Looks up a namespace by name. If it is missing or soft-deleted, the cluster state is refreshed first, because
    /// it may just have been registered or restored.
    pub async fn namespace(&self, name: &str) -> Result<Arc<Namespace>, Status> {
        if let Ok(namespace) = self.cluster().namespace(name)
            && !namespace.is_soft_deleted()
        {
            return Ok(namespace.clone());
        }
        self.refresh().await?;
        self.cluster().namespace(name).cloned().map_err(status::of_reject)
    }

    pub async fn namespace_by_id(&self, id: &str) -> Result<Arc<Namespace>, Status> {
        if let Ok(namespace) = self.cluster().namespace_by_id(id)
            && !namespace.is_soft_deleted()
        {
            return Ok(namespace.clone());
        }
        self.refresh().await?;
        self.cluster().namespace_by_id(id).cloned().map_err(status::of_reject)
    }
}
