//! Limits of what runs at once: a semaphore has tickets that hold a slot, and tickets that wait for one.
//!
//! Whatever is limited, a run or an attempt of an activity, has a [`Claim`] in its own state, and is not handed out
//! before that is granted. The two sides live in different shards and repeat what they say:
//!
//! | verb | from | repeated until |
//! | --- | --- | --- |
//! | `Acquire` | the claim | it hears `Queued` or `Grant` |
//! | `Grant` | the semaphore | it hears `Held` |
//! | `Recall` | the semaphore | it hears `Release`, from `Held` on, and only while others wait |
//! | `Release` | the claim, once, when it has ended | a `Grant` or `Recall` for it is answered so again |
//!
//! One rule makes it exact: a slot is free only when a committed state says that its claim has ended, and a ticket
//! never has a second claim. So a message that is lost, late or doubled may delay a slot, and cannot share one.

pub mod rows;

use std::time::Duration;

use everlog_proto::api::common::v1::Payload;
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        fairness,
        key::{RunKey, WorkflowKey},
        limits::Limits,
        time::Time,
    },
    visibility::json::{self, Json},
};

/// The highest limit. A semaphore has its holders in memory.
pub const SLOTS_MAX: u32 = 10_000;
/// The search attribute that names the key of a workflow's limit.
pub const KEY_ATTRIBUTE: &str = "EverlogConcurrencyKey";
/// The search attribute that says how many workflows of that key may run at once.
pub const LIMIT_ATTRIBUTE: &str = "EverlogConcurrencyLimit";
/// The key under which the limit of a queue stands among its weights: the API has no field for it.
pub const QUEUE_LIMIT_KEY: &str = "everlog.concurrencyLimit";

const OF_QUEUE: &str = "queue:";
/// The name of a semaphore is part of the keys of rows. Longer names that begin alike share their slots.
const NAME_CHARS_MAX: usize = 4096;

/// A namespace and a name: `queue:`, `key:` or `type:`, and what users call it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SemaphoreKey(pub WorkflowKey);

/// A place in the line of a semaphore.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket {
    pub semaphore: SemaphoreKey,
    /// The line is in the order of these two.
    pub priority: i32,
    pub since: Time,
    /// The run that drew it. Those that continue it as new keep it.
    pub run: RunKey,
    pub holder: Holder,
    /// Tells the tickets of one activity apart.
    pub number: u32,
    /// It gets a slot when fewer are held. A queue may have another limit by then.
    pub limit: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    Workflow,
    /// By its scheduled event.
    Activity(i64),
    StandaloneActivity,
}

/// A ticket as its holder knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Claim {
    pub ticket: Ticket,
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    Asking,
    /// The semaphore has the ticket, so the holder may sleep.
    Queued,
    Granted,
}

/// What is said of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    // To the semaphore.
    Acquire,
    Held,
    Release,
    // To the holder.
    Queued,
    Grant,
    /// A `Grant` that is repeated because others wait. The holder has had its slot for so long, and may give it up.
    Recall(Duration),
}

/// What happened to a semaphore in one entry. Each record writes or removes a row, whatever was there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SemaphoreChange {
    pub key: SemaphoreKey,
    pub records: Vec<SemaphoreRecord>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SemaphoreRecord {
    Waits(Ticket),
    StopsWaiting(Ticket),
    Holds(Slot),
    Released(Ticket),
    /// Whether it has something to say to its holders, so that a new leader must look at it.
    Busy(bool),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Slot {
    pub ticket: Ticket,
    /// Its holder knows that it has it.
    pub is_confirmed: bool,
}

impl SemaphoreKey {
    pub fn new(namespace_id: &str, name: &str) -> SemaphoreKey {
        SemaphoreKey(WorkflowKey::new(namespace_id, name))
    }

    pub fn name(&self) -> &str {
        &self.0.workflow_id
    }
}

impl Ticket {
    /// With so many slots held, this ticket waits. That a queue has no limit frees nothing: this node may be late to
    /// hear of it. A node that starts gives no slot of a queue before it knows the limits.
    pub fn limit(&self, limits: &Limits) -> usize {
        match self.semaphore.name().strip_prefix(OF_QUEUE) {
            Some(_) if !limits.knows_queue_concurrency => 0,
            Some(queue) => limits.queue_concurrency.get(queue).copied().unwrap_or(self.limit) as usize,
            None => self.limit as usize,
        }
    }
}

impl Verb {
    pub fn is_for_holder(self) -> bool {
        matches!(self, Verb::Queued | Verb::Grant | Verb::Recall(_))
    }
}

impl Claim {
    /// The claim of a workflow, if its search attributes ask for a limit.
    pub(crate) fn of_workflow<'a>(
        run: &RunKey,
        workflow_type: &str,
        attribute: impl Fn(&str) -> Option<&'a Payload>,
        priority_key: i32,
        since: Time,
    ) -> Option<Claim> {
        let value = |name| match json::parse(&attribute(name)?.data)? {
            // Some SDKs send each value as a list of one.
            Json::List(values) => values.into_iter().next(),
            value => Some(value),
        };
        let limit = match value(LIMIT_ATTRIBUTE) {
            Some(Json::Number(number)) => number.parse::<f64>().ok(),
            _ => None,
        };
        let name = match value(KEY_ATTRIBUTE) {
            Some(Json::Text(key)) => format!("key:{key}"),
            _ => limit.map(|_| format!("type:{workflow_type}"))?,
        };
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let limit = limit.map_or(1, |limit| (limit as u32).clamp(1, SLOTS_MAX));
        let semaphore = SemaphoreKey::new(&run.workflow.namespace_id, &name);
        let (priority, run) = (fairness::priority(priority_key), run.clone());
        let ticket = Ticket { semaphore, priority, since, run, holder: Holder::Workflow, number: 0, limit };
        Some(Claim { ticket, stage: Stage::Asking })
    }

    /// The claim of an attempt on the limit of its queue.
    pub(crate) fn of_attempt(
        run: &RunKey,
        holder: Holder,
        number: u32,
        queue: &str,
        limit: u32,
        priority_key: i32,
        since: Time,
    ) -> Claim {
        let semaphore = SemaphoreKey::new(&run.workflow.namespace_id, &format!("{OF_QUEUE}{queue}"));
        let (priority, run) = (fairness::priority(priority_key), run.clone());
        Claim {
            ticket: Ticket { semaphore, priority, since, run, holder, number, limit },
            stage: Stage::Asking,
        }
    }

    pub fn waits(&self) -> bool {
        self.stage != Stage::Granted
    }

    /// The claim after a word of its semaphore, if that changes it.
    pub(crate) fn after(&self, verb: Verb) -> Option<Claim> {
        let stage = match (verb, self.stage) {
            (Verb::Queued, Stage::Asking) => Stage::Queued,
            (Verb::Grant | Verb::Recall(_), Stage::Asking | Stage::Queued) => Stage::Granted,
            _ => return None,
        };
        Some(Claim { ticket: self.ticket.clone(), stage })
    }
}
