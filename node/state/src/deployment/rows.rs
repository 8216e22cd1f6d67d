//! Storage layout of a deployment: a head row followed by one row per version, so that a change
//! rewrites only what it touches.

use std::sync::Arc;

use everlog_types::id::{NamespaceId, SlotId};
use serde::{Deserialize, Serialize};

use super::{
    format_20,
    record::{DeploymentChange, DeploymentRecord, apply_change},
    state::{DeploymentKey, DeploymentState, Head, Version},
};
use crate::base::{
    codec::{self, CodecError},
    entity::EntityKey,
    rows::{self, ApplyError, Kind, Rows},
};

const ROW_KIND: u8 = b'D';
const ROW_VERSION: u8 = 1;

/// The value of a row. Stored: append variants, never modify them.
#[derive(Debug, Serialize, Deserialize)]
enum Stored {
    Head { key: DeploymentKey, version: u64, head: Head },
    Version { build_id: String, version: Version },
}

impl Stored {
    fn decode(row: &[u8]) -> Result<Stored, CodecError> {
        let body = codec::body(ROW_KIND, ROW_VERSION, row)?;
        match format_20::version(body) {
            Some((build_id, version)) => Ok(Stored::Version { build_id, version }),
            None => codec::decode_body(body),
        }
    }
}

/// Applies a committed change and returns the new state.
pub fn apply(
    rows: &mut impl Rows,
    change: &DeploymentChange,
) -> Result<Arc<DeploymentState>, ApplyError> {
    let (from, to) = range(&change.key);
    let found = states(rows.get(&from))?.pop().map_or(0, |state| state.version);
    rows::check_version(&change.key, change.version, found)?;

    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let before = rows.scan(from.clone(), to.clone()).into_iter().map(|(_, value)| value);
            let mut state =
                states(before)?.pop().unwrap_or_else(|| DeploymentState::fresh(change.key.clone()));
            apply_change(&mut state, change);
            Arc::new(state)
        }
    };

    if after.deleted {
        rows.erase(from.clone());
        rows.delete_range(from, to);
        return Ok(after);
    }

    rows.put(from, head_row(&after));
    for record in &change.records {
        let (DeploymentRecord::Version { build_id, .. }
        | DeploymentRecord::VersionDeleted { build_id }) = record
        else {
            continue;
        };
        match after.versions.get(build_id) {
            Some(version) => {
                rows.put(version_key(&after.key, build_id), version_row(build_id, version))
            }
            None => rows.delete(version_key(&after.key, build_id)),
        }
    }
    Ok(after)
}

/// All rows of a deployment.
pub fn all(state: &DeploymentState) -> impl Iterator<Item = rows::Row> {
    let versions = state.versions.iter();
    let versions =
        versions.map(|(id, version)| (version_key(&state.key, id), version_row(id, version)));
    [(state_key(&state.key), head_row(state))].into_iter().chain(versions)
}

/// Decodes deployments from row values in key order.
pub fn states<V: AsRef<[u8]>>(
    rows: impl IntoIterator<Item = V>,
) -> Result<Vec<DeploymentState>, CodecError> {
    let mut states: Vec<DeploymentState> = Vec::new();
    for row in rows {
        match Stored::decode(row.as_ref())? {
            Stored::Head { key, version, head } => {
                states.push(DeploymentState { version, head, ..DeploymentState::fresh(key) });
            }
            Stored::Version { build_id, version } => {
                let state = states.last_mut().ok_or(CodecError::Short)?;
                state.versions.insert(build_id, version);
            }
        }
    }
    Ok(states)
}

/// The key range of a deployment's rows.
pub fn range(key: &DeploymentKey) -> (Vec<u8>, Vec<u8>) {
    let from = state_key(key);
    let to = rows::end_of(&from);
    (from, to)
}

fn head_row(state: &DeploymentState) -> Vec<u8> {
    let DeploymentState { key, version, head, .. } = state;
    let head = Stored::Head { key: key.clone(), version: *version, head: head.clone() };
    codec::encode(ROW_KIND, ROW_VERSION, &head)
}

fn version_row(build_id: &str, version: &Version) -> Vec<u8> {
    let version = Stored::Version { build_id: build_id.to_owned(), version: version.clone() };
    codec::encode(ROW_KIND, ROW_VERSION, &version)
}

fn state_key(key: &DeploymentKey) -> Vec<u8> {
    let mut bytes = rows::kind_start(key.slot(), Kind::Deployment);
    rows::push_text(&mut bytes, key.namespace_id());
    rows::push_text(&mut bytes, key.name());
    bytes
}

fn version_key(key: &DeploymentKey, build_id: &str) -> Vec<u8> {
    let mut bytes = state_key(key);
    rows::push_text(&mut bytes, build_id);
    bytes
}

impl EntityKey for DeploymentKey {
    type Change = DeploymentChange;

    fn of_change(change: &Self::Change) -> Self {
        change.key.clone()
    }

    fn named(&self) -> (&'static str, &NamespaceId, &str) {
        ("deployment", self.namespace_id(), self.name())
    }

    fn with_id(namespace_id: &NamespaceId, id: &str) -> Vec<Self> {
        vec![Self::new(namespace_id, id)]
    }

    fn remove(&self, rows: &mut impl Rows) {
        let (from, to) = range(self);
        rows.delete_range(from, to);
    }

    fn slot(&self) -> SlotId {
        DeploymentKey::SLOT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_match_the_golden_file() {
        let encode = |row: &Stored| codec::encode(ROW_KIND, ROW_VERSION, row);
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/deployment-1.bin");
        let make = crate::testing::Sampler::make::<Stored>;
        crate::testing::check_golden(path, make, encode, Stored::decode);
    }

    #[test]
    fn rows_of_format_20_are_read() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/format-20/deployment-1.bin");
        let has_metadata = |row: &Stored| match row {
            Stored::Version { version, .. } => version.metadata_bytes() > 0,
            Stored::Head { .. } => false,
        };
        assert!(crate::testing::read_golden(path, Stored::decode).iter().any(has_metadata));
    }

    #[test]
    fn metadata_is_never_read_in_the_other_layout() {
        use prost::Message as _;

        use crate::deployment::state::Metadata;

        for (keys, payload_bytes) in (0..12).flat_map(|keys| (0..300).map(move |it| (keys, it))) {
            let entry = |key| (char::from(b'a' + key).to_string(), vec![b'y'; payload_bytes]);
            let mut metadata = Metadata { entries: (0..keys).map(entry).collect() };
            metadata.entries.values_mut().take(1).for_each(|payload| payload.truncate(3));
            let encoded = serde_bytes::ByteBuf::from(metadata.encode_to_vec());
            let mut old = Vec::new();
            codec::append(&mut old, &metadata.entries);

            let field_bytes = codec::size(&encoded);
            let version = Version {
                metadata: encoded.into(),
                last_modifier: "x".into(),
                ..Version::default()
            };
            let current = version_row("build", &version);
            // The modifier and the ends of two structs follow the metadata.
            let end = current.len() - codec::size(&version.last_modifier) - 2;
            let old = [&current[..end - field_bytes], &old, &current[end..]].concat();

            for row in [current, old] {
                let Ok(Stored::Version { version: read, .. }) = Stored::decode(&row) else {
                    panic!("{keys} keys with {payload_bytes} bytes");
                };
                assert_eq!(read, version);
            }
        }
    }

    #[test]
    fn keys_match_the_golden_file() {
        let key = DeploymentKey::new(&"namespace".into(), "shop");
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/deployment-keys-1.bin");
        crate::testing::check_golden_keys(path, [state_key(&key), version_key(&key, "build")]);
    }
}
