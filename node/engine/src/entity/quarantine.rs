//! What is set apart: a committed change that does not apply costs its entity, and nothing else.
//!
//! What was committed must be applied by every member, in the same way, for ever. If a part of an entry cannot
//! be decoded, does not follow the version that its entity has, or makes the fold panic, nothing of that part
//! is written but a row that says so. Every member meets the same bytes with the same rows before them, so all
//! of them do the same. From then on the entity is out of service: nobody asks it anything, no time wakes it,
//! no task of it is offered, and later changes of it are passed over, until an operator [orders](Order)
//! otherwise.

#[cfg(test)]
mod scenarios;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::base::entity::guarded;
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
    workflow::run_rows,
};

/// The row that says that an entity is set apart.
pub fn row_key(entity: &Entity) -> Vec<u8> {
    let (what, namespace_id, id) = entity.named();
    let mut key = rows::kind_start(entity.slot(), Kind::Quarantine);
    for text in [what, namespace_id, &id] {
        rows::push_text(&mut key, text);
    }
    key
}

/// Why and since when an entity is set apart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Quarantine {
    pub entity: Entity,
    /// The entry that did it.
    pub index: u64,
    pub term: u64,
    /// When the entry was proposed.
    pub at: Time,
    pub reason: String,
    /// What was to be applied.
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

    /// What everybody hears who asks for the entity.
    pub fn rejection(&self) -> Reject {
        Reject::FailedPrecondition(format!(
            "{} is set apart since entry {} of its shard: {}. An operator can release or remove it: everlog cluster apart",
            self.entity, self.index, self.reason
        ))
    }
}

/// What an operator wants to become of an entity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Out of service from now on, whatever it is busy with.
    Quarantined { entity: Entity, reason: String, at: Time },
    /// Goes on from its last good state.
    Release(Entity),
    /// Nothing is left of an entity that is set apart.
    Remove(Entity),
}

pub const ORDER_KIND: u8 = b'O';
const ORDER_VERSION: u8 = 1;

impl Order {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(ORDER_KIND, ORDER_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Order, CodecError> {
        codec::decode(ORDER_KIND, ORDER_VERSION, bytes)
    }

    pub fn entity(&self) -> &Entity {
        match self {
            Order::Quarantined { entity, .. } | Order::Release(entity) | Order::Remove(entity) => entity,
        }
    }
}

/// Where in a log an entry stands.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// The first slot of the shard.
    pub slot: u16,
    pub index: u64,
    pub term: u64,
    /// False only if no namespace has its event log on in this shard.
    pub has_event_log: bool,
}

impl Place {
    /// Of which nobody can tell whom it is about.
    pub fn unreadable(&self, at: Time, reason: String, bytes: &[u8]) -> Quarantine {
        let entity = Entity::Entry { slot: self.slot, index: self.index };
        self.apart(entity, at, reason, bytes.to_vec())
    }

    fn apart(&self, entity: Entity, at: Time, reason: String, change: Vec<u8>) -> Quarantine {
        Quarantine { entity, index: self.index, term: self.term, at, reason, change }
    }
}

/// What came of an entry, beside its rows.
#[derive(Debug, Default)]
pub struct Outcome {
    pub deployments: Vec<Arc<DeploymentState>>,
    pub quarantined: Vec<Quarantine>,
    pub back: Vec<Entity>,
    /// See [`Part::started_activities`].
    pub started: Vec<TaskToken>,
}

/// Applies an entry of a shard, each part as a whole or not at all. Whoever has prepared the entry needs not decode it.
pub fn apply(
    rows: &mut impl Rows,
    place: Place,
    bytes: &[u8],
    prepared: Option<&Entry>,
    is_quarantined: impl Fn(&Entity) -> bool,
) -> Outcome {
    let mut outcome = Outcome::default();
    let (at, frames) = match Entry::frames(bytes) {
        Ok(frames) => frames,
        Err(error) => {
            let apart = place.unreadable(Time(0), error.to_string(), bytes);
            quarantined(rows, &apart);
            outcome.quarantined.push(apart);
            return outcome;
        }
    };
    let mut prepared = prepared.into_iter().flat_map(|entry| &entry.parts);
    let logged_at = place.has_event_log.then_some(at);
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
        match rows.attempt(|rows| guarded(|| apply(rows))) {
            Ok((deployments, started)) => {
                outcome.deployments.extend(deployments);
                outcome.started.extend(started);
            }
            Err(reason) => {
                let apart = place.apart(entity, at, reason, body.to_vec());
                quarantined(rows, &apart);
                outcome.quarantined.push(apart);
            }
        }
    }
    outcome
}

/// Applies what an entry says of one entity. If it does not fit, some of it may be written. With a time,
/// event logs get their share.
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

/// Carries out what an operator wants. What has been done already is not done again.
pub fn obey(rows: &mut impl Rows, place: Place, order: &Order) -> Outcome {
    let mut outcome = Outcome::default();
    let is_quarantined = rows.get(&row_key(order.entity())).is_some();
    match order {
        Order::Quarantined { entity, reason, at } if !is_quarantined => {
            let apart = place.apart(entity.clone(), *at, reason.clone(), Vec::new());
            quarantined(rows, &apart);
            outcome.quarantined.push(apart);
        }
        Order::Release(entity) if is_quarantined => {
            for key in waking(rows, entity) {
                rows.put(key, Vec::new());
            }
            rows.delete(row_key(entity));
            outcome.back.push(entity.clone());
        }
        Order::Remove(entity) if is_quarantined => {
            entity.remove(rows);
            if let Entity::Deployment(key) = entity {
                // Later than whatever was known.
                let gone = DeploymentState {
                    version: u64::MAX,
                    deleted: true,
                    ..DeploymentState::fresh(key.clone())
                };
                outcome.deployments.push(Arc::new(gone));
            }
            rows.delete(row_key(entity));
            outcome.back.push(entity.clone());
        }
        _ => {}
    }
    outcome
}

/// Notes it, and takes away the rows by which a leader would find the entity.
pub fn quarantined(rows: &mut impl Rows, apart: &Quarantine) {
    for key in waking(rows, &apart.entity) {
        rows.delete(key);
    }
    rows.put(row_key(&apart.entity), apart.encode());
}

fn waking(rows: &impl Rows, entity: &Entity) -> Vec<Vec<u8>> {
    guarded(|| Ok::<_, CodecError>(entity.waking(rows))).unwrap_or_default()
}
