//! Concurrency limits, as distributed counting semaphores. A ticket either holds a slot or waits
//! for one.
//!
//! A limited run or activity attempt has a [`Claim`] in its own state and is not dispatched until
//! the claim is granted. Claim and semaphore may be in different shards, and exchange these
//! messages with retries:
//!
//! | message | sender | retried until |
//! | --- | --- | --- |
//! | `Acquire` | the claim | it receives `Queued` or `Grant` |
//! | `Grant` | the semaphore | it receives `Held` |
//! | `Recall` | the semaphore, after `Held` and only while others wait | it receives `Release` |
//! | `Release` | the claim, when it is finished | sent once, then in reply to any `Grant` or `Recall` |
//!
//! Invariant: a slot is freed only when a committed state shows that its claim is finished, and a
//! ticket never has a second claim. So a lost, late or duplicated message can delay a slot, but
//! never gives it two holders.

pub mod rows;

use std::time::Duration;

use everlog_proto::api::common::v1::Payload;
use everlog_types::{
    id::{BlockId, NamespaceId},
    key::{RunKey, WorkflowKey},
    time::Time,
};
use serde::{Deserialize, Serialize};

use crate::base::{
    fairness,
    json::{self, Json},
};

/// The maximum limit. A semaphore keeps all its holders in memory. A higher limit gets
/// `INVALID_ARGUMENT` for a task queue, and is clamped for workflows.
pub const SLOTS_MAX: u32 = 10_000;
/// The search attribute that names the key of a workflow's limit.
pub const KEY_ATTRIBUTE: &str = "EverlogConcurrencyKey";
/// The search attribute that sets how many workflows with that key may run concurrently.
pub const LIMIT_ATTRIBUTE: &str = "EverlogConcurrencyLimit";
/// The fairness weight override that carries a queue's concurrency limit, since the API has no
/// field for it.
pub const QUEUE_LIMIT_KEY: &str = "everlog.concurrencyLimit";

const OF_QUEUE: &str = "queue:";
/// Names are truncated to this length, because they are part of row keys. Names with the same
/// prefix share a semaphore.
const NAME_CHARS_MAX: usize = 4096;

/// A namespace id and a name: `queue:`, `key:` or `type:`, followed by the user's name for it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SemaphoreKey(pub WorkflowKey);

/// A request for a slot of a semaphore.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket {
    pub semaphore: SemaphoreKey,
    /// Waiters are ordered by `priority`, then `since`.
    pub priority: i32,
    pub since: Time,
    /// The run that created the ticket. It is kept across continue-as-new.
    pub run: RunKey,
    pub holder: Holder,
    /// Distinguishes successive tickets of one holder.
    pub number: u32,
    /// The ticket is granted when fewer slots than this are held. A queue's current limit overrides
    /// it.
    pub limit: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    Workflow,
    /// Identified by its scheduled event id.
    Activity(i64),
    StandaloneActivity,
}

/// The holder's side of a ticket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Claim {
    pub ticket: Ticket,
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The holder retries `Acquire` until the semaphore replies.
    Requested,
    /// The semaphore has stored the ticket, so the holder can stop retrying.
    Queued,
    Granted,
}

/// The type of a message about a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TicketMessage {
    // To the semaphore.
    Acquire,
    Held,
    Release,
    // To the holder.
    Queued,
    Grant,
    /// A `Grant` that is repeated because others are waiting. The holder has had its slot for this
    /// long and may give it up.
    Recall(Duration),
}

/// The records of one semaphore in one log entry. Each writes or deletes a row unconditionally.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SemaphoreChange {
    pub key: SemaphoreKey,
    pub records: Vec<SemaphoreRecord>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SemaphoreRecord {
    Waits(Ticket),
    StopsWaiting(Ticket),
    Holds(SemaphoreSlot),
    Released(Ticket),
    /// Whether the semaphore has messages to send to its holders, so that a new leader must load
    /// it.
    Busy(bool),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SemaphoreSlot {
    pub ticket: Ticket,
    /// Whether the holder has acknowledged the grant.
    pub is_confirmed: bool,
}

/// The name of the semaphore of a task queue's activities.
pub fn limit_of_queue(queue: &str) -> String {
    format!("{OF_QUEUE}{queue}")
}

/// The task queue that the semaphore `name` limits, if any.
pub fn queue_of_limit(name: &str) -> Option<&str> {
    name.strip_prefix(OF_QUEUE)
}

impl SemaphoreKey {
    pub fn new(namespace_id: &NamespaceId, name: &str) -> SemaphoreKey {
        SemaphoreKey(WorkflowKey::new(namespace_id, name))
    }

    /// The block under which its tickets are stored, so that a list of all semaphores need not scan
    /// each slot.
    pub fn block(&self) -> BlockId {
        self.0.slot().block()
    }

    pub fn name(&self) -> &str {
        &self.0.workflow_id
    }
}

impl TicketMessage {
    pub fn is_for_holder(self) -> bool {
        matches!(self, TicketMessage::Queued | TicketMessage::Grant | TicketMessage::Recall(_))
    }
}

impl Claim {
    /// The claim of a workflow, if its search attributes set a limit.
    pub fn of_workflow<'a>(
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
        let priority = fairness::priority(priority_key);
        let ticket = Ticket {
            semaphore,
            priority,
            since,
            run: run.clone(),
            holder: Holder::Workflow,
            number: 0,
            limit,
        };
        Some(Claim { ticket, stage: Stage::Requested })
    }

    /// The claim of an attempt on the limit of its queue.
    pub fn of_attempt(
        run: &RunKey,
        holder: Holder,
        number: u32,
        queue: &str,
        limit: u32,
        priority_key: i32,
        since: Time,
    ) -> Claim {
        let semaphore = SemaphoreKey::new(&run.workflow.namespace_id, &limit_of_queue(queue));
        let priority = fairness::priority(priority_key);
        Claim {
            ticket: Ticket { semaphore, priority, since, run: run.clone(), holder, number, limit },
            stage: Stage::Requested,
        }
    }

    pub fn waits(&self) -> bool {
        self.stage != Stage::Granted
    }

    /// The claim after a message from its semaphore, or `None` if it is unchanged.
    pub fn after(&self, kind: TicketMessage) -> Option<Claim> {
        let stage = match (kind, self.stage) {
            (TicketMessage::Queued, Stage::Requested) => Stage::Queued,
            (TicketMessage::Grant | TicketMessage::Recall(_), Stage::Requested | Stage::Queued) => {
                Stage::Granted
            }
            _ => return None,
        };
        Some(Claim { ticket: self.ticket.clone(), stage })
    }
}
