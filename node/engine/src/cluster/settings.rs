//! The stored dynamic configuration. Keys and values are opaque here: the API parses them, before
//! and after.
//!
//! There are two layers. Operators set values one by one. Below those lie the values of a
//! configuration file: each node announces its own when it starts, and the file that changed last
//! applies to all nodes.

use std::{collections::BTreeSet, fmt};

use everlog_state::{
    base::{codec, reject::Reject},
    cluster::settings::hash,
};
use everlog_types::id::NodeId;
use serde::{Deserialize, Serialize};

use super::{Cluster, Record, Reply};

pub use everlog_state::cluster::settings::{SettingName, SettingValues, StoredSettings};

/// Maximum encoded size of one layer. A change beyond it gets `FAILED_PRECONDITION`.
pub const SETTINGS_BYTES_MAX: usize = 1 << 20;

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

pub(super) fn edit(cluster: &Cluster, edit: &SettingsEdit) -> Result<(Vec<Record>, Reply), Reject> {
    let mut after = StoredSettings::clone(&cluster.settings);
    match edit {
        SettingsEdit::Set(name, value) => {
            drop(after.of_operator.insert(name.clone(), value.clone()))
        }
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

/// Takes the file of a starting node. A restart with an outdated file, or a node without values,
/// overrides no other member's file.
pub(super) fn announce(
    cluster: &Cluster,
    node: NodeId,
    values: &SettingValues,
) -> Result<(Vec<Record>, Reply), Reject> {
    let mut after = StoredSettings::clone(&cluster.settings);
    let new = hash(values);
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

    let names: BTreeSet<_> =
        before.merged().into_keys().chain(after.merged().into_keys()).collect();
    let changes = names.into_iter().filter_map(|name| {
        let old = before.get(name);
        let new = after.get(name);
        let differs = old != new || before.of_operator.get(name) != after.of_operator.get(name);
        differs.then(|| SettingChange { name: name.clone(), old: old.cloned(), new: new.cloned() })
    });
    let reply = Reply::Settings(changes.collect());

    let records = if after == *before { Vec::new() } else { vec![Record::Settings(after)] };
    Ok((records, reply))
}

/// Long values are cut, so that both fit into an audit record.
/// Hides the credentials in a value that is a URL.
fn without_password(value: &str) -> String {
    let Some((scheme, rest)) = value.split_once("://") else { return value.to_owned() };
    let authority = rest.split('/').next().unwrap_or_default();
    authority
        .rfind('@')
        .map_or_else(|| value.to_owned(), |at| format!("{scheme}://***{}", &rest[at..]))
}

impl fmt::Display for SettingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [old, new] = [&self.old, &self.new]
            .map(|value| without_password(value.as_deref().unwrap_or("unset")));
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
        let others: Vec<_> =
            cluster.settings.files(cluster).filter(|it| !it.1).map(|it| it.0).collect();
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
            assert_eq!(
                start(&mut cluster, NodeId::new(node), value),
                expected,
                "node {node} with {value:?}"
            );
        }
    }

    #[test]
    fn an_operator_overrides_the_file() {
        let mut cluster = Cluster::initial(1);
        assert_eq!(
            after(&mut cluster, |it| edit(it, &SettingsEdit::Set(name(), "set".into()))),
            "set []"
        );
        assert_eq!(start(&mut cluster, NodeId::new(1), Some("file")), "set []");
        assert_eq!(after(&mut cluster, |it| edit(it, &SettingsEdit::Unset(name()))), "file []");
        assert!(edit(&cluster, &SettingsEdit::Unset(name())).is_err());
        assert!(
            edit(&cluster, &SettingsEdit::Set(name(), "x".repeat(SETTINGS_BYTES_MAX))).is_err()
        );
    }
}
