//! Quarantine: a committed change that cannot be applied disables only its own entity.
//!
//! Every replica must apply every committed entry, deterministically, or the shard stops. If a part of an entry cannot
//! be decoded, does not match its entity's version, or panics when applied, its writes are rolled back and a
//! [`Quarantine`] row is written instead. All replicas apply the same bytes to the same rows, so they all do the same.
//!
//! A quarantined entity is out of service: requests are rejected, timers do not fire, tasks are not offered and later
//! changes are skipped, until an operator releases or removes it with a [`QuarantineCommand`].

#[cfg(test)]
mod scenarios;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::base::entity::catch_panic;
use crate::{
    base::{
        codec::{self, CodecError},
        reject::Reject,
        rows::{self, ApplyError, Kind, Rows},
        time::Time,
        token::TaskToken,
    },
    deployment::{self, DeploymentState},
    entity::{
        Entity,
        entry::{Entry, Frame, Part},
        event_log,
    },
    standalone,
    task::{self, Offer},
    workflow::run_rows,
};

/// The key of the row that marks an entity as quarantined.
pub fn row_key(entity: &Entity) -> Vec<u8> {
    let (kind, namespace_id, id) = entity.named();
    let mut key = rows::kind_start(entity.slot(), Kind::Quarantine);
    for text in [kind, namespace_id, &id] {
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
            | QuarantineCommand::Remove(entity) => entity,
        }
    }
}

/// The position of an entry in its shard's log, and the shard's properties needed to apply it.
#[derive(Clone, Copy, Debug)]
pub struct LogPosition {
    /// The first slot of the shard.
    pub slot: u16,
    pub index: u64,
    pub term: u64,
    /// False only if no namespace has its event log enabled in this shard.
    pub has_event_log: bool,
}

impl LogPosition {
    /// The quarantine record for an entry that cannot be attributed to an entity.
    pub fn unreadable(&self, at: Time, reason: String, bytes: &[u8]) -> Quarantine {
        let entity = Entity::Entry { slot: self.slot, index: self.index };
        self.quarantine(entity, at, reason, bytes.to_vec())
    }

    fn quarantine(&self, entity: Entity, at: Time, reason: String, change: Vec<u8>) -> Quarantine {
        Quarantine { entity, index: self.index, term: self.term, at, reason, change }
    }
}

/// The results of applying an entry, other than its rows.
#[derive(Debug, Default)]
pub struct Outcome {
    pub deployments: Vec<Arc<DeploymentState>>,
    pub quarantined: Vec<Quarantine>,
    pub cleared: Vec<Entity>,
    /// See [`Part::started_activities`].
    pub started: Vec<TaskToken>,
}

/// Applies a log entry, each part atomically. The leader passes the entry as `prepared` to avoid decoding it.
pub fn apply(
    rows: &mut impl Rows,
    position: LogPosition,
    bytes: &[u8],
    prepared: Option<&Entry>,
    is_quarantined: impl Fn(&Entity) -> bool,
) -> Outcome {
    let mut outcome = Outcome::default();
    let (at, frames) = match Entry::frames(bytes) {
        Ok(frames) => frames,
        Err(error) => {
            let quarantine = position.unreadable(Time(0), error.to_string(), bytes);
            write_quarantine(rows, &quarantine);
            outcome.quarantined.push(quarantine);
            return outcome;
        }
    };
    let mut prepared = prepared.into_iter().flat_map(|entry| &entry.parts);
    let logged_at = position.has_event_log.then_some(at);
    for Frame { entity, body } in frames {
        let prepared = prepared.next();
        if is_quarantined(&entity) {
            continue;
        }
        let apply = |rows: &mut _| {
            let part = match prepared {
                Some(part) => part,
                None => &Part::decode(body)?,
            };
            apply_part(rows, part, logged_at).map(|deployments| (deployments, part.started_activities()))
        };
        match rows.attempt(|rows| catch_panic(|| apply(rows))) {
            Ok((deployments, started)) => {
                outcome.deployments.extend(deployments);
                outcome.started.extend(started);
            }
            Err(reason) => {
                let quarantine = position.quarantine(entity, at, reason, body.to_vec());
                write_quarantine(rows, &quarantine);
                outcome.quarantined.push(quarantine);
            }
        }
    }
    outcome
}

/// Applies one part. On error some rows may already be written. With `logged_at`, event logs are also written.
pub fn apply_part(
    rows: &mut impl Rows,
    part: &Part,
    logged_at: Option<Time>,
) -> Result<Vec<Arc<DeploymentState>>, ApplyError> {
    match (part, logged_at) {
        (Part::Workflow(changes), Some(at)) => {
            for change in changes {
                let after = run_rows::apply(rows, change)?;
                event_log::of_run(rows, at, change, &after)?;
            }
        }
        (Part::Schedule(change), Some(at)) => {
            event_log::of_schedule(rows, at, change)?;
            part.apply(rows)?;
        }
        (Part::Deployment(change), _) => return Ok(vec![deployment::rows::apply(rows, change)?]),
        _ => part.apply(rows)?,
    }
    Ok(Vec::new())
}

/// Applies an operator's command. Idempotent.
pub fn apply_command(rows: &mut impl Rows, position: LogPosition, command: &QuarantineCommand) -> Outcome {
    let mut outcome = Outcome::default();
    let is_quarantined = rows.get(&row_key(command.entity())).is_some();
    match command {
        QuarantineCommand::Quarantine { entity, reason, at } if !is_quarantined => {
            let quarantine = position.quarantine(entity.clone(), *at, reason.clone(), Vec::new());
            write_quarantine(rows, &quarantine);
            outcome.quarantined.push(quarantine);
        }
        QuarantineCommand::Release(entity) if is_quarantined => {
            for key in wake_rows(rows, entity) {
                rows.put(key, Vec::new());
            }
            for task in stored_tasks(rows, entity) {
                task::rows::replace(rows, None, Some(&task));
            }
            rows.delete(row_key(entity));
            outcome.cleared.push(entity.clone());
        }
        QuarantineCommand::Remove(entity) if is_quarantined => {
            entity.remove(rows);
            if let Entity::Deployment(key) = entity {
                // Newer than any cached version.
                let gone = DeploymentState {
                    version: u64::MAX,
                    deleted: true,
                    ..DeploymentState::fresh(key.clone())
                };
                outcome.deployments.push(Arc::new(gone));
            }
            rows.delete(row_key(entity));
            outcome.cleared.push(entity.clone());
        }
        _ => {}
    }
    outcome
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

fn wake_rows(rows: &impl Rows, entity: &Entity) -> Vec<Vec<u8>> {
    catch_panic(|| Ok::<_, CodecError>(entity.wake_rows(rows))).unwrap_or_default()
}

/// The tasks that an entity has outside of quarantine. A row that stayed behind would block its flow.
fn stored_tasks(rows: &impl Rows, entity: &Entity) -> Vec<Offer> {
    let tasks = || match entity {
        Entity::Workflow(key) => {
            run_rows::tasks(rows, key).unwrap_or_else(|| task::rows::search(rows, key, false))
        }
        Entity::Standalone(key) if key.kind == standalone::Kind::Activity => {
            standalone::rows::tasks(rows, key).unwrap_or_else(|| task::rows::search(rows, &key.named, true))
        }
        _ => Vec::new(),
    };
    catch_panic(|| Ok::<_, CodecError>(tasks())).unwrap_or_default()
}
