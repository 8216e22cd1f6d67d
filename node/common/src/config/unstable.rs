//! The tuning keys of Raft and the store, which are exempt from the compatibility promise.
//!
//! The reference and the test of the promise take them from the output of `everlog config show`.

use serde::Serialize;

/// Unstable keys that an operator may have a reason to set.
const LISTED: &[&str] = &[
    "raft.heartbeat_ms",
    "raft.election_min_ms",
    "raft.election_max_ms",
    "raft.balance_ms",
    "raft.slow_node_ms",
    "raft.consistency_check_ms",
    "store.cache_bytes",
];

/// Unstable keys that exist for tests and benchmarks. They are shown only if they were changed.
const HIDDEN: &[&str] = &[
    "raft.append_entries_max",
    "raft.append_bytes_max",
    "raft.snapshot_entries",
    "raft.snapshot_keep_entries",
    "raft.lag_entries_max",
    "store.segment_bytes",
    "store.log_bytes_max",
    "store.batch_bytes_max",
    "store.checkpoint_bytes",
    "store.checkpoint_seconds",
];

/// Marks the unstable keys in one section of a rendered file, and moves them to the section's end.
///
/// A key at its default is commented out, so that a saved copy of the file stays valid when the key
/// is removed.
pub(super) fn mark<S: Serialize + Default>(
    file: &str,
    name: &str,
    section: &S,
) -> Result<String, toml::ser::Error> {
    let lines = toml::to_string_pretty(section)?;
    let defaults = toml::to_string_pretty(&S::default())?;

    let mut stable = String::new();
    let mut unstable = String::new();
    for line in lines.lines() {
        let field = line.split_once(" = ").map_or(line, |(field, _)| field);
        let key = format!("{name}.{field}");
        let is_listed = LISTED.contains(&key.as_str());
        let is_hidden = HIDDEN.contains(&key.as_str());
        let is_changed = !defaults.lines().any(|default| default == line);

        if !is_listed && !is_hidden {
            stable += &format!("{line}\n");
        } else if is_changed {
            unstable += &format!("{line}  # unstable\n");
        } else if is_listed {
            unstable += &format!("# {line}  # unstable\n");
        }
    }

    let plain = format!("[{name}]\n{lines}");
    debug_assert!(file.contains(&plain), "a section renders alone as it does in the file");
    Ok(file.replacen(&plain, &format!("[{name}]\n{stable}{unstable}"), 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn an_unstable_key_is_set_only_if_it_was_changed() {
        let defaults = Config::default().to_toml().unwrap();
        for key in LISTED.iter().chain(HIDDEN) {
            let (_, field) = key.split_once('.').unwrap();
            assert!(!defaults.contains(&format!("\n{field} = ")), "{key}");
            assert_eq!(defaults.contains(&format!("# {field} = ")), LISTED.contains(key), "{key}");

            let changed: Config = toml::from_str(&format!("{key} = 7")).unwrap();
            let text = changed.to_toml().unwrap();
            assert!(text.contains(&format!("\n{field} = 7  # unstable\n")), "{text}");
            assert_eq!(toml::from_str::<Config>(&text).unwrap(), changed);
        }
    }
}
