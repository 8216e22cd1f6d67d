//! The stored dynamic configuration. Keys and values are opaque here: the API parses them, before and after.
//!
//! There are two layers. Operators set values one by one. Below those lie the values of a configuration file: each node
//! announces its own when it starts, and the file that changed last applies to all nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Cluster, MemberState, NodeId, Record, Reply};
use crate::base::{codec, reject::Reject};

/// Maximum encoded size of one layer.
pub const SETTINGS_BYTES_MAX: usize = 1 << 20;

/// A key with its constraints, of which an empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingName {
    pub key: String,
    /// The name of a namespace, which need not exist.
    pub namespace: String,
    pub task_queue: String,
    /// `Workflow`, `Activity` or `Nexus`.
    pub task_type: String,
}

/// Values as JSON.
pub type SettingValues = BTreeMap<SettingName, String>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredSettings {
    pub of_operator: SettingValues,
    pub of_file: SettingValues,
    /// The hash of the values that each node announced last, unless it had none.
    pub(super) announced: BTreeMap<NodeId, u64>,
}

/// An operator's change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SettingsEdit {
    Set(SettingName, String),
    Unset(SettingName),
    /// Replaces the operator's values of these keys, whatever their constraints.
    Replace {
        keys: BTreeSet<String>,
        values: SettingValues,
    },
}

/// The value of a name before and after a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SettingChange {
    pub name: SettingName,
    pub old: Option<String>,
    pub new: Option<String>,
}

impl StoredSettings {
    /// The values of both layers. The operator's replace those of the file that have the same name.
    pub fn merged(&self) -> BTreeMap<&SettingName, &String> {
        let mut merged: BTreeMap<_, _> = self.of_file.iter().collect();
        merged.extend(&self.of_operator);
        merged
    }

    /// The value with exactly these constraints.
    pub fn get(&self, name: &SettingName) -> Option<&String> {
        self.of_operator.get(name).or_else(|| self.of_file.get(name))
    }

    /// The value that applies to `name`, with Temporal's precedence of constraints.
    pub fn resolve(&self, name: &SettingName) -> Option<(SettingName, &String)> {
        let (namespace, queue, kind) = (&*name.namespace, &*name.task_queue, &*name.task_type);
        let of_queue = [[namespace, queue, kind], [namespace, queue, ""], ["", queue, ""]];
        let of_queue = of_queue.into_iter().filter(|_| !queue.is_empty());
        of_queue.chain([[namespace, "", ""], [""; 3]]).find_map(|constraints| {
            let [namespace, task_queue, task_type] = constraints.map(str::to_owned);
            let name = SettingName { key: name.key.clone(), namespace, task_queue, task_type };
            self.get(&name).map(|value| (name, value))
        })
    }

    /// The members whose file has values, each with whether those are the ones that apply.
    pub fn files<'a>(&'a self, cluster: &'a Cluster) -> impl Iterator<Item = (NodeId, bool)> + 'a {
        let applied = hash(&self.of_file);
        let is_member =
            move |node: &NodeId| cluster.members.get(node).is_none_or(|it| it.state != MemberState::Removed);
        self.announced
            .iter()
            .filter(move |(node, _)| is_member(node))
            .map(move |(node, it)| (*node, Some(*it) == applied))
    }

    fn file_owner(&self, cluster: &Cluster) -> Option<NodeId> {
        self.files(cluster).find_map(|(node, applies)| applies.then_some(node))
    }
}

fn hash(values: &SettingValues) -> Option<u64> {
    (!values.is_empty()).then(|| xxh3_64(&codec::encode(0, 0, values)))
}

pub(super) fn edit(cluster: &Cluster, edit: &SettingsEdit) -> Result<(Vec<Record>, Reply), Reject> {
    let mut after = StoredSettings::clone(&cluster.settings);
    match edit {
        SettingsEdit::Set(name, value) => drop(after.of_operator.insert(name.clone(), value.clone())),
        SettingsEdit::Unset(name) => {
            // A file's values can outlive the file, through a restore or the removal of its node.
            if after.of_operator.remove(name).is_none()
                && after.of_file.remove(name).is_some()
                && let Some(node) = cluster.settings.file_owner(cluster)
            {
                return Err(Reject::FailedPrecondition(format!(
                    "cannot unset {name}: its value comes from the [dynamic] section of node {node}; remove it \
                     there, or override it with `everlog config set`"
                )));
            }
        }
        SettingsEdit::Replace { keys, values } => {
            after.of_operator.retain(|name, _| !keys.contains(&name.key));
            after.of_operator.extend(values.clone());
        }
    }
    commit(&cluster.settings, after)
}

/// Takes the file of a starting node. A restart with an outdated file, or a node without values, overrides no other
/// member's file.
pub(super) fn announce(
    cluster: &Cluster,
    node: NodeId,
    values: &SettingValues,
) -> Result<(Vec<Record>, Reply), Reject> {
    let (mut after, new) = (StoredSettings::clone(&cluster.settings), hash(values));
    let has_changed = after.announced.remove(&node) != new;
    after.announced.extend(new.map(|hash| (node, hash)));
    let applies = match after.file_owner(cluster) {
        Some(_) => has_changed && new.is_some(),
        None => has_changed || new.is_some(),
    };
    if applies {
        after.of_file.clone_from(values);
    }
    commit(&cluster.settings, after)
}

fn commit(before: &StoredSettings, after: StoredSettings) -> Result<(Vec<Record>, Reply), Reject> {
    if codec::size(&after.of_operator).max(codec::size(&after.of_file)) > SETTINGS_BYTES_MAX {
        return Err(Reject::FailedPrecondition(format!(
            "the settings would exceed {SETTINGS_BYTES_MAX} bytes"
        )));
    }
    let names: BTreeSet<_> = before.merged().into_keys().chain(after.merged().into_keys()).collect();
    let changes = names.into_iter().filter_map(|name| {
        let (old, new) = (before.get(name), after.get(name));
        let differs = old != new || before.of_operator.get(name) != after.of_operator.get(name);
        differs.then(|| SettingChange { name: name.clone(), old: old.cloned(), new: new.cloned() })
    });
    let reply = Reply::Settings(changes.collect());
    Ok((Vec::from_iter((after != *before).then_some(Record::Settings(after))), reply))
}

impl fmt::Display for SettingName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)?;
        [("namespace", &self.namespace), ("task-queue", &self.task_queue), ("task-type", &self.task_type)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .try_for_each(|(constraint, value)| write!(f, " {constraint}={value}"))
    }
}

/// Long values are cut, so that both fit into an audit record.
impl fmt::Display for SettingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [old, new] = [&self.old, &self.new].map(|value| value.as_deref().unwrap_or("unset"));
        write!(f, "{}: {old:.400} -> {new:.400}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::apply;

    fn name() -> SettingName {
        SettingName { key: "k".into(), ..SettingName::default() }
    }

    /// Applies a decision, and returns the value and the nodes whose file does not apply.
    fn after(
        cluster: &mut Cluster,
        decide: impl Fn(&Cluster) -> Result<(Vec<Record>, Reply), Reject>,
    ) -> String {
        decide(cluster).unwrap().0.iter().for_each(|record| apply(cluster, record));
        let others: Vec<_> = cluster.settings.files(cluster).filter(|it| !it.1).map(|it| it.0).collect();
        format!("{} {others:?}", cluster.settings.get(&name()).map_or("-", String::as_str))
    }

    fn start(cluster: &mut Cluster, node: NodeId, value: Option<&str>) -> String {
        after(cluster, |it| {
            announce(it, node, &value.iter().map(|value| (name(), (*value).to_owned())).collect())
        })
    }

    #[test]
    fn the_file_that_changed_last_applies() {
        let mut cluster = Cluster::initial(1);
        for (node, value, expected) in [
            (1, Some("a"), "a []"),
            (3, None, "a []"),
            (2, Some("a"), "a []"),
            (1, Some("b"), "b [2]"),
            (2, Some("a"), "b [2]"),
            (2, None, "b []"),
            (1, None, "- []"),
        ] {
            assert_eq!(start(&mut cluster, node, value), expected, "node {node} with {value:?}");
        }
    }

    #[test]
    fn an_operator_overrides_the_file() {
        let mut cluster = Cluster::initial(1);
        assert_eq!(after(&mut cluster, |it| edit(it, &SettingsEdit::Set(name(), "set".into()))), "set []");
        assert_eq!(start(&mut cluster, 1, Some("file")), "set []");
        assert_eq!(after(&mut cluster, |it| edit(it, &SettingsEdit::Unset(name()))), "file []");
        assert!(edit(&cluster, &SettingsEdit::Unset(name())).is_err());
        assert!(edit(&cluster, &SettingsEdit::Set(name(), "x".repeat(SETTINGS_BYTES_MAX))).is_err());
    }
}
