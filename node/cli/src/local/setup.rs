//! The configurations of the nodes of a local cluster, and the options that set them.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;
use everlog_api::backend::DEFAULT_NAMESPACE;
use everlog_common::config::{self, Config, LogFormat, Member};
use everlog_launcher::Addresses;
use everlog_proto::api::enums::v1::IndexedValueType;
use everlog_raft::data_dir::DataDir as NodeDir;
use everlog_runtime::drivers::cluster::Bootstrap;
use everlog_types::id::NodeId;

use super::DataDir;
use crate::server::quoted;

/// The namespaces and search attributes that exist from the start.
#[derive(Debug, Default, Args)]
pub(crate) struct Contents {
    /// Create this namespace at startup, in addition to `default`. Can be repeated.
    #[arg(long, short)]
    namespace: Vec<String>,
    /// Register a search attribute in these namespaces, such as `Customer=Keyword`. Can be
    /// repeated.
    #[arg(long, value_name = "NAME=TYPE", value_parser = search_attribute)]
    search_attribute: Vec<(String, IndexedValueType)>,
}

#[derive(Debug, Args)]
pub(crate) struct Setup {
    #[command(flatten)]
    pub(crate) contents: Contents,
    /// Set a Temporal dynamic configuration value, such as `limit.blobSize.error=1000000`. Can be
    /// repeated.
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
}

impl Contents {
    pub(crate) fn bootstrap(&self) -> Bootstrap {
        let mut bootstrap = Bootstrap::default();
        let attributes =
            self.search_attribute.iter().map(|(name, kind)| (name.clone(), *kind as i32));
        bootstrap.search_attributes.extend(attributes);
        bootstrap
            .namespaces
            .extend(self.namespace.iter().filter(|name| *name != DEFAULT_NAMESPACE).cloned());
        bootstrap
    }

    /// The flags that pass these contents to a child process.
    pub(super) fn flags(&self) -> Vec<OsString> {
        let namespaces = self.namespace.iter().map(|name| format!("--namespace={name}"));
        let attribute =
            |(name, kind): &(String, _)| format!("--search-attribute={name}={}", type_name(*kind));
        namespaces.chain(self.search_attribute.iter().map(attribute)).map(OsString::from).collect()
    }
}

impl Setup {
    /// Like [`node_configs`], with these options and the environment applied.
    pub(crate) fn configs(
        &self,
        dir: &DataDir,
        nodes: u16,
        listen: impl FnMut(u16, &mut Config) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<Config>> {
        let dynamic = self.dynamic_config_value.iter().map(|value| format!("dynamic.{value}"));
        // The shard count is that of any node that still has its directory.
        let has_shards = |path: &PathBuf| matches!(NodeDir::shards_of(path), Ok(Some(_)));
        let existing = (1..=nodes).map(|node| dir.of_node(node, nodes)).find(has_shards);
        let existing = existing.unwrap_or_else(|| dir.of_node(1, nodes));
        let first = format!("data_dir={}", quoted(&existing.to_string_lossy()));
        let assignments: Vec<String> = dynamic.chain(self.set.clone()).chain([first]).collect();
        let format = if self.log_format == "json" { LogFormat::Json } else { LogFormat::Text };

        let mut base = everlog_server::config::merge(None, std::env::vars_os(), &assignments)?;
        base.log = config::Log { format, level: self.log_level.clone() };
        node_configs(&base, dir, nodes, listen)
    }
}

/// Builds the configuration of each node from `base`. `listen` sets the addresses of the node with
/// the given number, from 1.
pub(crate) fn node_configs(
    base: &Config,
    dir: &DataDir,
    nodes: u16,
    mut listen: impl FnMut(u16, &mut Config) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<Config>> {
    let mut configs = Vec::new();
    for node in 1..=nodes {
        let mut config = base.clone();
        config.node_id = NodeId::new(node.into());
        config.data_dir = dir.of_node(node, nodes);
        config.bootstrap_expect = nodes.into();
        // A developer has other ways to free space.
        config.store.ballast_bytes = 0;
        listen(node, &mut config)?;
        // A developer tries out authentication without certificates. The node warns of that.
        let ports = [config.api.listen, config.peer.listen].into_iter();
        let is_local = ports
            .chain(config.api.http_listen)
            .chain(config.ui.listen)
            .all(|it| it.ip().is_loopback());
        config.insecure |=
            is_local && config.requires_authentication() && !config.is_peer_port_protected();
        configs.push(config);
    }

    let member = |config: &Config| Member {
        id: config.node_id,
        peer: config.peer.listen.to_string(),
        api: config.api.listen.to_string(),
    };
    let members: Vec<Member> = configs.iter().map(member).collect();
    for config in &mut configs {
        if nodes > 1 {
            config.peers = members.clone();
        }
        config.validate()?;
    }
    Ok(configs)
}

/// Makes a node listen at reserved addresses.
pub(crate) fn listen_at(config: &mut Config, addresses: &Addresses) -> anyhow::Result<()> {
    config.api.listen = addresses.api.parse()?;
    config.peer.listen = addresses.peer.parse()?;
    config.metrics.listen = addresses.metrics.parse()?;
    Ok(())
}

fn search_attribute(text: &str) -> Result<(String, IndexedValueType), String> {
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

    let kind = kinds.into_iter().find(|known| type_name(*known).eq_ignore_ascii_case(kind));
    let kind =
        kind.ok_or("the type must be Text, Keyword, Int, Double, Bool, Datetime or KeywordList")?;
    Ok((name.to_owned(), kind))
}

fn type_name(kind: IndexedValueType) -> String {
    kind.as_str_name().trim_start_matches("INDEXED_VALUE_TYPE_").replace('_', "")
}
