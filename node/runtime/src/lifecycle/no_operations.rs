//! The interface of `operations.rs` in a build without the Cargo feature `server`: their configuration is rejected.

use anyhow::{Result, ensure};
use axum::Router;
use everlog_api::Frontend;
use everlog_common::config::Config;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::Node;
use crate::{
    runtime::{context::NodeContext, rpc::Handlers},
    services::erasure::Eraser,
};

pub(super) struct Operations;

impl Operations {
    pub(super) fn check(config: &Config) -> Result<()> {
        ensure!(
            config.backup.target.is_empty() && config.api.http_listen.or(config.ui.listen).is_none(),
            "an embedded node has no backups, HTTP API or Web UI; use `everlog server`"
        );
        Ok(())
    }

    pub(super) fn register(_: &mut Handlers, node: &Node, _: &NodeContext) -> Result<Self> {
        Self::check(&node.config).map(|()| Operations)
    }

    pub(super) fn routes(
        &self,
        _: &Node,
        _: &NodeContext,
        _: &Frontend,
        _: Eraser,
    ) -> Result<(Routes, Router, Router)> {
        Ok(Default::default())
    }

    pub(super) fn schedule_backups(self, _: &Node) -> Result<Option<JoinHandle<()>>> {
        Ok(None)
    }
}
