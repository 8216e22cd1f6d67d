//! Wiring: implements the runtime's extension traits with the modules of this crate.

use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use everlog_api::{
    Frontend,
    auth::Authenticator,
    backend::Archive,
    checks::{addresses::UrlChecker, dynamic_config::DynamicConfig},
};
use everlog_common::config::Config;
use everlog_proto::cluster::{
    diagnostics_server::DiagnosticsServer, operator_server::OperatorServer,
};
use everlog_raft::transport;
use everlog_runtime::{
    drivers::{context::NodeContext, nexus::call::OutboundHttp, rpc::Handlers},
    lifecycle::{
        Node,
        application::Everlog,
        extension::{Extension, Operations},
        ports::{HttpPort, PortRoutes, PortsTls, Protocols},
        supervisor::Supervisor,
    },
    services::erasure::Eraser,
};
use futures::future::BoxFuture;
use tonic::service::Routes;

use crate::{
    admin::{
        backup::{Backups, schedule, target::Target},
        console::{self, Console},
        diagnostics::Diagnostics,
        import,
        operator::Operator,
        quarantine,
    },
    archive::{self, Archives},
    jwt, listener,
    outbound::External,
    tls, ui,
    urls::Urls,
    web,
};

/// Returns the application of `everlog server`: that of the runtime, with everything in this crate.
pub fn application() -> Everlog {
    Everlog::default().with_extension(Arc::new(Server))
}

struct Server;

impl Protocols for Server {
    fn load_tls(&self, config: &Config) -> Result<PortsTls> {
        tls::of_ports(config)
    }

    fn serve_http(&self, port: HttpPort) -> BoxFuture<'static, ()> {
        Box::pin(listener::serve(port))
    }
}

impl Extension for Server {
    fn check(&self, config: &Config) -> Result<()> {
        Target::new(&config.backup.target, &config.encryption)?;
        if config.ui.listen.is_some() {
            ui::check_variables()?;
        }
        tls::of_ports(config)?;
        self.authenticator(config)?;
        Ok(())
    }

    fn authenticator(&self, config: &Config) -> Result<Option<Authenticator>> {
        jwt::authenticator(config.auth.as_ref())
    }

    fn url_checker(&self) -> Box<dyn UrlChecker> {
        Box::new(Urls)
    }

    fn outbound_http(&self, dynamic: Arc<DynamicConfig>) -> Arc<dyn OutboundHttp> {
        Arc::new(External::new(dynamic))
    }

    fn register(
        &self,
        handlers: &mut Handlers,
        node: &Node,
        context: &NodeContext,
    ) -> Box<dyn Operations> {
        let backups = Arc::new(Backups::new(context.clone(), node.config.clone(), handlers));
        console::register(handlers, node, context, &backups);
        import::register(handlers, context);
        quarantine::register(handlers, context);
        let archives = Arc::new(Archives::new(context.clone(), node.dir.is_encrypted()));
        archive::register(handlers, &archives);
        Box::new(ServerOperations {
            node: node.clone(),
            context: context.clone(),
            backups,
            archives,
        })
    }
}

struct ServerOperations {
    node: Node,
    context: NodeContext,
    backups: Arc<Backups>,
    archives: Arc<Archives>,
}

impl Operations for ServerOperations {
    fn archive(&self) -> Arc<dyn Archive> {
        self.archives.clone()
    }

    fn routes(&self, frontend: &Frontend, eraser: Eraser) -> Result<PortRoutes> {
        let ServerOperations { node, context, backups, archives } = self;
        let console = Console {
            context: context.clone(),
            admin: node.admin.clone(),
            backups: backups.clone(),
        };
        let operator = Operator {
            context: context.clone(),
            backups: backups.clone(),
            archives: archives.clone(),
            eraser,
            disk_space: node.disk_space.clone(),
        };
        let operator =
            OperatorServer::new(operator).max_decoding_message_size(transport::MESSAGE_BYTES_MAX);
        let diagnostics = Diagnostics {
            context: context.clone(),
            config: node.config.clone(),
            metrics: node.metrics.clone(),
        };

        let ui = match node.config.ui.listen {
            Some(_) => {
                web::ui(frontend, &node.config.ui.assets)?.merge(console::routes(console, frontend))
            }
            None => Router::new(),
        };
        Ok(PortRoutes {
            api: web::reflection(frontend)?,
            http: web::http(frontend),
            ui,
            operator: Routes::new(operator).add_service(DiagnosticsServer::new(diagnostics)),
        })
    }

    fn spawn_tasks(&self, tasks: &mut Supervisor<'static>) -> Result<()> {
        let Node { config, metrics, cluster_health, .. } = &self.node;
        tasks.spawn("archival", archive::supervise(self.archives.clone(), metrics.clone()));
        tasks.spawn("archival hand-over", archive::hand_over(self.archives.clone()));
        tasks.spawn("archives", archive::monitor(self.archives.clone(), cluster_health.clone()));
        if !config.backup.target.is_empty() {
            let target = Target::new(&config.backup.target, &config.encryption)?;
            let backups = self.backups.clone();
            cluster_health.check("backup_target", move || backups.check_target());
            tasks.spawn("backup", schedule::run(self.backups.clone(), target, metrics.clone()));
        }
        Ok(())
    }
}
