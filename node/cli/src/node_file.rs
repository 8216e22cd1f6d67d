//! A node's configuration file as the source of addresses for commands.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use anyhow::{Context as _, Result};
use everlog_common::config::{Config, Member};
use everlog_util::text;

/// Reads the file without validating it, since the node may complete it with flags.
pub(super) fn read(path: Option<&Path>) -> Result<Option<Config>> {
    let Some(path) = path else { return Ok(None) };
    toml::from_str(&text::read(path)?)
        .map(Some)
        .with_context(|| format!("cannot read the node configuration {}", path.display()))
}

/// The addresses of one port of all configured nodes, beginning with the node itself.
pub(super) fn addresses(config: &Config, port: fn(Member) -> String) -> Vec<String> {
    let mut members = config.members();
    members.sort_by_key(|member| member.id != config.node_id);
    members.into_iter().map(port).map(dialable).collect()
}

/// Replaces a wildcard address with loopback. That of IPv4 serves for `[::]` too, and exists on
/// machines that use only one of the two families.
fn dialable(address: String) -> String {
    match address.parse::<SocketAddr>() {
        Ok(it) if it.ip().is_unspecified() => format!("{}:{}", Ipv4Addr::LOCALHOST, it.port()),
        _ => address,
    }
}
