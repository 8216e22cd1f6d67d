//! `everlog dev`: a development server with one node, or a small local cluster.
//!
//! A single node runs in this process. Several nodes run as child processes of the same binary, as
//! they would on separate machines, so that one can be killed to test failover. This process then
//! supervises them, and serves the addresses of a single node as their load balancer. With
//! `--chaos`, the gRPC address is a fault injector. Below `everlog chaos`, that command runs a
//! single node in place of this one.
//!
//! Without `--data-dir`, the data is in a temporary directory that is deleted on exit.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, Result};
use clap::Args;
use everlog_chaos::{Injected, Plan};
use everlog_common::{
    config::Config,
    time_skipping::{Skips, TimeSkipping},
};
use everlog_proto::api::enums::v1::IndexedValueType;
use everlog_runtime::{drivers::time_skipping::TestClock, lifecycle::application::Everlog};
use futures::future::{FutureExt as _, select_all};

use crate::{
    format::printable,
    local::{
        DataDir, NODES_MAX,
        balancer::{self, Port},
        cluster::{self, LocalCluster, Supervision},
        delegation,
        setup::Setup,
        target::{Event, Faults, Processes},
        test_server::{Blueprint, TestServer},
    },
    reload::Hangups,
    run_node, runtime, start_log, stopped,
};

/// The default ports of the API and the Web UI, as in Temporal.
const API_PORT: u16 = 7233;
const UI_PORT: u16 = 8233;
/// Offset from the API port to the peer port, and from the peer port to the metrics port.
const PORT_STEP: u16 = 100;
/// Offset from the API port to the HTTP port, as in Temporal.
const HTTP_PORT_STEP: u16 = 10;
const CHAOS_NODES_DEFAULT: u16 = 3;
const PORTS_HEADING: &str = "Ports and Web UI";
const TESTING_HEADING: &str = "Testing";
/// The search attributes that Temporal's test server has from the start.
const TEST_SERVER_ATTRIBUTES: [(&str, IndexedValueType); 7] = [
    ("CustomBoolField", IndexedValueType::Bool),
    ("CustomDatetimeField", IndexedValueType::Datetime),
    ("CustomDoubleField", IndexedValueType::Double),
    ("CustomIntField", IndexedValueType::Int),
    ("CustomKeywordField", IndexedValueType::Keyword),
    ("CustomStringField", IndexedValueType::Text),
    ("CustomTextField", IndexedValueType::Text),
];

#[derive(Debug, Args)]
#[command(mut_arg("seed", |it| it.requires("chaos")), mut_arg("faults", |it| it.requires("chaos")))]
#[command(mut_arg("exempt", |it| it.requires("chaos")))]
pub(super) struct Options {
    /// Data directory. Defaults to a temporary directory that is deleted on exit.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Number of nodes. Defaults to the number that the data directory has, or else to 1, or to 3
    /// with --chaos and without --time-skipping.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// Port of the gRPC API. With several nodes it leads to any that is up, and node N also listens
    /// on this port + N. So do the peer port and the HTTP port.
    #[arg(long, default_value_t = API_PORT)]
    port: u16,
    #[command(flatten)]
    setup: Setup,
    /// IP address to bind all ports to.
    #[arg(long, default_value_t = Ipv4Addr::LOCALHOST.into(), help_heading = PORTS_HEADING)]
    ip: IpAddr,
    /// Port of the console (at `/everlog`) and the Web UI. Defaults to 8233, or to any free port if
    /// that is in use or --port is changed.
    #[arg(long, help_heading = PORTS_HEADING)]
    ui_port: Option<u16>,
    /// Port of the HTTP API. Defaults to --port + 10.
    #[arg(long, help_heading = PORTS_HEADING)]
    http_port: Option<u16>,
    /// Port of `/metrics`, `/livez` and `/readyz`. Defaults to --port + 200. Additional nodes use
    /// consecutive ports.
    #[arg(long, help_heading = PORTS_HEADING)]
    metrics_port: Option<u16>,
    /// Port for traffic between nodes. Defaults to --port + 100.
    #[arg(long, help_heading = PORTS_HEADING)]
    peer_port: Option<u16>,
    /// Serve neither the console nor the Web UI.
    #[arg(long, conflicts_with_all = ["ui_port", "ui_assets"], help_heading = PORTS_HEADING)]
    headless: bool,
    /// Directory of the Web UI, if `everlog ui install` was given --dir.
    #[arg(long, value_name = "DIRECTORY", help_heading = PORTS_HEADING)]
    ui_assets: Option<PathBuf>,
    /// Enable time skipping for tests. Clients lock and unlock it through the `TestService` API.
    #[arg(long, conflicts_with_all = ["nodes", "data_dir"], help_heading = TESTING_HEADING)]
    time_skipping: bool,
    /// Start with time skipping unlocked.
    #[arg(long, requires = "time_skipping", help_heading = TESTING_HEADING)]
    unlocked: bool,
    /// Inject the faults of `everlog chaos` into the work that passes through --port, and print
    /// each.
    #[arg(long, conflicts_with = "no_restart", help_heading = TESTING_HEADING)]
    chaos: bool,
    #[command(flatten, next_help_heading = TESTING_HEADING)]
    faults: Faults,
    /// Do not restart nodes that exit.
    #[arg(long, help_heading = TESTING_HEADING)]
    no_restart: bool,
    /// Exit when standard input is closed, so that no node outlives its parent process.
    #[arg(long, hide = true)]
    stop_on_stdin_end: bool,
}

impl Options {
    /// Prepares a single node behind an injector. A relative data directory is in `working_dir`,
    /// and a temporary one is named after `owner`.
    pub(crate) fn blueprint(&self, working_dir: &Path, owner: &str) -> Result<Blueprint> {
        let given = self.data_dir.as_ref().map(|dir| working_dir.join(dir));
        let data = DataDir::choose(given.as_deref(), owner)?;
        let nodes = data.nodes(Some(1), 1)?;

        let mut ports = Ports { options: self, nodes, reserved: Vec::new() };
        let front = ports.front()?;
        let mut configs = self.setup.configs(&data, nodes, |_, config| {
            ports.assign(config, &front, 0)?;
            config.api.listen = ports.free(0)?;
            Ok(())
        })?;

        let (application, time) = self.application();
        Ok(Blueprint { config: configs.remove(0), application, time, address: front.api, data })
    }

    /// The application of a single node, and its clock if that skips time.
    fn application(&self) -> (Everlog, Option<Arc<TimeSkipping>>) {
        let mut bootstrap = self.setup.contents.bootstrap();
        let application = everlog_server::application();
        if !self.time_skipping {
            return (application.with_bootstrap(bootstrap), None);
        }

        for (name, kind) in TEST_SERVER_ATTRIBUTES {
            bootstrap.search_attributes.entry(name.to_owned()).or_insert(kind as i32);
        }
        let clock = TestClock::new(if self.unlocked { Skips::Always } else { Skips::Unlocked });
        let time = clock.time().clone();
        (application.with_bootstrap(bootstrap).with_time_skipping(clock), Some(time))
    }

    /// Prints the seed, and returns its plan.
    fn plan(&self, nodes: usize) -> Result<Plan> {
        let kinds = self.faults.kinds(nodes, false)?;
        let seed = self.faults.seed();
        outln!("chaos   seed {seed}");
        Ok(Plan::dense(seed, &kinds).exempting(&self.faults.exempt))
    }
}

pub(crate) fn run(options: Options) -> Result<()> {
    let is_plain = !options.chaos && options.nodes.is_none_or(|nodes| nodes == 1);
    if is_plain && let Ok(host) = std::env::var(delegation::VARIABLE) {
        return runtime()?
            .block_on(delegation::delegate(&host, stopped(options.stop_on_stdin_end)));
    }
    if options.chaos && options.time_skipping {
        return runtime()?.block_on(run_injected(&options));
    }

    let data = DataDir::choose(options.data_dir.as_deref(), &format!("dev-{}", options.port))?;
    let nodes = data.nodes(options.nodes, if options.chaos { CHAOS_NODES_DEFAULT } else { 1 })?;
    let runtime = runtime()?;
    let hangups = Hangups::catch(&runtime)?;

    let is_supervisor = nodes > 1 || options.chaos;
    let mut ports = Ports { options: &options, nodes, reserved: Vec::new() };
    let front = ports.front()?;
    let configs = options.setup.configs(&data, nodes, |node, config| {
        ports.assign(config, &front, if is_supervisor { node } else { 0 })
    })?;
    drop(ports);
    start_log(&configs[0].log)?;

    // There is no configuration file to reload.
    let unchanged = configs[0].clone();
    hangups.reload(&runtime, configs[0].clone(), move || Ok(unchanged.clone()));

    if is_supervisor {
        runtime.block_on(run_cluster(&options, &data, configs, &front))
    } else {
        runtime.block_on(run_single(&options, &configs[0]))
    }
}

async fn run_single(options: &Options, config: &Config) -> Result<()> {
    let (application, _) = options.application();
    outln!(
        "node 1 pid {} {} data {}",
        std::process::id(),
        cluster::ports(config),
        config.data_dir.display()
    );
    let announce = async {
        cluster::ready(config).await;
        announce_ready(config, config.ui.listen).await
    };
    tokio::select! {
        ran = run_node(config.clone(), application, stopped(options.stop_on_stdin_end)) => ran,
        never = announce => never,
    }
}

async fn run_injected(options: &Options) -> Result<()> {
    let blueprint = options.blueprint(Path::new(""), &format!("dev-{}", options.port))?;
    start_log(&blueprint.config.log)?;
    let server = TestServer::start(blueprint, options.plan(1)?, Arc::new(print_fault)).await?;

    outln!("node 1 pid {} {}", std::process::id(), server.ports()?);
    let serve = |connection| server.injector.serve(connection);
    tokio::select! {
        () = stopped(options.stop_on_stdin_end) => Ok(()),
        never = announce_ready(&server.config, server.config.ui.listen) => never,
        never = balancer::accept(&server.listener, serve) => never,
    }
}

async fn run_cluster(
    options: &Options,
    data: &DataDir,
    configs: Vec<Config>,
    front: &Front,
) -> Result<()> {
    let plan = options.chaos.then(|| options.plan(configs.len())).transpose()?;
    let api = listen(front.api, "--port").await?;
    let mut others: Vec<(_, Port)> = vec![
        (listen(front.peer, "--peer-port").await?, |config| Some(config.peer.listen)),
        (listen(front.http, "--http-port").await?, |config| config.api.http_listen),
    ];
    if let Some(ui) = front.ui {
        others.push((listen(ui, "--ui-port").await?, |config| config.ui.listen));
    }

    data.remember(u16::try_from(configs.len())?)?;
    let supervision =
        if options.no_restart { Supervision::NoRestart } else { Supervision::Restart };
    let cluster = LocalCluster::prepare(configs, &options.setup.contents, supervision)?;

    let mut tasks: Vec<_> = others
        .iter()
        .map(|(listener, port)| balancer::balance(listener, &cluster, *port).boxed_local())
        .collect();
    tasks.push(if let Some(plan) = plan {
        let (_, injector) = Processes::inject(&cluster, Vec::new(), plan, Arc::new(print_fault))?;
        balancer::accept(&api, move |connection| injector.serve(connection)).boxed_local()
    } else {
        balancer::balance(&api, &cluster, |config| Some(config.api.listen)).boxed_local()
    });
    tasks.push(announce_cluster(&cluster, front).boxed_local());

    let serve = async {
        tokio::select! {
            () = stopped(options.stop_on_stdin_end) => Ok(()),
            (never, ..) = select_all(tasks) => never,
        }
    };
    cluster.run(serve).await
}

async fn listen(address: SocketAddr, flag: &str) -> Result<tokio::net::TcpListener> {
    tokio::net::TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}; see {flag}"))
}

fn print_fault(event: Event) {
    let Event::Injected(Injected { fault, workflow_id, .. }) = event else { return };
    outln!("{}", printable(&format!("fault   {} in {workflow_id:?}: {fault}", fault.kind.name())));
}

async fn announce_cluster(cluster: &Arc<LocalCluster>, front: &Front) -> ! {
    cluster.ready().await;
    outln!("cluster api {} peer {} http {}", front.api, front.peer, front.http);
    announce_ready(&cluster.nodes[0].config, front.ui).await
}

/// Prints the URLs of the Web UI and the console, and `ready`. Never returns.
async fn announce_ready(config: &Config, ui: Option<SocketAddr>) -> ! {
    if let Some(mut address) = ui {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let scheme = if config.api.tls.is_some() { "https" } else { "http" };
        if everlog_server::ui::is_available(&config.ui.assets) {
            outln!("web ui  {scheme}://{address}");
        }
        outln!("console {scheme}://{address}{}", everlog_server::ui::CONSOLE);
    }

    outln!("ready");
    std::future::pending().await
}

/// The addresses that users connect to: those of a single node, or of the load balancer.
struct Front {
    api: SocketAddr,
    peer: SocketAddr,
    http: SocketAddr,
    ui: Option<SocketAddr>,
}

/// Chooses ports. Port 0 is resolved now, since an address is needed before its node listens.
struct Ports<'a> {
    options: &'a Options,
    nodes: u16,
    /// Open until all ports are chosen, so that none is chosen twice.
    reserved: Vec<TcpListener>,
}

impl Ports<'_> {
    fn front(&mut self) -> Result<Front> {
        let options = self.options;
        let ui = match options.ui_port {
            Some(port) => Some(self.derived(Some(port), 0, 0)?),
            None if options.headless => None,
            None => {
                // A port that nobody asked for must not keep this server or another from starting.
                let ports = [options.peer_port, options.metrics_port, options.http_port];
                let is_asked_for =
                    ports.iter().flatten().any(|first| first.abs_diff(UI_PORT) <= self.nodes);
                let preferred = if options.port == API_PORT && !is_asked_for { UI_PORT } else { 0 };
                Some(self.free(preferred).or_else(|_| self.free(0))?)
            }
        };

        Ok(Front {
            api: self.derived(None, 0, 0)?,
            peer: self.derived(options.peer_port, PORT_STEP, 0)?,
            http: self.derived(options.http_port, HTTP_PORT_STEP, 0)?,
            ui,
        })
    }

    /// Sets the addresses of a node behind the load balancer, from 1, or with 0 those of a single
    /// node.
    fn assign(&mut self, config: &mut Config, front: &Front, node: u16) -> Result<()> {
        let options = self.options;
        config.metrics.listen =
            self.derived(options.metrics_port, 2 * PORT_STEP, node.saturating_sub(1))?;
        if let Some(assets) = &options.ui_assets {
            config.ui.assets = std::path::absolute(assets)?;
        }

        if node == 0 {
            config.api.listen = front.api;
            config.peer.listen = front.peer;
            config.api.http_listen = Some(front.http);
            if options.ui_port.is_some() || config.ui.listen.is_none() {
                config.ui.listen = front.ui;
            }
        } else {
            config.api.listen = self.derived(None, 0, node)?;
            config.peer.listen = self.derived(options.peer_port, PORT_STEP, node)?;
            config.api.http_listen = Some(self.derived(options.http_port, HTTP_PORT_STEP, node)?);
            config.ui.listen = front.ui.map(|_| self.free(0)).transpose()?;
        }
        Ok(())
    }

    /// The port `offset` after `first`, which defaults to --port + `step`. After port 0, any port
    /// is free to use.
    fn derived(&mut self, first: Option<u16>, step: u16, offset: u16) -> Result<SocketAddr> {
        let base = self.options.port;
        if first.unwrap_or(base) == 0 {
            return self.free(0);
        }

        let port = first.or(base.checked_add(step)).and_then(|first| first.checked_add(offset));
        let port = port.with_context(|| {
            format!("port {base} is too high: the derived ports would exceed 65535")
        })?;
        Ok(SocketAddr::new(self.options.ip, port))
    }

    fn free(&mut self, port: u16) -> Result<SocketAddr> {
        let listener = TcpListener::bind((self.options.ip, port))?;
        let address = listener.local_addr()?;
        self.reserved.push(listener);
        Ok(address)
    }
}
