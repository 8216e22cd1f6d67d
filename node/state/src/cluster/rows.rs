//! Storage layout of the cluster state: one row per object, so that a change rewrites only what it
//! touches.

use std::{borrow::Cow, ops::Range};

use everlog_types::{
    id::{NamespaceId, NodeId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::{
    ApiKey, Cluster, Endpoint, Member, Namespace, Ownership, Record, ShardPlacement, SigningKey,
    SlotMap, StoredSettings, TaskQueueId, TaskQueueSettings,
    batches::{self, Batch},
    format_20,
};
use crate::base::{
    codec::{self, CodecError},
    rows::{end_of, push_text},
};

/// The prefix of all cluster rows in shard 0. It is outside the key range of every slot.
const START: &[u8] = b"\xff\xffcluster";

const OBJECT_KIND: u8 = b'K';
const OBJECT_VERSION: u8 = 1;

/// A key and its new value, or `None` to delete the row.
pub type Written = (Vec<u8>, Option<Vec<u8>>);

/// Identifies an object that has its own row.
enum Name {
    Head,
    Member(NodeId),
    Namespace(NamespaceId),
    Purge(NamespaceId),
    Placement,
    TaskQueue(TaskQueueId),
    Batch(NamespaceId, String),
    Endpoint(String),
    ApiKey(String),
    SigningKey,
    Settings,
    Ownership,
}

/// The value of a row. Stored: append variants, never modify them.
#[derive(Debug, Serialize, Deserialize)]
enum Object<'a> {
    Head { id: Cow<'a, str>, version: u64, feature_level: u32, slots: Cow<'a, SlotMap> },
    Member(Cow<'a, Member>),
    Namespace(Cow<'a, Namespace>),
    Purge(NamespaceId, Time),
    Placement(Cow<'a, ShardPlacement>),
    TaskQueue(Cow<'a, TaskQueueSettings>),
    Batch(Cow<'a, Batch>),
    Endpoint(Cow<'a, Endpoint>),
    ApiKey(Cow<'a, ApiKey>),
    SigningKey(SigningKey),
    Settings(Cow<'a, StoredSettings>),
    Ownership(Cow<'a, Ownership>),
}

/// The key range of all cluster rows.
pub fn range() -> Range<Vec<u8>> {
    START.to_vec()..end_of(START)
}

/// Applies a record and returns the rows to write.
pub fn apply(cluster: &mut Cluster, record: &Record) -> Vec<Written> {
    let mut names = changed(cluster, record);
    names.push(Name::Head);

    super::apply(cluster, record);
    names
        .iter()
        .map(|name| (name.key(), cluster.object(name).map(|object| object.encode())))
        .collect()
}

fn changed(cluster: &Cluster, record: &Record) -> Vec<Name> {
    match record {
        Record::Bootstrapped { .. } | Record::FeatureLevelRaised { .. } => Vec::new(),
        Record::Member(member) => vec![Name::Member(member.info.id)],
        Record::Namespace(namespace) => vec![Name::Namespace(namespace.id.clone())],
        Record::NamespacePurged { id } => {
            let queues = cluster.task_queues_of(id).map(|settings| Name::TaskQueue(settings.id()));
            queues.chain([Name::Namespace(id.clone()), Name::Purge(id.clone())]).collect()
        }
        Record::NamespacePurgeDue { id, .. } => vec![Name::Purge(id.clone())],
        Record::Placed(_) => vec![Name::Placement],
        Record::TaskQueue(settings) => vec![Name::TaskQueue(settings.id())],
        Record::TaskQueueDeleted(id) => vec![Name::TaskQueue(id.clone())],
        Record::Batch(batch) => vec![Name::Batch(batch.namespace_id.clone(), batch.job_id.clone())],
        Record::BatchUpdated(update) => {
            vec![Name::Batch(update.namespace_id.clone(), update.job_id.clone())]
        }
        Record::BatchDeleted { namespace_id, job_id } => {
            vec![Name::Batch(namespace_id.clone(), job_id.clone())]
        }
        Record::Endpoint(endpoint) => vec![Name::Endpoint(endpoint.id.clone())],
        Record::ApiKey(ApiKey { name, .. }) | Record::ApiKeyRevoked { name } => {
            vec![Name::ApiKey(name.clone())]
        }
        Record::SigningKey(_) => vec![Name::SigningKey],
        Record::Settings(_) => vec![Name::Settings],
        Record::Ownership(_) => vec![Name::Ownership],
        Record::EndpointDeleted { id } => vec![Name::Endpoint(id.clone())],
    }
}

impl Name {
    fn key(&self) -> Vec<u8> {
        let (letter, texts): (u8, &[&str]) = match self {
            Name::Head => (b'h', &[]),
            Name::Member(id) => return [START, b"m", &id.get().to_be_bytes()].concat(),
            Name::Namespace(id) => (b'n', &[id]),
            Name::Purge(id) => (b'p', &[id]),
            Name::Placement => (b's', &[]),
            Name::TaskQueue((namespace_id, name, kind)) => {
                let mut key = [START, b"q", &kind.to_be_bytes()].concat();
                push_text(&mut key, namespace_id);
                push_text(&mut key, name);
                return key;
            }
            Name::Batch(namespace_id, job_id) => (b'b', &[namespace_id, job_id]),
            Name::Endpoint(id) => (b'e', &[id]),
            Name::ApiKey(name) => (b'k', &[name]),
            Name::SigningKey => (b't', &[]),
            Name::Settings => (b'd', &[]),
            Name::Ownership => (b'o', &[]),
        };

        let mut key = [START, &[letter]].concat();
        for text in texts {
            push_text(&mut key, text);
        }
        key
    }
}

impl Object<'_> {
    fn encode(&self) -> Vec<u8> {
        codec::encode(OBJECT_KIND, OBJECT_VERSION, self)
    }

    fn decode(row: &[u8]) -> Result<Object<'static>, CodecError> {
        let body = codec::body(OBJECT_KIND, OBJECT_VERSION, row)?;
        codec::decode_body(body).or_else(|error| {
            let batch = format_20::batch(format_20::IN_ROW, body).ok_or(error)?;
            Ok(Object::Batch(Cow::Owned(batch)))
        })
    }
}

impl Cluster {
    fn object(&self, name: &Name) -> Option<Object<'_>> {
        Some(match name {
            Name::Head => Object::Head {
                id: (&self.id).into(),
                version: self.version,
                feature_level: self.feature_level,
                slots: Cow::Borrowed(&self.slots),
            },
            Name::Member(id) => Object::Member(Cow::Borrowed(self.members.get(id)?)),
            Name::Namespace(id) => Object::Namespace(Cow::Borrowed(self.namespaces.get(id)?)),
            Name::Purge(id) => {
                self.purges.get_key_value(id).map(|(id, at)| Object::Purge(id.clone(), *at))?
            }
            Name::Placement => Object::Placement(Cow::Borrowed(&self.placement)),
            Name::TaskQueue(id) => Object::TaskQueue(Cow::Borrowed(self.task_queues.get(id)?)),
            Name::Batch(namespace_id, job_id) => {
                Object::Batch(Cow::Borrowed(batches::find(self, namespace_id, job_id).ok()?))
            }
            Name::ApiKey(name) => Object::ApiKey(Cow::Borrowed(self.api_keys.get(name)?)),
            Name::SigningKey => {
                Object::SigningKey(Some(self.signing_key).filter(SigningKey::is_set)?)
            }
            Name::Settings if *self.settings == StoredSettings::default() => return None,
            Name::Settings => Object::Settings(Cow::Borrowed(&*self.settings)),
            Name::Ownership if *self.ownership == Ownership::default() => return None,
            Name::Ownership => Object::Ownership(Cow::Borrowed(&*self.ownership)),
            Name::Endpoint(id) => Object::Endpoint(Cow::Borrowed(self.endpoints.get(id)?)),
        })
    }

    /// Rebuilds the state from the values of its rows, on top of [`Cluster::initial`].
    pub fn of_rows<V: AsRef<[u8]>>(
        shards: u16,
        rows: impl IntoIterator<Item = V>,
    ) -> Result<Cluster, CodecError> {
        let mut cluster = Cluster::initial(shards);
        for row in rows {
            match Object::decode(row.as_ref())? {
                Object::Head { id, version, feature_level, slots } => {
                    cluster.id = id.into_owned();
                    cluster.version = version;
                    cluster.feature_level = feature_level;
                    cluster.slots = slots.into_owned();
                }
                Object::Member(member) => {
                    cluster.members.insert(member.info.id, member.into_owned());
                }
                Object::Namespace(namespace) => cluster.put_namespace(namespace.into_owned()),
                Object::Purge(id, at) => {
                    cluster.purges.insert(id, at);
                }
                Object::Placement(placement) => cluster.placement = placement.into_owned(),
                Object::TaskQueue(settings) => cluster.put_task_queue(settings.into_owned()),
                Object::Batch(batch) => batches::put(&mut cluster, batch.into_owned()),
                Object::ApiKey(key) => cluster.put_api_key(key.into_owned()),
                Object::SigningKey(key) => cluster.signing_key = key,
                Object::Settings(settings) => cluster.settings = settings.into_owned().into(),
                Object::Ownership(ownership) => cluster.ownership = ownership.into_owned().into(),
                Object::Endpoint(endpoint) => cluster.put_endpoint(endpoint.into_owned()),
            }
        }
        Ok(cluster)
    }
}

/// All rows of a state.
#[cfg(any(test, feature = "testing"))]
pub fn whole(cluster: &Cluster) -> std::collections::BTreeMap<Vec<u8>, Vec<u8>> {
    let names = cluster.members.keys().map(|id| Name::Member(*id));
    let names = names.chain(cluster.namespaces.keys().cloned().map(Name::Namespace));
    let names = names.chain(cluster.purges.keys().cloned().map(Name::Purge));
    let names = names
        .chain([Name::Placement, Name::SigningKey, Name::Settings, Name::Ownership])
        .chain(cluster.api_keys.keys().cloned().map(Name::ApiKey));
    let names = names.chain(cluster.task_queues.keys().cloned().map(Name::TaskQueue));
    let names = names.chain(cluster.batches.keys().cloned().map(|(of, job)| Name::Batch(of, job)));
    let names =
        names.chain(cluster.endpoints.keys().cloned().map(Name::Endpoint)).chain([Name::Head]);
    names.filter_map(|name| Some((name.key(), cluster.object(&name)?.encode()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_match_the_golden_file() {
        let make = crate::testing::Sampler::make::<Object<'static>>;
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/cluster-1.bin");
        crate::testing::check_golden(path, make, Object::encode, Object::decode);
    }

    #[test]
    fn rows_of_earlier_formats_are_read() {
        for format in 20..=23 {
            let root = env!("CARGO_MANIFEST_DIR");
            let path = format!("{root}/golden/format-{format}/cluster-1.bin");
            let rows = crate::testing::read_golden(&path, Object::decode);
            assert!(rows.iter().any(|row| matches!(row, Object::Batch(_))));
        }
    }

    #[test]
    fn keys_match_the_golden_file() {
        let names = [
            Name::Head,
            Name::Member(NodeId::new(7)),
            Name::Namespace("namespace".into()),
            Name::Purge("namespace".into()),
            Name::Placement,
            Name::TaskQueue(("namespace".into(), "queue".into(), 2)),
            Name::Batch("namespace".into(), "job".into()),
            Name::Endpoint("endpoint".into()),
            Name::ApiKey("key".into()),
            Name::SigningKey,
            Name::Settings,
            Name::Ownership,
        ];
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/cluster-keys-1.bin");
        crate::testing::check_golden_keys(path, names.iter().map(Name::key));
    }
}
