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

use std::{
    any::Any,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, CodecError},
        key::WorkflowKey,
        reject::Reject,
        rows::{self, ApplyError, Kind, Rows},
        time::Time,
    },
    deployment::{self, DeploymentState},
    runs::{
        execution::Execution,
        run_rows,
        standalone::{self, Standalone, StandaloneKey},
    },
    schedule::{self, ScheduleKey, state::ScheduleState},
    semaphore,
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
        let apply = |rows: &mut _| match prepared {
            Some(part) => apply_part(rows, part, logged_at),
            None => apply_part(rows, &Part::decode(body)?, logged_at),
        };
        match rows.attempt(|rows| guarded(|| apply(rows))) {
            Ok(deployments) => outcome.deployments.extend(deployments),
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
    match part {
        Part::Workflow(changes) => {
            for change in changes {
                let after = run_rows::apply(rows, change)?;
                logged_at.map_or(Ok(()), |at| event_log::of_run(rows, at, change, &after))?;
            }
        }
        Part::Schedule(change) => {
            logged_at.map_or(Ok(()), |at| event_log::of_schedule(rows, at, change))?;
            schedule::rows::apply(rows, change)?;
        }
        Part::Deployment(change) => return Ok(vec![deployment::rows::apply(rows, change)?]),
        Part::Semaphore(change) => semaphore::rows::apply(rows, change),
        Part::Standalone(changes) => {
            changes.iter().try_for_each(|change| standalone::rows::apply(rows, change).map(drop))?;
        }
    }
    Ok(Vec::new())
}

/// Runs what may fail or panic. Its rows are taken back then, so it leaves nothing half done.
pub fn guarded<T, E: fmt::Display>(work: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(panic) => Err(format!("panicked: {}", text_of(&*panic))),
    }
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("for no reason given")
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
            outcome.deployments.extend(remove(rows, subject));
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

/// The rows by which a leader finds out that the subject wants something. An unreadable state has none that
/// could be named.
fn waking(rows: &impl Rows, subject: &Subject) -> Vec<Vec<u8>> {
    let found = guarded(|| {
        Ok::<_, CodecError>(match subject {
            Subject::Workflow(workflow) => {
                let runs = executions(rows, workflow);
                runs.iter().flat_map(|(_, run)| run.iter().flat_map(run_rows::waking)).collect()
            }
            Subject::Schedule(key) => {
                let state = schedule_state(rows, key);
                state.iter().filter_map(schedule::rows::wake_row).collect()
            }
            Subject::Standalone(key) => {
                let runs = standalones(rows, key);
                let wake = |(_, state): &(_, Option<Standalone>)| standalone::rows::wake_row(state.as_ref()?);
                runs.iter().filter_map(wake).map(|(key, _)| key).collect()
            }
            Subject::Semaphore(key) => vec![semaphore::rows::wake_key(key)],
            Subject::Deployment(_) | Subject::Entry { .. } => Vec::new(),
        })
    });
    found.unwrap_or_default()
}

/// Removes all rows of a subject. Those in lists are found by way of its state, if that is readable.
fn remove(rows: &mut impl Rows, subject: &Subject) -> Option<Arc<DeploymentState>> {
    match subject {
        Subject::Workflow(workflow) => {
            for (key, run) in executions(rows, workflow) {
                if let Some(run) = run {
                    let _ = rows.attempt(|rows| guarded(|| run_rows::delete(rows, Some(&run), &run)));
                }
                rows.delete(key);
            }
            let (from, to) = rows::histories_of(workflow);
            rows.delete_range(from, to);
            rows.delete(rows::current_key(workflow));
        }
        Subject::Schedule(key) => {
            let state = schedule_state(rows, key);
            let list_row = state.as_ref().and_then(schedule::rows::list_row).map(|(key, _)| key);
            for key in list_row.into_iter().chain([schedule::rows::state_key(key)]) {
                rows.delete(key);
            }
        }
        Subject::Deployment(key) => {
            let (from, to) = deployment::rows::range(key);
            rows.delete_range(from, to);
            // Later than whatever was known.
            let (version, deleted) = (u64::MAX, true);
            return Some(Arc::new(DeploymentState {
                version,
                deleted,
                ..DeploymentState::fresh(key.clone())
            }));
        }
        Subject::Standalone(key) => {
            for (row, state) in standalones(rows, key) {
                let list_row = state.as_ref().and_then(standalone::rows::list_row).map(|(key, _)| key);
                for key in list_row.into_iter().chain([row]) {
                    rows.delete(key);
                }
            }
            rows.delete(standalone::rows::current_key(key));
        }
        Subject::Semaphore(key) => {
            let start = semaphore::rows::start(key);
            rows.delete_range(start.clone(), rows::end_of(&start));
        }
        Subject::Entry { .. } => {}
    }
    None
}

/// The runs of a workflow by the keys of their rows, each with its state if that is readable.
fn executions(rows: &impl Rows, workflow: &WorkflowKey) -> Vec<(Vec<u8>, Option<Execution>)> {
    let from = rows::executions_start(workflow);
    let found = rows.scan(from.clone(), rows::end_of(&from));
    found.into_iter().map(|(key, bytes)| (key, Execution::decode(&bytes).ok())).collect()
}

fn standalones(rows: &impl Rows, key: &StandaloneKey) -> Vec<(Vec<u8>, Option<Standalone>)> {
    let from = standalone::rows::states_start(key);
    let found = rows.scan(from.clone(), rows::end_of(&from));
    found.into_iter().map(|(key, bytes)| (key, Standalone::decode(&bytes).ok())).collect()
}

fn schedule_state(rows: &impl Rows, key: &ScheduleKey) -> Option<ScheduleState> {
    ScheduleState::decode(&rows.get(&schedule::rows::state_key(key))?).ok()
}
