//! What is set apart: a committed change that does not apply costs its subject, and nothing else.
//!
//! What was committed must be applied by every member, in the same way, for ever. If a part of an entry cannot
//! be decoded, does not follow the version that its subject has, or makes the fold panic, nothing of that part
//! is written but a row that says so. Every member meets the same bytes with the same rows before them, so all
//! of them do the same. From then on the subject is out of service: nobody asks it anything, no time wakes it,
//! no task of it is offered, and later changes of it are passed over, until an operator [orders](Order)
//! otherwise.

#[cfg(test)]
mod stories;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::base::subject::guarded;
use crate::{
    base::{
        codec::{self, CodecError},
        reject::Reject,
        rows::{self, ApplyError, Kind, Rows},
        time::Time,
        token::TaskToken,
    },
    deployment::{self, DeploymentState},
    runs::run_rows,
    subject::{
        Subject,
        entry::{Entry, Frame, Part},
        event_log,
    },
};

/// The row that says that a subject is set apart.
pub fn row_key(subject: &Subject) -> Vec<u8> {
    let (what, namespace_id, id) = subject.named();
    let mut key = rows::kind_start(subject.slot(), Kind::Apart);
    for text in [what, namespace_id, &id] {
        rows::push_text(&mut key, text);
    }
    key
}

/// Why and since when a subject is set apart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Apart {
    pub subject: Subject,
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

const APART_KIND: u8 = b'A';
const APART_VERSION: u8 = 1;

impl Apart {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(APART_KIND, APART_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Apart, CodecError> {
        codec::decode(APART_KIND, APART_VERSION, bytes)
    }

    /// What everybody hears who asks for the subject.
    pub fn refusal(&self) -> Reject {
        Reject::FailedPrecondition(format!(
            "{} is set apart since entry {} of its shard: {}. An operator can release or remove it: everlog cluster apart",
            self.subject, self.index, self.reason
        ))
    }
}

/// What an operator wants to become of a subject.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Out of service from now on, whatever it is busy with.
    SetApart { subject: Subject, reason: String, at: Time },
    /// Goes on from its last good state.
    Release(Subject),
    /// Nothing is left of a subject that is set apart.
    Remove(Subject),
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

    pub fn subject(&self) -> &Subject {
        match self {
            Order::SetApart { subject, .. } | Order::Release(subject) | Order::Remove(subject) => subject,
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
    pub fn unreadable(&self, at: Time, reason: String, bytes: &[u8]) -> Apart {
        let subject = Subject::Entry { slot: self.slot, index: self.index };
        self.apart(subject, at, reason, bytes.to_vec())
    }

    fn apart(&self, subject: Subject, at: Time, reason: String, change: Vec<u8>) -> Apart {
        Apart { subject, index: self.index, term: self.term, at, reason, change }
    }
}

/// What came of an entry, beside its rows.
#[derive(Debug, Default)]
pub struct Outcome {
    pub deployments: Vec<Arc<DeploymentState>>,
    pub set_apart: Vec<Apart>,
    pub back: Vec<Subject>,
    /// See [`Part::started_activities`].
    pub started: Vec<TaskToken>,
}

/// Applies an entry of a shard, each part as a whole or not at all. Whoever has prepared the entry needs not decode it.
pub fn apply(
    rows: &mut impl Rows,
    place: Place,
    bytes: &[u8],
    prepared: Option<&Entry>,
    is_apart: impl Fn(&Subject) -> bool,
) -> Outcome {
    let mut outcome = Outcome::default();
    let (at, frames) = match Entry::frames(bytes) {
        Ok(frames) => frames,
        Err(error) => {
            let apart = place.unreadable(Time(0), error.to_string(), bytes);
            set_apart(rows, &apart);
            outcome.set_apart.push(apart);
            return outcome;
        }
    };
    let mut prepared = prepared.into_iter().flat_map(|entry| &entry.parts);
    let logged_at = place.has_event_log.then_some(at);
    for Frame { subject, body } in frames {
        let prepared = prepared.next();
        if is_apart(&subject) {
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
                let apart = place.apart(subject, at, reason, body.to_vec());
                set_apart(rows, &apart);
                outcome.set_apart.push(apart);
            }
        }
    }
    outcome
}

/// Applies what an entry says of one subject. If it does not fit, some of it may be written. With a time,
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
    let is_apart = rows.get(&row_key(order.subject())).is_some();
    match order {
        Order::SetApart { subject, reason, at } if !is_apart => {
            let apart = place.apart(subject.clone(), *at, reason.clone(), Vec::new());
            set_apart(rows, &apart);
            outcome.set_apart.push(apart);
        }
        Order::Release(subject) if is_apart => {
            for key in waking(rows, subject) {
                rows.put(key, Vec::new());
            }
            rows.delete(row_key(subject));
            outcome.back.push(subject.clone());
        }
        Order::Remove(subject) if is_apart => {
            subject.remove(rows);
            if let Subject::Deployment(key) = subject {
                // Later than whatever was known.
                let gone = DeploymentState {
                    version: u64::MAX,
                    deleted: true,
                    ..DeploymentState::fresh(key.clone())
                };
                outcome.deployments.push(Arc::new(gone));
            }
            rows.delete(row_key(subject));
            outcome.back.push(subject.clone());
        }
        _ => {}
    }
    outcome
}

/// Notes it, and takes away the rows by which a leader would find the subject.
pub fn set_apart(rows: &mut impl Rows, apart: &Apart) {
    for key in waking(rows, &apart.subject) {
        rows.delete(key);
    }
    rows.put(row_key(&apart.subject), apart.encode());
}

fn waking(rows: &impl Rows, subject: &Subject) -> Vec<Vec<u8>> {
    guarded(|| Ok::<_, CodecError>(subject.waking(rows))).unwrap_or_default()
}
