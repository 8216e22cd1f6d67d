//! The log records of a workflow run. The log contains decisions, never requests.
//!
//! The leader decides, and all replicas apply the records. A later release may decide differently,
//! but the meaning of an existing record never changes. Append enum variants and never reorder
//! them, because bincode stores them by position. Golden files enforce this.

use std::sync::Arc;

use bytes::Bytes;
use everlog_proto::api::{
    enums::v1::EventType, failure::v1::Failure, history::v1::HistoryEvent, sdk::v1::UserMetadata,
    update::v1::Request as UpdateRequest,
};
use everlog_types::{key::RunKey, time::Time};
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    activity::ActivityRecord,
    base::{codec::Proto, shared::Shared},
    callback::DeliveryResult,
    semaphore::{Claim, Holder},
    workflow::execution::{Copied, Execution, FailingLocalActivity, MadeByReset, Problems, Sticky},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    /// An event that is appended to the history and takes effect now.
    Event(Event),
    /// A durable state change that is not a history event.
    Internal(InternalRecord),
    /// A buffered event that now gets its id. It took effect when it was buffered.
    Flushed(Event),
    /// Events that a reset copies from another run. Each takes effect like a [`Record::Event`].
    Copied(Vec<EncodedEvent>),
    /// The run begins with the state and the history of its [draft](super::draft), after this many
    /// commands. `logged` repeats its first event and those that no earlier run has, for the event
    /// log.
    Drafted { steps: u64, logged: Vec<EncodedEvent> },
}

impl Record {
    /// The events that this record appends to the history.
    pub fn events(&self) -> impl Iterator<Item = EncodedEvent<&Bytes>> {
        let (own, copied) = match self {
            Record::Event(event) | Record::Flushed(event) => (Some(event.encoded()), &[][..]),
            Record::Internal(_) | Record::Drafted { .. } => (None, &[][..]),
            Record::Copied(events) => (None, &events[..]),
        };
        own.into_iter().chain(copied.iter().map(EncodedEvent::borrowed))
    }

    /// The [events](Self::events) to count in metrics. For a draft these are the logged ones, which
    /// include the start.
    pub fn counted_events(&self) -> impl Iterator<Item = EncodedEvent<&Bytes>> {
        let logged = if let Record::Drafted { logged, .. } = self { &logged[..] } else { &[] };
        logged.iter().map(EncodedEvent::borrowed).chain(self.events())
    }
}

/// A valid event that is decoded only on demand. A whole history of [`Event`]s would take several
/// times its size.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EncodedEvent<B = Bytes> {
    pub id: i64,
    event_type: i32,
    pub bytes: B,
}

impl<B> EncodedEvent<B> {
    pub fn event_type(&self) -> EventType {
        EventType::try_from(self.event_type).unwrap_or_default()
    }
}

impl EncodedEvent<&Bytes> {
    pub fn into_owned(self) -> EncodedEvent {
        EncodedEvent { id: self.id, event_type: self.event_type, bytes: self.bytes.clone() }
    }
}

impl EncodedEvent {
    pub fn borrowed(&self) -> EncodedEvent<&Bytes> {
        EncodedEvent { id: self.id, event_type: self.event_type, bytes: &self.bytes }
    }

    pub fn decode(&self) -> Event {
        Event::of_bytes(self.bytes.clone()).expect("it was made from a decoded event")
    }
}

/// A history event with its protobuf bytes: encoded once, then hashed, logged, stored and served as
/// such.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Boxed, because the struct always takes two kilobytes and records are often moved.
    pub event: Box<HistoryEvent>,
    pub bytes: Bytes,
}

impl Event {
    pub fn new(event: impl Into<Box<HistoryEvent>>) -> Event {
        let event = event.into();
        Event { bytes: event.encode_to_vec().into(), event }
    }

    pub fn encoded(&self) -> EncodedEvent<&Bytes> {
        EncodedEvent {
            id: self.event.event_id,
            event_type: self.event.event_type,
            bytes: &self.bytes,
        }
    }

    /// Decodes a stored event.
    pub fn of_bytes(bytes: Bytes) -> Result<Event, prost::DecodeError> {
        let mut event = Box::<HistoryEvent>::default();
        event.merge(bytes.clone())?;
        Ok(Event { event, bytes })
    }
}

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Event, D::Error> {
        let bytes = Bytes::from(serde_bytes::ByteBuf::deserialize(deserializer)?.into_vec());
        Event::of_bytes(bytes).map_err(serde::de::Error::custom)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum InternalRecord {
    /// The id and user metadata of the request that created this run.
    Created {
        request_id: String,
        user_metadata: Option<Proto<UserMetadata>>,
    },
    /// An event that arrived while a workflow task was started.
    Buffered(Shared<Proto<HistoryEvent>>),
    /// A buffered event was removed: a timer was canceled before the worker saw it fire.
    Unbuffered {
        index: u32,
    },
    /// The attempt number of the next workflow task. Above 1, the task is transient.
    NextAttempt(i32),
    /// A transient workflow task was scheduled.
    TransientTask {
        attempt: i32,
        scheduled_time: Time,
    },
    /// The original scheduled time, kept across a workflow task heartbeat.
    OriginalSchedule(Time),
    /// The sticky queue was set or cleared.
    Sticky(Option<Sticky>),
    /// A sticky task moves to the normal queue without an event.
    TaskMoved {
        queue: String,
    },
    CloseAttempted(bool),
    /// A change of the activity with this scheduled event id.
    Activity(i64, ActivityRecord),
    /// The request id of a signal that the base run of a reset acknowledged.
    SignalRequest {
        id: String,
        digest: u32,
    },
    CancelRequest(String),
    RequestAttached {
        request_id: String,
        event_type: i32,
        event_id: i64,
    },
    /// The end of the retention period.
    RetainUntil(Time),
    /// The run and all its rows are deleted.
    Deleted,
    /// A transient workflow task failed or timed out, without events.
    TaskEnded,
    /// Whether this child run is blocked until its parent has recorded its start.
    AwaitsRelease(bool),
    /// The run that was the workflow's latest before this one.
    Follows(String),
    /// The parent close policy was applied to a child of this closed run.
    ChildNotified {
        initiated_event_id: i64,
    },
    /// The parent acknowledged this run's close.
    ParentNotified,
    /// An update was admitted and is not yet accepted.
    UpdateAdmitted {
        request: Shared<Proto<UpdateRequest>>,
        time: Time,
    },
    /// A persisted admitted update was rejected and is removed.
    UpdateRemoved {
        update_id: String,
    },
    /// A reset created this run from the events so far. The run starts at `time`.
    MadeByReset {
        copied: Vec<Copied>,
        request_id: String,
        time: Time,
    },
    /// A reset of this run created another run.
    Reset(MadeByReset),
    /// A reset is about to terminate this run.
    EndsByReset,
    /// The start call of a Nexus operation failed and will be retried.
    NexusStartFailed {
        scheduled_event_id: i64,
        at: Time,
        failure: Option<Proto<Failure>>,
        next_time: Time,
    },
    /// The cancel call of a Nexus operation failed and will be retried.
    NexusCancelFailed {
        scheduled_event_id: i64,
        at: Time,
        failure: Option<Proto<Failure>>,
        next_time: Time,
    },
    /// The result of an attempt to deliver a callback.
    CallbackAttempted(DeliveryResult),
    /// The revision of the routing configuration that assigned the run's deployment version.
    RoutedBy(i64),
    /// The parent's deployment version does not have the child's task queue.
    ChildOutsideVersion {
        initiated_event_id: i64,
    },
    /// The clock was rolled back to this time, so the run's deadlines are rebased on it.
    ClockRolledBack(Time),
    /// The new state of the semaphore claim of the run or of an activity. `None` releases it.
    Claim {
        holder: Holder,
        claim: Option<Box<Claim>>,
    },
    /// An update with callbacks was rejected after a reset readmitted it, or a reset did not
    /// reapply it.
    UpdateRejected {
        update_id: String,
        at: Time,
        failure: Proto<Failure>,
    },
    /// This run was imported after a later one, which stays the workflow's current run.
    Superseded,
    /// An abandoned child was created after its parent had closed.
    ChildStarted {
        initiated_event_id: i64,
        run_id: String,
    },
    /// A signal or cancel request of this closed run was delivered, or failed permanently.
    ExternalDelivered {
        initiated_event_id: i64,
    },
    /// A child from before a reset or an import has reported whether it is still running.
    ChildChecked {
        initiated_event_id: i64,
    },
    /// One more workflow task has failed or timed out.
    TaskProblems(Problems),
    /// Activities leave their queues until a workflow task completes, and so moves the run to
    /// another version.
    AwaitsTransition,
    /// The pinned run was told of this target version. `None` if the target is its own version
    /// again.
    TargetNotified(Option<crate::deployment::Target>),
    /// An operator command has succeeded.
    Command(crate::base::dedup::CommandId),
    /// The worker is retrying a local activity, or no longer does.
    LocalActivityFailing(Option<Shared<FailingLocalActivity>>),
    /// See [`Execution::recovers_at`].
    Recovered,
    /// An accepted update has been running for
    /// [`LONG_RUNNING_AFTER`](crate::activity::LONG_RUNNING_AFTER).
    UpdateLongRunning {
        update_id: String,
    },
    /// The run was copied into a standby namespace.
    Copied(crate::workflow::execution::SourceRevision),
    /// The run is deleted on request, now or when its shortened retention ends.
    DeletionRequested,
    Archival(crate::workflow::execution::Archival),
    /// The run has failed or timed out. `None` once that is no longer recent.
    RecentFailure(Option<Box<crate::workflow::execution::RecentFailure>>),
    /// The run was imported while it was open. It asks its children whether they have closed.
    Imported,
    /// A worker holds this workflow task, or none any more.
    TaskStarted(Option<Shared<crate::workflow::execution::RecordedStart>>),
}

/// The records of one run in one log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    pub run: RunKey,
    /// The state version that these records apply to.
    pub version: u64,
    pub records: Vec<Record>,
    /// The resulting state, as computed by the leader. Not stored: followers apply the records.
    #[serde(skip)]
    pub prepared: Option<Arc<Execution>>,
}
