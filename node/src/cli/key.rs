//! `everlog key`: API keys. A key is made on this machine, and only its hash leaves it.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use everlog_engine::cluster::{ApiKey, Request};

use super::{cluster::request, operator::AnyNode, server::runtime};
use crate::runtime::rpc::{NodeMessage, NodeReply};
use everlog_api::auth::api_key;
use everlog_common::clock::Clock;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make a key and print it. It is never shown again.
    Create {
        name: String,
        /// As `orders:write`; may be repeated. `temporal-system` means all namespaces.
        #[arg(long, required = true, value_name = "NAMESPACE:read|worker|write|admin")]
        role: Vec<String>,
        /// The key ends after so many days.
        #[arg(long, default_value_t = 365)]
        days: u16,
    },
    /// Show the names of all keys, their ends and their roles.
    List,
    /// End a key now.
    Revoke { name: String },
}

pub(super) fn run(options: Options) -> Result<()> {
    let (address, runtime) = (options.node.address()?, runtime()?);
    let ask = |change| runtime.block_on(request(&address, NodeMessage::ApiKeys(change)));
    match options.command {
        Command::Create { name, role, days } => {
            let (key, expires) =
                (api_key::generate(&name), Clock::default().time() + Duration::from_hours(24) * days.into());
            ask(Some(Request::CreateApiKey(ApiKey {
                name,
                hash: api_key::hash(&key),
                permissions: role,
                expires,
            })))?;
            say!("{key}");
        }
        Command::Revoke { name } => {
            ask(Some(Request::RevokeApiKey { name: name.clone() }))?;
            say!("the key {name} is revoked");
        }
        Command::List => {
            let NodeReply::ApiKeys(keys) = ask(None)? else { bail!("the node is of another release") };
            say!("{:<24} {:<19}  ROLES", "NAME", "ENDS (UTC)");
            for key in keys {
                say!(
                    "{:<24} {:.19}  {}",
                    key.name,
                    key.expires.proto().to_string(),
                    key.permissions.join(" ")
                );
            }
        }
    }
    Ok(())
}
