//! Log records of a standalone run, and how they are applied to its state.
//!
//! The enums are stored with bincode: append variants, never reorder them.

use std::{sync::Arc, time::Duration};

use everlog_proto::api::{
    common::v1::{Callback as ApiCallback, Link},
    failure::v1::Failure,
    history::v1::{ActivityTaskScheduledEventAttributes, NexusOperationScheduledEventAttributes},
};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{
    StandaloneRun,
    state::{
        ActivityBody, Body, CancelRequest, OperationBody, Outcome, ResetRequest, Standalone,
        StartArgs, Status,
    },
};
use crate::{
    activity::ActivityRecord,
    base::{codec::Proto, dedup::CommandId, shared::Shared},
    callback::{Callback, DeliveryResult},
    nexus::{Attempts, NexusCancel, NexusOperation, Resolution},
    workflow::execution::Activity,
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StandaloneRecord {
    Created(Box<Creation>),
    LinksAttached {
        request_id: String,
        links: Vec<Proto<Link>>,
    },
    CancelRequested(CancelRequest),
    Closed(Box<Closing>),
    /// The run and all its rows are deleted.
    Deleted,
    /// The steps of one state transition of an activity.
    Activity(Vec<ActivityRecord>),
    /// The SDK of the worker that has started an attempt.
    Sdk {
        name: String,
        version: String,
    },
    /// A reset of the activity waits for the end of the started attempt.
    ResetRequested(ResetRequest),
    /// The delay of the activity's first attempt was updated.
    StartDelay(Option<Duration>),
    /// An operator command on the activity has succeeded.
    Command(CommandId),
    Operation(OperationRecord),
    CallbacksAttached {
        request_id: String,
        at: Time,
        callbacks: Vec<Proto<ApiCallback>>,
    },
    CallbackAttempted(Box<DeliveryResult>),
    /// The run that was the latest of this id before this one.
    Follows(String),
    /// The deletion of a closed run is postponed.
    RetainUntil(Time),
    /// The deletion in this change was requested, and is not an expiry.
    DeletionRequested,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Creation {
    pub at: Time,
    pub request_id: String,
    pub args: StartArgs,
    pub links: Vec<Proto<Link>>,
    pub spec: Spec,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Spec {
    /// The attributes without input and header, which are in [`StartArgs`].
    Activity {
        scheduled: Proto<ActivityTaskScheduledEventAttributes>,
        start_delay: Option<Duration>,
    },
    Operation {
        scheduled: Proto<NexusOperationScheduledEventAttributes>,
        identity: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Closing {
    pub at: Time,
    pub status: Status,
    pub outcome: Outcome,
    /// The id of the terminate request, or empty.
    pub terminate_request_id: String,
    pub retain_until: Time,
}

/// A state change of a Nexus operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OperationRecord {
    /// A start call failed and will be retried.
    StartFailed {
        at: Time,
        failure: Option<Proto<Failure>>,
        next_time: Time,
    },
    /// The handler started the operation asynchronously.
    Started {
        /// The time at which the server learned of the start.
        at: Time,
        started: Time,
        operation_token: String,
    },
    /// A start call closed the operation.
    StartEnded {
        at: Time,
        /// None if it succeeded.
        failure: Option<Proto<Failure>>,
    },
    CancelFailed {
        at: Time,
        failure: Option<Proto<Failure>>,
        next_time: Time,
    },
    CancelResolved {
        at: Time,
        /// `None` if the handler accepted the request.
        failure: Option<Proto<Failure>>,
    },
    /// The handler's run that sent the completion.
    CompletedBy {
        run_id: String,
    },
}

/// The records of one run in one log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StandaloneChange {
    pub run: StandaloneRun,
    /// The state version that these records apply to.
    pub version: u64,
    pub records: Vec<StandaloneRecord>,
    /// The resulting state, as computed by the leader. Not stored: followers apply the records.
    #[serde(skip)]
    pub prepared: Option<Arc<Standalone>>,
}

pub(super) fn apply_change(state: &mut Standalone, change: &StandaloneChange) {
    for record in &change.records {
        apply(state, record);
    }
    state.version += 1;
}

/// Applies one record. Infallible, because a committed record cannot be rejected.
pub fn apply(state: &mut Standalone, record: &StandaloneRecord) {
    state.transitions += i64::from(is_visible(record));

    match record {
        StandaloneRecord::Created(creation) => create(state, creation),
        StandaloneRecord::LinksAttached { request_id, links } => {
            state.links.push((request_id.clone(), links.clone()));
        }
        StandaloneRecord::CancelRequested(request) => {
            state.cancel = Some(request.clone());
            if let Some(body) = state.operation_mut() {
                body.operation.cancel = Some(NexusCancel {
                    requested_time: request.time,
                    attempts: Attempts::from(request.time),
                    ..NexusCancel::default()
                });
            }
        }
        StandaloneRecord::Closed(closing) => {
            state.status = closing.status;
            state.close_time = Some(closing.at);
            state.outcome = Some(closing.outcome.clone().into());
            state.terminate_request_id = closing.terminate_request_id.clone();
            state.retain_until = Some(closing.retain_until);
            for callback in &mut state.callbacks {
                callback.attempts.next_time = closing.at;
            }
        }

        StandaloneRecord::CallbacksAttached { request_id, at, callbacks } => {
            let new = callbacks.iter().map(|callback| Callback::new(callback.0.clone(), *at));
            state
                .callbacks
                .extend(new.map(|new| Callback { request_id: request_id.clone(), ..new }));
        }
        StandaloneRecord::CallbackAttempted(result) => {
            let callback = state.callbacks.get_mut(result.index as usize);
            callback.expect("only an attached callback is attempted").apply_result(result);
        }

        StandaloneRecord::Follows(run_id) => state.previous_run_id = run_id.clone(),
        StandaloneRecord::RetainUntil(until) => state.retain_until = Some(*until),
        StandaloneRecord::Deleted => state.deleted = true,
        StandaloneRecord::DeletionRequested => {}

        StandaloneRecord::Activity(records) => apply_to_activity(activity_of(state), records),
        StandaloneRecord::Sdk { name, version } => {
            let body = activity_of(state);
            body.sdk_name = name.clone();
            body.sdk_version = version.clone();
        }
        StandaloneRecord::ResetRequested(reset) => activity_of(state).reset = Some(*reset),
        StandaloneRecord::StartDelay(delay) => {
            let first_scheduled_time = state.start_time + delay.unwrap_or_default();
            let body = activity_of(state);
            body.activity.first_scheduled_time = first_scheduled_time;
            body.start_delay = *delay;
        }
        StandaloneRecord::Command(id) => activity_of(state).commands.push(*id),

        StandaloneRecord::Operation(record) => {
            let body = state.operation_mut().expect("only an operation has the records of one");
            apply_to_operation(body, record);
        }
    }
}

fn create(state: &mut Standalone, creation: &Creation) {
    assert!(matches!(state.body, Body::None), "a run is created once");

    state.create_request_id = creation.request_id.clone();
    state.start_time = creation.at;
    state.args = creation.args.clone().into();
    if !creation.links.is_empty() {
        state.links = vec![(creation.request_id.clone(), creation.links.clone())];
    }

    state.body = match &creation.spec {
        Spec::Activity { scheduled, start_delay } => {
            let first = creation.at + start_delay.unwrap_or_default();
            Body::Activity(Shared::from(ActivityBody {
                activity: Activity {
                    scheduled: scheduled.clone().into(),
                    first_scheduled_time: first,
                    scheduled_time: first,
                    reached_time: creation.at,
                    attempt: 1,
                    ..Activity::default()
                },
                start_delay: *start_delay,
                original_start_delay: *start_delay,
                ..ActivityBody::default()
            }))
        }
        Spec::Operation { scheduled, identity } => Body::Operation(Shared::from(OperationBody {
            operation: NexusOperation {
                scheduled: scheduled.clone(),
                scheduled_time: creation.at,
                start: Attempts::from(creation.at),
                ..NexusOperation::default()
            },
            identity: identity.clone(),
            ..OperationBody::default()
        })),
    };
}

fn apply_to_operation(body: &mut OperationBody, record: &OperationRecord) {
    let operation = &mut body.operation;
    match record {
        OperationRecord::StartFailed { at, failure, next_time } => {
            operation.start.fail(*at, failure.clone(), *next_time);
        }
        OperationRecord::Started { at, started, operation_token } => {
            operation.start.succeed(*at);
            operation.started_time = Some(*started);
            operation.operation_token = operation_token.clone();
            if let Some(cancel) = &mut operation.cancel {
                cancel.attempts.next_time = *at;
            }
        }
        OperationRecord::StartEnded { at, failure } => match failure {
            Some(_) => operation.start.fail(*at, failure.clone(), Time::NEVER),
            // Temporal keeps reporting the previous attempt as the last one.
            None => {
                operation.start.made += 1;
                operation.start.next_time = Time::NEVER;
            }
        },

        OperationRecord::CancelFailed { at, failure, next_time } => {
            let cancel = operation.cancel.as_mut().expect("a cancel call follows its request");
            cancel.attempts.fail(*at, failure.clone(), *next_time);
        }
        OperationRecord::CancelResolved { at, failure } => {
            let cancel = operation.cancel.as_mut().expect("a cancel call follows its request");
            if failure.is_none() {
                cancel.attempts.succeed(*at);
                cancel.resolution = Some(Resolution::Succeeded);
            } else {
                cancel.attempts.fail(*at, failure.clone(), Time::NEVER);
                cancel.resolution = Some(Resolution::Failed);
            }
        }
        OperationRecord::CompletedBy { run_id } => body.completed_by = run_id.clone(),
    }
}

fn activity_of(state: &mut Standalone) -> &mut ActivityBody {
    state.activity_mut().expect("only an activity has the records of one")
}

fn apply_to_activity(body: &mut ActivityBody, records: &[ActivityRecord]) {
    for record in records {
        body.activity.apply(record);
        match record {
            ActivityRecord::Heartbeat { .. } => body.heartbeats += 1,
            ActivityRecord::AttemptsReset => body.reset = None,
            _ => {}
        }
    }
}

/// Whether a record counts as a state transition, which ends the long polls for a change.
fn is_visible(record: &StandaloneRecord) -> bool {
    match record {
        StandaloneRecord::Activity(records) => !matches!(
            records[..],
            [ActivityRecord::BackoffEnded
                | ActivityRecord::CancelCommandSent
                | ActivityRecord::LeaseReleased
                | ActivityRecord::LeaseLapsed]
        ),
        StandaloneRecord::Sdk { .. }
        | StandaloneRecord::StartDelay(_)
        | StandaloneRecord::Command(_)
        | StandaloneRecord::Follows(_)
        | StandaloneRecord::DeletionRequested
        | StandaloneRecord::RetainUntil(_) => false,
        _ => true,
    }
}
