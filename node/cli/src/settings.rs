//! `everlog config get|set|unset|list`: the dynamic configuration of a running cluster.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use everlog_engine::cluster::{self, SettingChange};
use everlog_proto::cluster::{
    ChangeSettingsRequest, ListSettingsRequest, Setting, SettingName,
    change_settings_request::{Assignment, Change},
};
use everlog_util::text;
use serde_json::{Value, json};

use super::{
    format::{printable, table},
    operator::{AnyNode, call},
    output::Output,
    print, print_error,
    server::runtime,
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of a cluster setting that applies to a namespace or task queue, and its
    /// source.
    Get {
        /// A key, as in `everlog config list --all`.
        key: String,
        #[command(flatten)]
        constraints: Constraints,
        #[command(flatten)]
        options: Options,
    },
    /// Change a limit, a quota, a switch or the log level on all nodes.
    Set {
        /// A key, as in `everlog config list --all`.
        #[arg(required_unless_present = "file")]
        key: Option<String>,
        /// A number, a boolean, a duration, a text or JSON.
        #[arg(required_unless_present = "file", allow_negative_numbers = true)]
        value: Option<String>,
        /// Set all keys of a Temporal dynamic configuration file (YAML), replacing their earlier
        /// values.
        #[arg(long, short, conflicts_with_all = ["key", "value", "namespace", "task_queue", "task_type"])]
        file: Option<PathBuf>,
        #[command(flatten)]
        constraints: Constraints,
        #[command(flatten)]
        options: Options,
    },
    /// Remove the value that was set with exactly these constraints.
    Unset {
        /// A key, as in `everlog config list`.
        key: String,
        #[command(flatten)]
        constraints: Constraints,
        #[command(flatten)]
        options: Options,
    },
    /// List the cluster settings that have a value.
    List {
        /// Also list the defaults.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    #[command(flatten)]
    output: Output,
}

// An empty name, as from an unset shell variable, would widen the rule.
#[derive(Debug, Args)]
pub(super) struct Constraints {
    /// Only for this namespace.
    #[arg(long, short, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Only for task queues with this name.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    task_queue: Option<String>,
    /// Only for this type of task queue.
    #[arg(long, ignore_case = true, value_parser = ["workflow", "activity", "nexus"])]
    task_type: Option<String>,
}

impl Constraints {
    fn of(self, key: String) -> SettingName {
        let [namespace, task_queue, task_type] =
            [self.namespace, self.task_queue, self.task_type].map(Option::unwrap_or_default);
        SettingName { key, namespace, task_queue, task_type }
    }
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Get { key, constraints, options } => {
            let address = options.node.address()?;
            let name = constraints.of(key);
            let setting =
                runtime()?.block_on(call(&address, async |mut it| it.get_setting(name).await))?;
            if options.output.json {
                outln!("{:#}", setting_json(setting));
            } else {
                print_table(vec![setting]);
            }
        }
        Command::List { all, options } => {
            let address = options.node.address()?;
            let request = ListSettingsRequest { include_defaults: all };
            let reply = runtime()?
                .block_on(call(&address, async |mut it| it.list_settings(request).await))?;
            if options.output.json {
                outln!("{:#}", Value::from_iter(reply.settings.into_iter().map(setting_json)));
            } else {
                print_table(reply.settings);
            }
        }
        Command::Set { file: Some(path), options, .. } => {
            let document = json_of_yaml(&text::read(&path)?)
                .with_context(|| format!("cannot read {}", path.display()))?;
            change(options, Change::Document(document))?;
        }
        Command::Set { key, value, constraints, options, .. } => {
            let name = Some(constraints.of(key.unwrap_or_default()));
            change(options, Change::Set(Assignment { name, value: value.unwrap_or_default() }))?;
        }
        Command::Unset { key, constraints, options } => {
            change(options, Change::Unset(constraints.of(key)))?
        }
    }
    Ok(())
}

/// Converts a YAML document to a JSON object.
fn json_of_yaml(yaml: &str) -> Result<String> {
    let mut yaml: yaml_serde::Value = yaml_serde::from_str(yaml)?;
    if yaml.is_null() {
        return Ok("{}".to_owned());
    }
    ensure!(yaml.is_mapping(), "it is not a map from keys to lists of values");
    yaml.apply_merge()?;
    Ok(serde_json::to_string(&yaml)?)
}

fn change(options: Options, change: Change) -> Result<()> {
    let is_unset = matches!(change, Change::Unset(_));
    let address = options.node.address()?;
    let request = ChangeSettingsRequest { change: Some(change) };
    let reply =
        runtime()?.block_on(call(&address, async |mut it| it.change_settings(request).await))?;

    if options.output.json {
        let changes: Value = (reply.changes.into_iter())
            .map(|it| {
                named(
                    it.name,
                    [("old_value", parsed(&it.old_value)), ("new_value", parsed(&it.new_value))],
                )
            })
            .collect();
        let nodes = reply.unconfirmed_nodes;
        let warnings = reply.warnings;
        outln!(
            "{:#}",
            json!({ "changes": changes, "unconfirmed_nodes": nodes, "warnings": warnings })
        );
        return Ok(());
    }

    for warning in &reply.warnings {
        print_error(&format!("warning: {}", printable(warning)));
    }
    if reply.changes.is_empty() && is_unset {
        outln!(
            "nothing changed: no value was set with exactly these constraints; see `everlog config list`"
        );
        return Ok(());
    } else if reply.changes.is_empty() {
        outln!("nothing changed");
    }

    for change in reply.changes {
        let SettingName { key, namespace, task_queue, task_type } = change.name.unwrap_or_default();
        let name = cluster::SettingName { key, namespace, task_queue, task_type };
        let [old, new] =
            [change.old_value, change.new_value].map(|it| Some(it).filter(|it| !it.is_empty()));
        outln!("{}", printable(&SettingChange { name, old, new }.to_string()));
    }

    if reply.unconfirmed_nodes.is_empty() {
        outln!("in force on all nodes");
    }
    for node in reply.unconfirmed_nodes {
        outln!(
            "not confirmed by node {node}, which is unreachable or lagging; it applies the settings when it catches up"
        );
    }
    Ok(())
}

fn print_table(settings: Vec<Setting>) {
    let rows = settings.into_iter().map(|setting| {
        let source = source(&setting);
        let SettingName { key, namespace, task_queue, task_type } =
            setting.name.unwrap_or_default();
        let queue =
            if task_type.is_empty() { task_queue } else { format!("{task_queue} ({task_type})") };
        let [namespace, queue] =
            [namespace, queue].map(|it| if it.is_empty() { "*".to_owned() } else { it });
        vec![key, namespace, queue, source, setting.value]
    });
    print(format_args!("{}", table(&["KEY", "NAMESPACE", "TASK QUEUE", "SOURCE", "VALUE"], rows)));
}

fn source(setting: &Setting) -> String {
    setting.source().as_str_name().trim_start_matches("SOURCE_").to_ascii_lowercase()
}

fn setting_json(setting: Setting) -> Value {
    let fields = [("value", parsed(&setting.value)), ("source", source(&setting).into())];
    named(setting.name, fields)
}

/// An object with a key, the constraints that it has, and `fields`.
fn named(name: Option<SettingName>, fields: [(&str, Value); 2]) -> Value {
    let SettingName { key, namespace, task_queue, task_type } = name.unwrap_or_default();
    [("key", key), ("namespace", namespace), ("task_queue", task_queue), ("task_type", task_type)]
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(field, text)| (field, Value::from(text)))
        .chain(fields)
        .collect()
}

/// Null for an empty text.
fn parsed(json: &str) -> Value {
    serde_json::from_str(json).unwrap_or_default()
}
