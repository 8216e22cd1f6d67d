//! `everlog dev`: a node, or a small cluster, to develop against.
//!
//! One node runs inside this process. Several are processes of the same binary, each as it would run
//! on a machine of its own, so that one can be killed to see what happens; this process only starts
//! them, starts a dead one again, and stops them all.
//!
//! Without `--data-dir` the data is in a directory below the system's directory for temporary files and goes
//! when the command ends; with it, the data stays.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use clap::Args;
use everlog_proto::api::enums::v1::IndexedValueType;

use crate::cli::{reload::Hangups, run_node, runtime, signalled, start_log, stdin_ended};
use crate::{runtime::cluster::Bootstrap, server::application::Everlog, services::time_skipping::TestClock};
use everlog_api::backend::DEFAULT_NAMESPACE;
use everlog_common::config::{self, Config, LogFormat, Member};
use everlog_common::time_skipping::Skips;

mod children;
mod data_dir;

pub(crate) use data_dir::DataDir;

/// The ports of one kind are this far from those of the next.
const PORT_STEP: u16 = 100;
/// The HTTP port is this far from that of the API, as at Temporal.
const HTTP_PORT_STEP: u16 = 10;

#[derive(Debug, Args)]
pub struct Options {
    /// The port of the public API; the next nodes get the next ports.
    #[arg(long, default_value_t = 7233)]
    port: u16,
    /// The address that all ports are at.
    #[arg(long, default_value_t = Ipv4Addr::LOCALHOST.into())]
    ip: IpAddr,
    /// The port where nodes talk to each other; 100 above `--port` if not given.
    #[arg(long)]
    peer_port: Option<u16>,
    /// The port of `/metrics`, `/livez` and `/readyz`; 200 above `--port` if not given.
    #[arg(long)]
    metrics_port: Option<u16>,
    /// The port of the same API over HTTP with JSON; 10 above `--port` if not given.
    #[arg(long)]
    http_port: Option<u16>,
    /// Serve the Web UI on this port, and the cluster's own page at `/everlog`.
    #[arg(long)]
    ui_port: Option<u16>,
    /// The directory with the files of the Web UI. Without it they come from the `temporal` program.
    #[arg(long, value_name = "DIRECTORY", requires = "ui_port")]
    ui_assets: Option<PathBuf>,
    /// Where the data is kept; a temporary directory if not given.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// How many nodes to run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Skip the time in which nobody does anything, for tests: clients lock and unlock that through the API's
    /// `TestService`.
    #[arg(long, conflicts_with_all = ["nodes", "data_dir"])]
    time_skipping: bool,
    /// Skip time from the start, not only when a client unlocks that.
    #[arg(long, requires = "time_skipping")]
    unlocked: bool,
    /// A namespace to begin with, beside `default`; may be repeated.
    #[arg(long, conflicts_with = "nodes")]
    namespace: Vec<String>,
    /// A search attribute of these namespaces, as in `Customer=Keyword`; may be repeated.
    #[arg(long, value_name = "NAME=TYPE", value_parser = search_attribute, conflicts_with = "nodes")]
    search_attribute: Vec<(String, i32)>,
    /// Leave a node that died dead.
    #[arg(long)]
    no_restart: bool,
    /// A limit or switch under its usual name, as in `limit.blobSize.error=1000000`; may be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    dynamic_config_value: Vec<String>,
    /// How much to log: a level, or directives.
    #[arg(long, default_value = "warn")]
    log_level: String,
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
    /// Set any key of the configuration; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Stop when the standard input ends, so that no node outlives whoever started it.
    #[arg(long, hide = true)]
    stop_on_stdin_end: bool,
}

impl Options {
    fn founding(&self) -> Bootstrap {
        let mut founding = Bootstrap::default();
        founding.search_attributes.extend(self.search_attribute.iter().cloned());
        let others = self.namespace.iter().filter(|name| *name != DEFAULT_NAMESPACE);
        founding.namespaces.extend(others.cloned());
        founding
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
    let is_meant = |known: &IndexedValueType| {
        let known = known.as_str_name().trim_start_matches("INDEXED_VALUE_TYPE_").replace('_', "");
        known.eq_ignore_ascii_case(kind)
    };
    let kind = kinds.into_iter().find(is_meant);
    let kind = kind.ok_or("the type must be Text, Keyword, Int, Double, Bool, Datetime or KeywordList")?;
    Ok((name.to_owned(), kind as i32))
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let data = DataDir::choose(options.data_dir.as_deref(), &format!("dev-{}", options.port))?;
    let runtime = runtime()?;
    let hangups = Hangups::catch(&runtime)?;
    let configs = configs(&options, data.path())?;
    start_log(&configs[0].log)?;
    // There is no file that could have changed.
    let unchanged = configs[0].clone();
    hangups.reload(&runtime, configs[0].clone(), move || Ok(unchanged.clone()));
    if let [config] = configs.as_slice() {
        let mut application = Everlog::default().with_founding(options.founding());
        if options.time_skipping {
            let skips = if options.unlocked { Skips::Always } else { Skips::Unlocked };
            application = application.with_time_skipping(TestClock::new(skips));
        }
        say!("node 1 pid {} {} data {}", std::process::id(), ports(config), config.data_dir.display());
        return runtime.block_on(async {
            let watch = children::announce_ready(vec![config.peer.listen]);
            tokio::select! {
                ran = run_node(config.clone(), application, stopped(options.stop_on_stdin_end)) => ran,
                never = watch => never,
            }
        });
    }
    runtime.block_on(children::run(&configs, !options.no_restart, stopped(options.stop_on_stdin_end)))
}

/// Resolves when the process is asked to stop, by a signal or the end of its standard input.
pub(super) async fn stopped(on_stdin_end: bool) {
    tokio::select! {
        () = signalled() => {}
        () = stdin_ended(), if on_stdin_end => {}
    }
}

/// Where a node can be reached, for people and for programs that start it.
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

/// A configuration for each node.
fn configs(options: &Options, data: &Path) -> anyhow::Result<Vec<Config>> {
    let port = |first: Option<u16>, step: u16, node: u16| {
        first
            .or_else(|| options.port.checked_add(step))
            .and_then(|first| first.checked_add(node))
            .ok_or_else(|| anyhow::anyhow!("port {} leaves no room for the others", options.port))
    };
    let address = |port: u16| SocketAddr::new(options.ip, port);
    // Others have to know it before it is listened on.
    let chosen = |port: u16| match port {
        0 => std::net::TcpListener::bind(address(0)).and_then(|port| port.local_addr()),
        port => Ok(address(port)),
    };
    let mut members = Vec::new();
    for node in 0..options.nodes {
        members.push(Member {
            id: u64::from(node) + 1,
            peer: address(port(options.peer_port, PORT_STEP, node)?).to_string(),
            api: address(port(None, 0, node)?).to_string(),
        });
    }
    let mut assignments: Vec<String> =
        options.dynamic_config_value.iter().map(|value| format!("dynamic.{value}")).collect();
    assignments.extend(options.set.iter().cloned());
    let mut configs = Vec::new();
    for node in 0..options.nodes {
        let mut config = config::load(None, std::env::vars(), &assignments)?;
        config.node_id = u64::from(node) + 1;
        config.data_dir =
            if options.nodes == 1 { data.to_owned() } else { data.join(format!("node-{}", node + 1)) };
        config.api.listen = address(port(None, 0, node)?);
        config.api.http_listen = Some(chosen(port(options.http_port, HTTP_PORT_STEP, node)?)?);
        if let Some(ui_port) = options.ui_port {
            config.ui.listen = Some(address(port(Some(ui_port), 0, node)?));
            config.ui.assets =
                options.ui_assets.as_ref().map(std::path::absolute).transpose()?.unwrap_or_default();
        }
        config.peer.listen = chosen(port(options.peer_port, PORT_STEP, node)?)?;
        config.metrics.listen = chosen(port(options.metrics_port, 2 * PORT_STEP, node)?)?;
        // Nobody develops against a node for its power cuts.
        config.store.unsafe_tables = true;
        config.log = config::Log { format: options.log_format, level: options.log_level.clone() };
        config.bootstrap_expect = usize::from(options.nodes);
        if options.nodes > 1 {
            config.peers = members.clone();
        }
        config.validate()?;
        configs.push(config);
    }
    Ok(configs)
}
