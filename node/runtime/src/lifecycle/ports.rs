//! The ports of a node, and the servers on them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use everlog_common::{
    config::{Config, Mode},
    metrics::{HealthChecks, Metrics},
    net::Network,
    tls::Tls,
};
use everlog_raft::transport::Runtimes;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{sync::watch, task::JoinHandle};
use tonic::service::Routes;

use super::supervisor::Supervisor;
use crate::net::{
    connections::{ConnectionMetrics, Connections},
    grpc,
    open_files::{self, Shares},
    port::{ListenError, Port},
};

/// TLS and HTTP/1. Without them, a node serves only plaintext gRPC.
pub trait Protocols: Send + Sync {
    fn load_tls(&self, config: &Config) -> anyhow::Result<PortsTls>;

    fn serve_http(&self, port: HttpPort) -> BoxFuture<'static, ()>;
}

/// The TLS of each port that has it.
#[derive(Default)]
pub struct PortsTls {
    pub api: Option<Arc<dyn Tls>>,
    /// For the HTTP API and the Web UI.
    pub web: Option<Arc<dyn Tls>>,
    pub metrics: Option<Arc<dyn Tls>>,
    pub peer: Option<Arc<dyn Tls>>,
}

/// A port that listens for HTTP/1.
pub struct HttpPort {
    pub connections: Connections,
    pub routes: axum::Router,
    /// Only its loopback address protects the port.
    pub is_local: bool,
    pub requires_tls: bool,
    /// Requests in flight are cancelled a grace period after this becomes true. `None` if requests
    /// never wait.
    pub stopping: Option<watch::Receiver<bool>>,
    /// The port is closed when this becomes true.
    pub stop: watch::Receiver<bool>,
}

/// The routes of an application, by port.
#[derive(Default)]
pub struct PortRoutes {
    /// The public gRPC API. On the API port, the headers that only nodes may set are stripped
    /// first.
    pub api: Routes,
    /// The public API over HTTP with JSON.
    pub http: axum::Router,
    /// The Web UI.
    pub ui: axum::Router,
    /// The operator commands, served on the peer port.
    pub operator: Routes,
}

/// The bound addresses of a running node.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub api: SocketAddr,
    pub http: Option<SocketAddr>,
    pub ui: Option<SocketAddr>,
    pub peer: SocketAddr,
    pub metrics: SocketAddr,
}

/// The ports of a node, bound but not yet listening.
pub(super) struct Ports {
    pub(super) public: PublicPorts,
    pub(super) peer: Port,
    pub(super) metrics: Port,
}

pub(super) struct PublicPorts {
    api: Port,
    http: Option<Port>,
    ui: Option<Port>,
}

impl Ports {
    pub(super) fn bind(config: &Config, network: &Arc<dyn Network>) -> Result<Ports, ListenError> {
        let bind = |name, listen| Port::bind(network, name, listen);
        Ok(Ports {
            public: PublicPorts {
                api: bind("api", config.api.listen)?,
                http: config.api.http_listen.map(|listen| bind("http", listen)).transpose()?,
                ui: config.ui.listen.map(|listen| bind("ui", listen)).transpose()?,
            },
            peer: bind("peer", config.peer.listen)?,
            metrics: bind("metrics", config.metrics.listen)?,
        })
    }

    pub(super) fn addresses(&self) -> Addresses {
        Addresses {
            api: self.public.api.address(),
            http: self.public.http.as_ref().map(Port::address),
            ui: self.public.ui.as_ref().map(Port::address),
            peer: self.peer.address(),
            metrics: self.metrics.address(),
        }
    }
}

/// Fails if a port of the node is in use.
pub fn check_ports(config: &Config, network: &dyn Network) -> anyhow::Result<()> {
    let always = [config.api.listen, config.peer.listen, config.metrics.listen];
    for address in always.into_iter().chain(config.api.http_listen).chain(config.ui.listen) {
        network
            .bind(address)
            .and_then(|port| port.listen())
            .with_context(|| format!("cannot listen on {address}"))?;
    }
    Ok(())
}

/// The servers of all ports. Dropping it closes the ports.
pub(super) struct Servers {
    config: Arc<Config>,
    protocols: Option<Arc<dyn Protocols>>,
    pub(super) tls: PortsTls,
    pub(super) shares: Shares,
    pub(super) connection_metrics: ConnectionMetrics,
    /// The servers for clients, which close first.
    public: Stage,
    /// The servers for peers and for monitoring.
    internal: Stage,
}

/// Named servers that close together.
#[derive(Default)]
struct Stage {
    stop: watch::Sender<bool>,
    servers: Vec<(&'static str, JoinHandle<()>)>,
}

impl Stage {
    fn spawn(&mut self, name: &'static str, server: BoxFuture<'static, ()>) {
        self.servers.push((name, tokio::spawn(server)));
    }
}

impl Servers {
    pub(super) fn new(
        config: Arc<Config>,
        protocols: Option<Arc<dyn Protocols>>,
        metrics: &Metrics,
    ) -> anyhow::Result<Servers> {
        open_files::report(metrics);
        Ok(Servers {
            tls: match &protocols {
                Some(protocols) => protocols.load_tls(&config)?,
                None => PortsTls::default(),
            },
            shares: Shares::new(&config, open_files::limit()),
            connection_metrics: ConnectionMetrics::new(metrics),
            public: Stage::default(),
            internal: Stage::default(),
            config,
            protocols,
        })
    }

    /// Becomes true when the node begins to drain.
    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.public.stop.subscribe()
    }

    pub(super) fn serve_metrics(
        &mut self,
        port: Port,
        routes: axum::Router,
    ) -> Result<(), ListenError> {
        let Some(protocols) = &self.protocols else { return Ok(()) };
        let requires_tls = self.tls.metrics.as_ref().is_some_and(|tls| tls.is_required());
        let port = HttpPort {
            is_local: !self.config.insecure && !requires_tls && port.address().ip().is_loopback(),
            connections: self.listen(port, self.shares.metrics)?.with_tls(self.tls.metrics.clone()),
            routes,
            requires_tls,
            stopping: None,
            stop: self.internal.stop.subscribe(),
        };
        self.internal.spawn("metrics port", protocols.serve_http(port));
        Ok(())
    }

    pub(super) fn serve_peers(
        &mut self,
        port: Port,
        routes: Routes,
        runtimes: &Runtimes,
    ) -> Result<(), ListenError> {
        let connections = port
            .listen(self.shares.peer, &self.connection_metrics)?
            .with_tls(self.tls.peer.clone());
        let routes = if self.config.is_peer_port_closed() { grpc::closed() } else { routes };
        let server = grpc::serve_peers(
            connections,
            routes,
            runtimes.clone(),
            self.internal.stop.subscribe(),
        );
        self.internal.spawn("peer port", server.boxed());
        Ok(())
    }

    pub(super) fn serve_clients(
        &mut self,
        ports: PublicPorts,
        routes: PortRoutes,
        health: HealthChecks,
    ) -> Result<(), ListenError> {
        let config = &self.config;
        let age = Duration::from_secs(config.api.connection_age_seconds.into());
        let connections =
            self.listen(ports.api, self.shares.api)?.with_age(age).with_tls(self.tls.api.clone());
        let server = grpc::serve(connections, routes.api, health, self.stopping(), self.stopping());
        self.public.spawn("api port", server.boxed());

        let Some(protocols) = &self.protocols else { return Ok(()) };
        for (name, port, routes, share) in [
            ("http port", ports.http, routes.http, self.shares.http),
            ("ui port", ports.ui, routes.ui, self.shares.ui),
        ] {
            let Some(port) = port else { continue };
            let port = HttpPort {
                is_local: !config.insecure
                    && !config.is_api_protected()
                    && port.address().ip().is_loopback(),
                connections: self.listen(port, share)?.with_age(age).with_tls(self.tls.web.clone()),
                routes,
                requires_tls: self.tls.web.as_ref().is_some_and(|tls| tls.is_required()),
                stopping: Some(self.stopping()),
                stop: self.stopping(),
            };
            self.public.spawn(name, protocols.serve_http(port));
        }
        Ok(())
    }

    fn listen(&self, port: Port, connections_max: usize) -> Result<Connections, ListenError> {
        // Without authentication any caller can use the CPU, and a limit would only slow down
        // monitoring.
        let has_roles = self.config.auth.as_ref().is_some_and(|auth| auth.mode == Mode::Required);
        Ok(port.listen(connections_max, &self.connection_metrics)?.with_cpu_limit(has_roles))
    }

    pub(super) fn supervise<'a>(&'a mut self, tasks: &mut Supervisor<'a>) {
        for (name, server) in self.public.servers.iter_mut().chain(&mut self.internal.servers) {
            tasks.add(name, server.map(drop));
        }
    }

    /// Stops accepting clients. No connection is closed during a call.
    pub(super) fn begin_drain(&self) {
        self.public.stop.send_replace(true);
    }

    /// Waits until the connections of all clients are closed.
    pub(super) async fn drained(&mut self) {
        for (_, server) in &mut self.public.servers {
            // The supervisor may have taken the result, and a second poll would panic.
            if !server.is_finished() {
                let _ = server.await;
            }
        }
    }

    /// Closes the remaining ports, without waiting: peers never close their streams.
    pub(super) fn close(&self) {
        self.internal.stop.send_replace(true);
        for (_, server) in &self.internal.servers {
            server.abort();
        }
    }
}
