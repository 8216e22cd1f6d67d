//! The layout of a version in format 20, in which its metadata was a map.
//!
//! Both layouts have the same version byte, and without metadata the same bytes. This one is tried
//! first, because the current one would accept anything as the metadata. It fails on the current one:
//! where it expects the length of a key, that has protobuf, which reads as more than 16 MiB.

use std::collections::{BTreeMap, BTreeSet};

use everlog_types::time::Time;
use prost::Message as _;
use serde::Deserialize;

use super::{
    record::{DeploymentChange, DeploymentRecord},
    state::{self, DeploymentKey, Drainage, Head, Metadata, PolledQueue},
};
use crate::{base::codec, schedule::state::Encoded};

/// The position of a deployment among the variants of an entry's part, and of a version among those
/// of a row.
const IN_PART: u32 = 2;
const IN_ROW: u32 = 1;

#[derive(Deserialize)]
struct Version {
    create_time: Time,
    create_request_id: Option<String>,
    routing_changed: Option<Time>,
    current_since: Option<Time>,
    ramping_since: Option<Time>,
    first_activation: Option<Time>,
    last_current: Option<Time>,
    last_deactivation: Option<Time>,
    drainage: Option<Drainage>,
    queues: BTreeSet<PolledQueue>,
    metadata: BTreeMap<String, Encoded>,
    last_modifier: String,
}

#[derive(Deserialize)]
struct NamedVersion {
    build_id: String,
    version: Version,
}

#[derive(Deserialize)]
enum Record {
    Head(Box<Head>),
    Version(NamedVersion),
    VersionDeleted { build_id: String },
    Deleted,
}

#[derive(Deserialize)]
struct Change {
    key: DeploymentKey,
    version: u64,
    records: Vec<Record>,
}

/// Decodes the body of a row as a build id and its version.
pub(super) fn version(body: &[u8]) -> Option<(String, state::Version)> {
    let NamedVersion { build_id, version } = codec::decode_variant(IN_ROW, body)?;
    Some((build_id, version.into()))
}

/// Decodes a part of a log entry as the change of a deployment.
pub(crate) fn change(body: &[u8]) -> Option<DeploymentChange> {
    let Change { key, version, records } = codec::decode_variant(IN_PART, body)?;
    let records = records.into_iter().map(|record| match record {
        Record::Head(head) => DeploymentRecord::Head(head),
        Record::Version(NamedVersion { build_id, version }) => {
            DeploymentRecord::Version { build_id, version: Box::new(version.into()) }
        }
        Record::VersionDeleted { build_id } => DeploymentRecord::VersionDeleted { build_id },
        Record::Deleted => DeploymentRecord::Deleted,
    });
    Some(DeploymentChange { key, version, records: records.collect(), prepared: None })
}

impl From<Version> for state::Version {
    fn from(old: Version) -> state::Version {
        let entries = old.metadata.into_iter().map(|(key, payload)| (key, payload.into_vec()));
        state::Version {
            create_time: old.create_time,
            create_request_id: old.create_request_id,
            routing_changed: old.routing_changed,
            current_since: old.current_since,
            ramping_since: old.ramping_since,
            first_activation: old.first_activation,
            last_current: old.last_current,
            last_deactivation: old.last_deactivation,
            drainage: old.drainage,
            queues: old.queues,
            metadata: Encoded::from(Metadata { entries: entries.collect() }.encode_to_vec()).into(),
            last_modifier: old.last_modifier,
        }
    }
}
