//! `everlog key`: manages API keys. A key is generated locally, and only its hash is sent to the
//! cluster.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use everlog_api::auth::api_key;
use everlog_common::clock::Clock;
use everlog_proto::cluster::{
    ApiKey, CreateApiKeyRequest, ListApiKeysRequest, RevokeApiKeyRequest,
};
use everlog_types::time::Time;
use everlog_util::text;
use serde_json::{Value, json};

use super::{
    format::table,
    operator::{AnyNode, call},
    output::Output,
    server::runtime,
};

/// The name of the key that `everlog init` generates.
pub(super) const ADMINISTRATOR: &str = "admin";
/// The default validity period of a key.
const DAYS: u16 = 365;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create an API key and print it. It cannot be shown again.
    Create {
        /// A unique name for the key.
        name: String,
        /// A role to grant, such as `orders:write`. The namespace `temporal-system` means all
        /// namespaces. Can be repeated.
        #[arg(long, required = true, value_name = "NAMESPACE:read|worker|write|admin")]
        role: Vec<String>,
        /// Number of days until the key expires.
        #[arg(long, default_value_t = DAYS)]
        days: u16,
    },
    /// List all API keys with their expiry times and roles.
    List,
    /// Revoke an API key immediately.
    Revoke {
        /// The name of the key.
        name: String,
    },
}

pub(super) fn run(options: Options) -> Result<()> {
    let address = options.node.address()?;
    let runtime = runtime()?;
    match options.command {
        Command::Create { name, role, days } => {
            let secret = api_key::generate(&name);
            let key = new_key(name, role, days);
            let mut created = to_json(&key);
            created["key"] = json!(secret);

            let request = creation(key, &secret);
            runtime.block_on(call(&address, async |mut it| it.create_api_key(request).await))?;
            options.output.result(created, secret);
        }
        Command::Revoke { name } => {
            let request = RevokeApiKeyRequest { name: name.clone() };
            runtime.block_on(call(&address, async |mut it| it.revoke_api_key(request).await))?;
            options.output.result(
                json!({ "name": name, "revoked": true }),
                format!("the key {name} is revoked"),
            );
        }
        Command::List => {
            let list = call(&address, async |mut it| it.list_api_keys(ListApiKeysRequest {}).await);
            let keys = runtime.block_on(list)?.keys;
            let rows = keys.iter().map(|key| {
                vec![key.name.clone(), format!("{:.19}", expiry(key)), key.roles.join(" ")]
            });
            options.output.result_lines(
                keys.iter().map(to_json).collect(),
                table(&["NAME", "EXPIRES (UTC)", "ROLES"], rows),
            );
        }
    }
    Ok(())
}

/// The request that registers the key in a file from `everlog init`.
pub(super) fn administrator_from(path: &Path) -> Result<CreateApiKeyRequest> {
    let text = text::read(path)?;
    let secret = text.trim();
    ensure!(
        api_key::is_well_formed(secret, ADMINISTRATOR),
        "{} is not the admin.key that `everlog init` has written",
        path.display()
    );
    Ok(creation(new_key(ADMINISTRATOR.into(), vec!["temporal-system:admin".into()], DAYS), secret))
}

fn new_key(name: String, roles: Vec<String>, days: u16) -> ApiKey {
    let expires = Clock::default().time() + Duration::from_hours(24) * days.into();
    ApiKey { name, roles, expires_unix_nanos: expires.0 }
}

fn creation(key: ApiKey, secret: &str) -> CreateApiKeyRequest {
    CreateApiKeyRequest { key: Some(key), sha256: api_key::hash(secret).into() }
}

fn to_json(key: &ApiKey) -> Value {
    json!({ "name": key.name, "roles": key.roles, "expires": expiry(key) })
}

fn expiry(key: &ApiKey) -> String {
    Time(key.expires_unix_nanos).proto().to_string()
}
