//! `everlog dev`: a development server with one node, or a small local cluster.
//!
//! A single node runs in this process. Several nodes run as child processes of the same binary, as they would on
//! separate machines, so that one can be killed to test failover; this process only supervises them.
//!
//! Without `--data-dir`, the data is in a temporary directory that is deleted on exit.

use std::{
    cell::RefCell,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
};

use clap::Args;
use everlog_api::backend::DEFAULT_NAMESPACE;
use everlog_common::{
    config::{self, Config, LogFormat, Member},
    time_skipping::Skips,
};
use everlog_proto::api::enums::v1::IndexedValueType;
use everlog_runtime::drivers::{cluster::Bootstrap, time_skipping::TestClock};
use everlog_types::id::NodeId;

use crate::{reload::Hangups, run_node, runtime, signalled, start_log, stdin_closed};

mod children;
mod data_dir;

pub(crate) use data_dir::DataDir;

/// The default ports of the API and the Web UI, as in Temporal.
const API_PORT: u16 = 7233;
const UI_PORT: u16 = 8233;
/// Offset from the API port to the peer port, and from the peer port to the metrics port.
const PORT_STEP: u16 = 100;
/// Offset from the API port to the HTTP port, as in Temporal.
const HTTP_PORT_STEP: u16 = 10;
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
pub(super) struct Options {
    /// Port of the gRPC API. Additional nodes use consecutive ports.
    #[arg(long, default_value_t = API_PORT)]
    port: u16,
    /// IP address to bind all ports to.
    #[arg(long, default_value_t = Ipv4Addr::LOCALHOST.into())]
    ip: IpAddr,
    /// Port for traffic between nodes. Defaults to --port + 100.
    #[arg(long)]
    peer_port: Option<u16>,
    /// Port of `/metrics`, `/livez` and `/readyz`. Defaults to --port + 200.
    #[arg(long)]
    metrics_port: Option<u16>,
    /// Port of the HTTP API. Defaults to --port + 10.
    #[arg(long)]
    http_port: Option<u16>,
    /// Port of the console (at `/everlog`) and the Web UI. Defaults to 8233, or to any free port if that is in use or
    /// --port is changed.
    #[arg(long)]
    ui_port: Option<u16>,
    /// Serve neither the console nor the Web UI.
    #[arg(long, conflicts_with_all = ["ui_port", "ui_assets"])]
    headless: bool,
    /// Directory of the Web UI, if `everlog ui install` was given --dir.
    #[arg(long, value_name = "DIRECTORY")]
    ui_assets: Option<PathBuf>,
    /// Data directory. Defaults to a temporary directory that is deleted on exit.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Number of nodes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Enable time skipping for tests. Clients lock and unlock it through the `TestService` API.
    #[arg(long, conflicts_with_all = ["nodes", "data_dir"])]
    time_skipping: bool,
    /// Start with time skipping unlocked.
    #[arg(long, requires = "time_skipping")]
    unlocked: bool,
    /// Create this namespace at startup, in addition to `default`. Can be repeated. With --nodes, use `temporal
    /// operator namespace create` instead.
    #[arg(long, conflicts_with = "nodes")]
    namespace: Vec<String>,
    /// Register a search attribute in these namespaces, such as `Customer=Keyword`. Can be repeated. With --nodes,
    /// use `temporal operator search-attribute create` instead.
    #[arg(long, value_name = "NAME=TYPE", value_parser = search_attribute, conflicts_with = "nodes")]
    search_attribute: Vec<(String, i32)>,
    /// Do not restart nodes that exit.
    #[arg(long)]
    no_restart: bool,
    /// Set a Temporal dynamic configuration value, such as `limit.blobSize.error=1000000`. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    dynamic_config_value: Vec<String>,
    /// Log level (off, error, warn, info, debug, trace), or filter directives as in RUST_LOG.
    #[arg(long, default_value = "warn")]
    log_level: String,
    /// Log format.
    #[arg(long, value_parser = ["text", "json"], default_value = "text")]
    log_format: String,
    /// Set a configuration key. Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Exit when standard input is closed, so that no node outlives its parent process.
    #[arg(long, hide = true)]
    stop_on_stdin_end: bool,
}

impl Options {
    fn bootstrap(&self) -> Bootstrap {
        let mut bootstrap = Bootstrap::default();
        if self.time_skipping {
            bootstrap
                .search_attributes
                .extend(TEST_SERVER_ATTRIBUTES.map(|(name, kind)| (name.to_owned(), kind as i32)));
        }
        bootstrap.search_attributes.extend(self.search_attribute.iter().cloned());
        let others = self.namespace.iter().filter(|name| *name != DEFAULT_NAMESPACE);
        bootstrap.namespaces.extend(others.cloned());
        bootstrap
    }
}

fn search_attribute(text: &str) -> Result<(String, i32), String> {
    let (name, kind) = text.split_once('=').ok_or("must be NAME=TYPE, as in Customer=Keyword")?;
    let kinds = [
        IndexedValueType::Text,
        IndexedValueType::Keyword,
        IndexedValueType::Int,
        IndexedValueType::Double,
        IndexedValueType::Bool,
        IndexedValueType::Datetime,
        IndexedValueType::KeywordList,
    ];

    let is_match = |known: &IndexedValueType| {
        let known = known.as_str_name().trim_start_matches("INDEXED_VALUE_TYPE_").replace('_', "");
        known.eq_ignore_ascii_case(kind)
    };
    let kind = kinds.into_iter().find(is_match);
    let kind = kind.ok_or("the type must be Text, Keyword, Int, Double, Bool, Datetime or KeywordList")?;
    Ok((name.to_owned(), kind as i32))
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let data = DataDir::choose(options.data_dir.as_deref(), &format!("dev-{}", options.port))?;
    let runtime = runtime()?;
    let hangups = Hangups::catch(&runtime)?;
    let configs = configs(&options, data.path())?;
    start_log(&configs[0].log)?;

    // There is no configuration file to reload.
    let unchanged = configs[0].clone();
    hangups.reload(&runtime, configs[0].clone(), move || Ok(unchanged.clone()));

    if let [config] = configs.as_slice() {
        let mut application = everlog_server::application().with_bootstrap(options.bootstrap());
        if options.time_skipping {
            let skips = if options.unlocked { Skips::Always } else { Skips::Unlocked };
            application = application.with_time_skipping(TestClock::new(skips));
        }

        outln!("node 1 pid {} {} data {}", std::process::id(), ports(config), config.data_dir.display());
        return runtime.block_on(async {
            let watch = children::announce_ready(&configs);
            tokio::select! {
                ran = run_node(config.clone(), application, stopped(options.stop_on_stdin_end)) => ran,
                never = watch => never,
            }
        });
    }

    runtime.block_on(children::run(&configs, !options.no_restart, stopped(options.stop_on_stdin_end)))
}

/// Resolves on SIGTERM or SIGINT, or when standard input is closed if `on_stdin_end` is set.
pub(super) async fn stopped(on_stdin_end: bool) {
    tokio::select! {
        () = signalled() => {}
        () = stdin_closed(), if on_stdin_end => {}
    }
}

/// Formats a node's addresses. Programs that start a dev server parse this.
fn ports(config: &Config) -> String {
    let mut ports =
        format!("api {} peer {} metrics {}", config.api.listen, config.peer.listen, config.metrics.listen);
    for (name, listen) in [("http", config.api.http_listen), ("ui", config.ui.listen)] {
        if let Some(listen) = listen {
            ports.push_str(&format!(" {name} {listen}"));
        }
    }
    ports
}

/// Builds the configuration of each node.
fn configs(options: &Options, data: &Path) -> anyhow::Result<Vec<Config>> {
    let port = |first: Option<u16>, step: u16, node: u16| {
        first.or_else(|| options.port.checked_add(step)).and_then(|first| first.checked_add(node)).ok_or_else(
            || anyhow::anyhow!("port {} is too high: the derived ports would exceed 65535", options.port),
        )
    };
    let address = |port: u16| SocketAddr::new(options.ip, port);

    // Port 0 is resolved now, since the address is needed before the node listens.
    // The listeners stay open until all ports are chosen, so that none is chosen twice.
    let reserved = RefCell::new(Vec::new());
    let free = |port: u16| {
        let listener = TcpListener::bind(address(port))?;
        listener.local_addr().inspect(|_| reserved.borrow_mut().push(listener))
    };
    let chosen = |port: u16| if port == 0 { free(0) } else { Ok(address(port)) };

    let mut members = Vec::new();
    for node in 0..options.nodes {
        members.push(Member {
            id: NodeId::new(u64::from(node) + 1),
            peer: address(port(options.peer_port, PORT_STEP, node)?).to_string(),
            api: address(port(None, 0, node)?).to_string(),
        });
    }

    let mut assignments: Vec<String> =
        options.dynamic_config_value.iter().map(|value| format!("dynamic.{value}")).collect();
    assignments.extend(options.set.iter().cloned());

    let mut configs = Vec::new();
    for node in 0..options.nodes {
        let mut config = everlog_server::config::load(None, std::env::vars(), &assignments)?;
        config.node_id = NodeId::new(u64::from(node) + 1);
        config.data_dir =
            if options.nodes == 1 { data.to_owned() } else { data.join(format!("node-{}", node + 1)) };

        config.api.listen = address(port(None, 0, node)?);
        config.api.http_listen = Some(chosen(port(options.http_port, HTTP_PORT_STEP, node)?)?);

        if let Some(ui_port) = options.ui_port {
            config.ui.listen = Some(chosen(if ui_port == 0 { 0 } else { port(Some(ui_port), 0, node)? })?);
        } else if !options.headless && config.ui.listen.is_none() {
            // A port that nobody asked for must not keep this server or another from starting.
            let ports = [options.peer_port, options.metrics_port, options.http_port];
            let is_asked_for = ports.iter().flatten().any(|first| first.abs_diff(UI_PORT) < options.nodes);
            let preferred = if options.port == API_PORT && !is_asked_for { UI_PORT + node } else { 0 };
            config.ui.listen = Some(free(preferred).or_else(|_| free(0))?);
        }
        if let Some(assets) = &options.ui_assets {
            config.ui.assets = std::path::absolute(assets)?;
        }

        config.peer.listen = chosen(port(options.peer_port, PORT_STEP, node)?)?;
        config.metrics.listen = chosen(port(options.metrics_port, 2 * PORT_STEP, node)?)?;

        let format = if options.log_format == "json" { LogFormat::Json } else { LogFormat::Text };
        config.log = config::Log { format, level: options.log_level.clone() };
        config.bootstrap_expect = usize::from(options.nodes);
        if options.nodes > 1 {
            config.peers = members.clone();
        }

        config.validate()?;
        configs.push(config);
    }
    Ok(configs)
}
