//! `everlog cluster promote`: lets a restored cluster replace its original.

use anyhow::Result;
use clap::Args;
use everlog_proto::cluster::{PromoteReply, PromoteRequest};
use serde_json::{Value, json};

use crate::{operator::call, output::Output};

#[derive(Debug, Args)]
pub(super) struct Promote {
    /// Only list the stores and the API keys that it concerns.
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(address: &str, output: Output, Promote { dry_run }: Promote) -> Result<()> {
    let promote = call(address, async |mut it| it.promote(PromoteRequest { dry_run }).await);
    let PromoteReply { was_copy, keys, stores } = promote.await?;

    if !stores.is_empty() {
        output.note("It takes over these stores from the original:");
        stores.iter().for_each(|store| output.note(format!("  {store}")));
    }
    if !keys.is_empty() {
        output.note(
            "It accepts these API keys again, even if they were revoked after the backup; see `everlog key revoke`:",
        );
        keys.iter().for_each(|key| output.note(format!("  {}  {}", key.name, key.roles.join(" "))));
    }

    let keys: Value = keys.iter().map(|it| json!({ "name": it.name, "roles": it.roles })).collect();
    let outcome = match (was_copy, dry_run) {
        (false, _) => "The cluster is not a restored copy; nothing has changed.",
        (true, true) => "Nothing has changed yet. To promote the cluster, leave out --dry-run.",
        (true, false) => "The cluster now replaces its original.",
    };
    let promoted = was_copy && !dry_run;
    output.result(json!({ "promoted": promoted, "stores": stores, "api_keys": keys }), outcome);
    Ok(())
}
