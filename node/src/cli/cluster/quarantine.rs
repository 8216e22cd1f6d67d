//! `everlog cluster apart`: what is set apart, and what becomes of it.

use anyhow::bail;
use clap::{Args, Subcommand};
use everlog_engine::base::time::Time;
use serde_json::json;

use super::hex;
use crate::{
    admin::quarantine::{Action, Asked, Named, Shown, UNCONFIRMED_SHARD},
    runtime::rpc::{NodeMessage, NodeReply},
};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Take something out of service, also while its shard hangs with it. Hand the shard over afterwards.
    Set(Entity),
    /// Let it go on from its last good state. It can be terminated or deleted as usual then.
    Release(Entity),
    /// Remove it with all that it has, and tell nobody.
    Remove(Entity),
}

#[derive(Debug, Args)]
struct Entity {
    #[arg(long, short, default_value = "default")]
    namespace: String,
    #[command(flatten)]
    id: Id,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Id {
    #[arg(long, value_name = "ID")]
    workflow: Option<String>,
    #[arg(long, value_name = "ID")]
    schedule: Option<String>,
    #[arg(long, value_name = "NAME")]
    deployment: Option<String>,
    /// One that runs on its own.
    #[arg(long, value_name = "ID")]
    activity: Option<String>,
    /// One that runs on its own.
    #[arg(long, value_name = "ID")]
    operation: Option<String>,
    /// A log entry that nobody can read.
    #[arg(long, value_name = "INDEX")]
    entry: Option<String>,
}

impl Entity {
    fn named(self) -> Named {
        let Id { workflow, schedule, deployment, activity, operation, entry } = self.id;
        let ids = [
            ("workflow", workflow),
            ("schedule", schedule),
            ("deployment", deployment),
            ("activity", activity),
            ("operation", operation),
            ("entry", entry),
        ];
        let (what, id) = ids.into_iter().find_map(|(what, id)| Some((what, id?))).unwrap_or_default();
        let namespace = if what == "entry" { String::new() } else { self.namespace };
        Named { what: what.to_owned(), namespace, id }
    }
}

pub(super) async fn run(address: &str, as_json: bool, options: Options) -> anyhow::Result<()> {
    let order = |action, entity: Entity| Asked::Order { action, entity: entity.named() };
    let asked = match options.command {
        None => Asked::List,
        Some(Command::Set(entity)) => order(Action::Quarantined, entity),
        Some(Command::Release(entity)) => order(Action::Release, entity),
        Some(Command::Remove(entity)) => order(Action::Remove, entity),
    };
    let all = ask(address, asked).await?;
    if as_json {
        say!("{}", serde_json::to_string_pretty(&all.iter().map(as_value).collect::<Vec<_>>())?);
    } else if all.is_empty() {
        say!("nothing is set apart");
    } else {
        all.iter().for_each(print);
    }
    Ok(())
}

async fn ask(address: &str, asked: Asked) -> anyhow::Result<Vec<Shown>> {
    match super::request(address, NodeMessage::Quarantine(asked)).await? {
        NodeReply::Quarantine(all) => Ok(all),
        _ => bail!("the node is of another release"),
    }
}

fn print(shown: &Shown) {
    let Named { what, namespace, id } = &shown.entity;
    if what == UNCONFIRMED_SHARD {
        say!("shard {id}: {}", shown.reason);
        return;
    }
    say!("{what} {id:?} of namespace {namespace:?}");
    let (shard, index, term) = (shown.shard, shown.index, shown.term);
    say!("  since {}, by entry {index} of shard {shard}, term {term}", when(shown));
    say!("  {}; {} bytes were not applied", shown.reason, shown.change.len());
}

fn as_value(shown: &Shown) -> serde_json::Value {
    let Named { what, namespace, id } = &shown.entity;
    json!({
        "what": what, "namespace": namespace, "id": id, "since": when(shown), "shard": shown.shard,
        "index": shown.index, "term": shown.term, "reason": shown.reason, "change": hex(&shown.change),
    })
}

/// As JSON has times.
fn when(shown: &Shown) -> String {
    Time(shown.at).proto().to_string()
}
