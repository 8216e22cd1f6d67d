//! `everlog cluster quarantine`: lists, adds, releases and removes quarantined entities.

use clap::{Args, Subcommand};
use everlog_proto::cluster::{
    ChangeQuarantineRequest, EntityName, ListQuarantineRequest, QuarantinedEntity,
    change_quarantine_request::Action,
};
use everlog_types::time::Time;
use serde_json::json;

use super::call;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the quarantined entities. This is the default.
    List,
    /// Quarantine an entity, even if its shard is stuck on it. Transfer the shard's leadership
    /// afterwards.
    Add(Entity),
    /// Resume an entity from its last good state. It can then be terminated or deleted as usual.
    Release(Entity),
    /// Delete a quarantined entity and all its data. A workflow's callers see it as terminated.
    Remove(Entity),
}

#[derive(Debug, Args)]
struct Entity {
    /// The namespace of the entity.
    #[arg(long, short, default_value = "default")]
    namespace: String,
    #[command(flatten)]
    id: Id,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Id {
    /// A workflow.
    #[arg(long, value_name = "ID")]
    workflow: Option<String>,
    /// A schedule.
    #[arg(long, value_name = "ID")]
    schedule: Option<String>,
    /// A worker deployment.
    #[arg(long, value_name = "NAME")]
    deployment: Option<String>,
    /// A standalone activity.
    #[arg(long, value_name = "ID")]
    activity: Option<String>,
    /// A standalone Nexus operation.
    #[arg(long, value_name = "ID")]
    operation: Option<String>,
    /// A log entry that cannot be decoded.
    #[arg(long, value_name = "INDEX")]
    entry: Option<String>,
}

impl Entity {
    fn name(self) -> EntityName {
        let Id { workflow, schedule, deployment, activity, operation, entry } = self.id;
        let ids = [
            ("workflow", workflow),
            ("schedule", schedule),
            ("deployment", deployment),
            ("activity", activity),
            ("operation", operation),
            ("entry", entry),
        ];
        let (kind, id) =
            ids.into_iter().find_map(|(kind, id)| Some((kind, id?))).unwrap_or_default();
        let namespace = if kind == "entry" { String::new() } else { self.namespace };
        EntityName { kind: kind.to_owned(), namespace, id }
    }
}

pub(super) async fn run(address: &str, as_json: bool, options: Options) -> anyhow::Result<()> {
    let change = match options.command {
        None | Some(Command::List) => None,
        Some(Command::Add(entity)) => Some((Action::Add, entity)),
        Some(Command::Release(entity)) => Some((Action::Release, entity)),
        Some(Command::Remove(entity)) => Some((Action::Remove, entity)),
    };
    if let Some((action, entity)) = change {
        let request =
            ChangeQuarantineRequest { action: action.into(), entity: Some(entity.name()) };
        call(address, async |mut it| it.change_quarantine(request).await).await?;
    }

    let listed =
        call(address, async |mut it| it.list_quarantine(ListQuarantineRequest {}).await).await?;
    if as_json {
        let entities: Vec<_> = listed.entities.iter().map(to_json).collect();
        outln!(
            "{:#}",
            json!({ "entities": entities, "unconfirmed_shards": listed.unconfirmed_shards })
        );
        return Ok(());
    }

    for entity in &listed.entities {
        print(entity);
    }
    for shard in &listed.unconfirmed_shards {
        outln!("shard {shard}: its leader did not reply, so the list may be out of date");
    }
    if listed.entities.is_empty() && listed.unconfirmed_shards.is_empty() {
        outln!("nothing is quarantined");
    }
    Ok(())
}

fn print(it: &QuarantinedEntity) {
    let EntityName { kind, namespace, id } = it.entity.clone().unwrap_or_default();
    outln!("{kind} {id:?} of namespace {namespace:?}");
    outln!("  since {}, by entry {} of shard {}, term {}", since(it), it.index, it.shard, it.term);
    outln!(
        "  {}; {} bytes were not applied",
        crate::format::printable(&it.reason),
        it.change.len()
    );
}

fn to_json(it: &QuarantinedEntity) -> serde_json::Value {
    let EntityName { kind, namespace, id } = it.entity.clone().unwrap_or_default();
    json!({
        "kind": kind, "namespace": namespace, "id": id, "since": since(it), "shard": it.shard,
        "index": it.index, "term": it.term, "reason": it.reason, "change": hex::encode(&it.change),
    })
}

/// Formats the time of the quarantine as RFC 3339.
fn since(it: &QuarantinedEntity) -> String {
    Time(it.since_unix_nanos).proto().to_string()
}
