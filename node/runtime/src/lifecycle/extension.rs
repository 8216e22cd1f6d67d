//! The traits through which `everlog-server` extends the runtime. An embedded node has no
//! extension.

use std::sync::Arc;

use anyhow::Result;
use everlog_api::{
    Frontend,
    auth::Authenticator,
    backend::Archive,
    checks::{addresses::UrlChecker, dynamic_config::DynamicConfig},
};
use everlog_common::config::{Config, Mode};

use super::{
    ExitError, Node,
    ports::{PortRoutes, Protocols},
    supervisor::Supervisor,
};
use crate::{
    drivers::{context::NodeContext, nexus::call::OutboundHttp, rpc::Handlers},
    services::erasure::Eraser,
};

/// The parts of a server that an embedded node leaves out.
pub trait Extension: Protocols {
    /// Validates the settings of these parts.
    fn check(&self, config: &Config) -> Result<()>;

    /// Returns `None` if authorization is off.
    fn authenticator(&self, config: &Config) -> Result<Option<Authenticator>>;

    fn url_checker(&self) -> Box<dyn UrlChecker>;

    fn outbound_http(&self, dynamic: Arc<DynamicConfig>) -> Arc<dyn OutboundHttp>;

    /// Registers RPC handlers, before the shards start.
    fn register(
        &self,
        handlers: &mut Handlers,
        node: &Node,
        context: &NodeContext,
    ) -> Box<dyn Operations>;
}

/// The services of an [`Extension`] on one node.
pub trait Operations {
    fn archive(&self) -> Arc<dyn Archive>;

    /// Returns all routes except the gRPC services of `frontend`.
    fn routes(&self, frontend: &Frontend, eraser: Eraser) -> Result<PortRoutes>;

    fn spawn_tasks(&self, tasks: &mut Supervisor<'static>) -> Result<()>;
}

/// Rejects the settings that need an extension, so that none is silently ignored.
pub(super) fn check_not_needed(config: &Config) -> Result<(), ExitError> {
    if [&config.api.tls, &config.metrics.tls, &config.peer.tls].into_iter().any(Option::is_some) {
        return Err(ExitError::NeedsServer { feature: "TLS" });
    }
    if config.auth.as_ref().is_some_and(|auth| auth.mode != Mode::Off) {
        return Err(ExitError::NeedsServer { feature: "authentication" });
    }
    if !config.backup.target.is_empty() || config.api.http_listen.or(config.ui.listen).is_some() {
        return Err(ExitError::NeedsServer { feature: "backups, HTTP API or Web UI" });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_a_server_need_an_extension() {
        check_not_needed(&Config::default()).unwrap();
        for setting in [
            "peer.tls = { certificate = 'a', key = 'b' }",
            "auth.mode = 'required'",
            "backup.target = 'backups'",
            "ui.listen = '127.0.0.1:1'",
        ] {
            assert!(check_not_needed(&toml::from_str(setting).unwrap()).is_err(), "{setting}");
        }
    }
}
