//! The row and the commands that take an entity out of service.

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, CodecError},
        entity::catch_panic,
        reject::Reject,
        rows::{self, Kind, Rows},
    },
    entity::Entity,
    standalone,
    task::{self, Offer},
    workflow::run_rows,
};

/// The key of the row that marks an entity as quarantined.
pub fn row_key(entity: &Entity) -> Vec<u8> {
    let (kind, namespace_id, id) = entity.named();
    let mut key = rows::kind_start(entity.slot(), Kind::Quarantine);
    for text in [kind, namespace_id.as_str(), &id] {
        rows::push_text(&mut key, text);
    }
    key
}

/// The cause and time of an entity's quarantine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Quarantine {
    pub entity: Entity,
    /// Index and term of the entry that caused it.
    pub index: u64,
    pub term: u64,
    /// When the entry was proposed.
    pub at: Time,
    pub reason: String,
    /// The encoded change that failed to apply. Empty for a manual quarantine.
    #[serde(with = "serde_bytes")]
    pub change: Vec<u8>,
}

const QUARANTINE_KIND: u8 = b'A';
const QUARANTINE_VERSION: u8 = 1;

impl Quarantine {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(QUARANTINE_KIND, QUARANTINE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Quarantine, CodecError> {
        codec::decode(QUARANTINE_KIND, QUARANTINE_VERSION, bytes)
    }

    /// The error for requests to the entity.
    pub fn rejection(&self) -> Reject {
        Reject::FailedPrecondition(format!(
            "{} is quarantined since entry {} of its shard: {}. To release or remove it, see `everlog cluster quarantine`",
            self.entity, self.index, self.reason
        ))
    }
}

/// An operator's command, stored as a log entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum QuarantineCommand {
    /// Takes the entity out of service, even if it has work in flight.
    Quarantine { entity: Entity, reason: String, at: Time },
    /// Resumes the entity from its last good state.
    Release(Entity),
    /// Deletes all rows of a quarantined entity.
    Remove(Entity),
    /// Releases the entity and applies an encoded entry that deletes it, with no decision between
    /// the two. If that entry does not apply, the entity stays quarantined.
    Delete {
        entity: Entity,
        #[serde(with = "serde_bytes")]
        entry: Vec<u8>,
    },
}

pub const COMMAND_KIND: u8 = b'O';
const COMMAND_VERSION: u8 = 1;

impl QuarantineCommand {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_KIND, COMMAND_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<QuarantineCommand, CodecError> {
        codec::decode(COMMAND_KIND, COMMAND_VERSION, bytes)
    }

    pub fn entity(&self) -> &Entity {
        match self {
            QuarantineCommand::Quarantine { entity, .. }
            | QuarantineCommand::Release(entity)
            | QuarantineCommand::Remove(entity)
            | QuarantineCommand::Delete { entity, .. } => entity,
        }
    }
}

/// Writes the quarantine row and deletes the rows that would wake the entity or offer its tasks.
pub fn write_quarantine(rows: &mut impl Rows, quarantine: &Quarantine) {
    for key in wake_rows(rows, &quarantine.entity) {
        rows.delete(key);
    }
    for task in stored_tasks(rows, &quarantine.entity) {
        task::rows::replace(rows, Some(&task), None);
    }
    rows.put(row_key(&quarantine.entity), quarantine.encode());
}

/// The keys of the rows that wake an entity. Its state may be the cause of the quarantine, so a
/// panic yields none.
pub fn wake_rows(rows: &impl Rows, entity: &Entity) -> Vec<Vec<u8>> {
    catch_panic(|| Ok::<_, CodecError>(entity.wake_rows(rows))).unwrap_or_default()
}

/// The tasks that an entity has outside of quarantine. A row that stayed behind would block its
/// flow.
pub fn stored_tasks(rows: &impl Rows, entity: &Entity) -> Vec<Offer> {
    let tasks = || match entity {
        Entity::Workflow(key) => {
            run_rows::tasks(rows, key).unwrap_or_else(|| task::rows::search(rows, key, false))
        }
        Entity::Standalone(key) if key.kind == standalone::Kind::Activity => {
            standalone::rows::tasks(rows, key)
                .unwrap_or_else(|| task::rows::search(rows, &key.named, true))
        }
        _ => Vec::new(),
    };
    catch_panic(|| Ok::<_, CodecError>(tasks())).unwrap_or_default()
}
