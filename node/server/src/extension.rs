//! Wiring of the parts that an embedded node leaves out: operator commands, backups, the HTTP API and the Web UI.

use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use everlog_api::{Frontend, ui};
use everlog_common::config::Config;
use everlog_proto::cluster::{diagnostics_server::DiagnosticsServer, operator_server::OperatorServer};
use everlog_raft::transport;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::Node;
use crate::{
    admin::{
        backup::{Backups, schedule, target::Target},
        console::{self, Console},
        diagnostics::Diagnostics,
        import,
        operator::Operator,
        quarantine,
    },
    runtime::{context::NodeContext, rpc::Handlers},
    services::erasure::Eraser,
};

pub(super) struct Operations {
    backups: Arc<Backups>,
}

impl Operations {
    pub(super) fn check(config: &Config) -> Result<()> {
        Target::new(&config.backup.target, &config.encryption)?;
        if config.ui.listen.is_some() {
            ui::check_variables()?;
        }
        Ok(())
    }

    pub(super) fn register(handlers: &mut Handlers, node: &Node, context: &NodeContext) -> Result<Self> {
        let backups = Arc::new(Backups::new(context.clone(), node.config.clone(), handlers));
        console::register(handlers, context, &backups);
        import::register(handlers, context);
        quarantine::register(handlers, context);
        Ok(Operations { backups })
    }

    /// Returns the operator commands, the HTTP API and the Web UI.
    pub(super) fn routes(
        &self,
        node: &Node,
        context: &NodeContext,
        frontend: &Frontend,
        eraser: Eraser,
    ) -> Result<(Routes, Router, Router)> {
        let backups = self.backups.clone();
        let console =
            Console { context: context.clone(), admin: node.admin.clone(), backups: backups.clone() };
        let operator =
            Operator { context: context.clone(), backups, eraser, disk_space: node.disk_space.clone() };
        let operator = OperatorServer::new(operator).max_decoding_message_size(transport::MESSAGE_BYTES_MAX);
        let diagnostics = Diagnostics {
            context: context.clone(),
            config: node.config.clone(),
            metrics: node.metrics.clone(),
        };
        let ui = match node.config.ui.listen {
            Some(_) => frontend.ui(&node.config.ui.assets)?.merge(console::routes(console, frontend)),
            None => Router::new(),
        };
        Ok((Routes::new(operator).add_service(DiagnosticsServer::new(diagnostics)), frontend.http(), ui))
    }

    /// Starts the scheduled backups, if they have a target.
    pub(super) fn schedule_backups(self, node: &Node) -> Result<Option<JoinHandle<()>>> {
        if node.config.backup.target.is_empty() {
            return Ok(None);
        }
        let target = Target::new(&node.config.backup.target, &node.config.encryption)?;
        Ok(Some(tokio::spawn(schedule::run(self.backups, target, node.metrics.clone()))))
    }
}
