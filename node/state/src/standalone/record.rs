//! Log records of a standalone run, and how they are applied to its state.
//!
//! The enums are stored with bincode: append variants, never reorder them.

use std::{sync::Arc, time::Duration};

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::{Callback as ApiCallback, Link, Payloads},
    failure::v1::Failure,
    history::v1::{ActivityTaskScheduledEventAttributes, NexusOperationScheduledEventAttributes},
};
use serde::{Deserialize, Serialize};

use super::{
    StandaloneRun,
    state::{
        ActivityBody, Body, CancelRequest, OperationBody, Outcome, ResetRequest, Standalone, StartArgs,
        Status,
    },
};
use crate::{
    base::{codec::Proto, dedup::CommandId, shared::Shared, time::Time},
    semaphore::Claim,
    workflow::{
        execution::{Activity, ActivityStart, Pause},
        nexus::{
            Attempts, NexusCancel, NexusOperation, Resolution,
            callback::{Callback, DeliveryResult},
        },
    },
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
    Activity(ActivityRecord),
    Operation(OperationRecord),
    CallbacksAttached {
        request_id: String,
        at: Time,
        callbacks: Vec<Proto<ApiCallback>>,
    },
    CallbackAttempted(Box<DeliveryResult>),
    /// The run that was the latest of this id before this one.
    Follows(String),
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

/// A state change of an activity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ActivityRecord {
    Started {
        attempt: i32,
        start: ActivityStart,
        sdk_name: String,
        sdk_version: String,
    },
    Heartbeat {
        time: Time,
        details: Option<Proto<Payloads>>,
    },
    /// An attempt completed, failed or timed out. The activity may close too.
    AttemptEnded {
        at: Time,
        /// The identity of the worker or client that reported it.
        identity: Option<String>,
        /// `None` on success; `Some(None)` for a failure without details.
        failure: Option<Option<Proto<Failure>>>,
    },
    /// The next attempt is scheduled.
    Retry {
        attempt: i32,
        scheduled_time: Time,
        interval: Duration,
    },
    Paused(Pause),
    /// The activity was unpaused. If set, `scheduled_time` replaces the backoff of the next attempt.
    Unpaused {
        scheduled_time: Option<Time>,
    },
    ResetRequested(ResetRequest),
    /// The attempt count restarts at 1.
    Reset {
        scheduled_time: Time,
        drops_heartbeats: bool,
        keeps_pause: bool,
    },
    Options {
        options: Proto<ActivityOptions>,
        start_delay: Option<Duration>,
        scheduled_time: Time,
        interval: Option<Duration>,
    },
    /// The started attempt never reached a worker.
    Returned,
    /// The new state of the attempt's claim on a concurrency slot of its task queue.
    Claim(Box<Claim>),
    /// The scheduled time of the attempt has come, so it joins the backlog of its queue.
    BackoffEnded,
    /// The command to cancel the started attempt was answered by its worker, or timed out.
    CancelCommandSent,
    /// An operator command has succeeded.
    Command(CommandId),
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

pub fn apply_change(state: &mut Standalone, change: &StandaloneChange) {
    for record in &change.records {
        apply(state, record);
    }
    state.version += 1;
}

/// Applies one record. Infallible, because a committed record cannot be rejected.
pub fn apply(state: &mut Standalone, record: &StandaloneRecord) {
    let is_invisible = matches!(
        record,
        StandaloneRecord::Activity(
            ActivityRecord::BackoffEnded | ActivityRecord::CancelCommandSent | ActivityRecord::Command(_)
        ) | StandaloneRecord::Follows(_)
    );
    state.transitions += i64::from(!is_invisible);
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
            state.callbacks.iter_mut().for_each(|callback| callback.attempts.next_time = closing.at);
        }
        StandaloneRecord::CallbacksAttached { request_id, at, callbacks } => {
            let new = callbacks.iter().map(|callback| Callback::new(callback.0.clone(), *at));
            state.callbacks.extend(new.map(|new| Callback { request_id: request_id.clone(), ..new }));
        }
        StandaloneRecord::CallbackAttempted(result) => {
            if let Some(callback) = state.callbacks.get_mut(result.index as usize) {
                callback.apply_result(result);
            }
        }
        StandaloneRecord::Follows(run_id) => state.previous_run_id = run_id.clone(),
        StandaloneRecord::Deleted => state.deleted = true,
        StandaloneRecord::Activity(record) => {
            let start_time = state.start_time;
            if let Some(body) = state.activity_mut() {
                apply_to_activity(body, start_time, record);
            }
        }
        StandaloneRecord::Operation(record) => {
            if let Some(body) = state.operation_mut() {
                apply_to_operation(body, record);
            }
        }
    }
}

fn create(state: &mut Standalone, creation: &Creation) {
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
            if let Some(cancel) = &mut operation.cancel {
                cancel.attempts.fail(*at, failure.clone(), *next_time);
            }
        }
        OperationRecord::CancelResolved { at, failure } => {
            if let Some(cancel) = &mut operation.cancel {
                match failure {
                    None => cancel.attempts.succeed(*at),
                    Some(_) => cancel.attempts.fail(*at, failure.clone(), Time::NEVER),
                }
                let succeeded = failure.is_none();
                cancel.resolution = Some(if succeeded { Resolution::Succeeded } else { Resolution::Failed });
            }
        }
        OperationRecord::CompletedBy { run_id } => body.completed_by = run_id.clone(),
    }
}

fn apply_to_activity(body: &mut ActivityBody, start_time: Time, record: &ActivityRecord) {
    let activity = &mut body.activity;
    match record {
        ActivityRecord::Started { attempt, start, sdk_name, sdk_version } => {
            if activity.attempt == *attempt {
                activity.start(start);
                body.sdk_name = sdk_name.clone();
                body.sdk_version = sdk_version.clone();
            }
        }
        ActivityRecord::Claim(claim) => activity.set_claim(Some(claim)),
        ActivityRecord::BackoffEnded => activity.end_backoff(),
        ActivityRecord::Command(id) => body.commands.push(*id),
        ActivityRecord::CancelCommandSent => activity.clear_control_queue(),
        ActivityRecord::Returned => activity.undo_start(),
        ActivityRecord::Heartbeat { time, details } => {
            activity.heartbeat_time = Some(*time);
            activity.heartbeat_details = details.clone();
            body.heartbeats += 1;
        }
        ActivityRecord::AttemptEnded { at, identity, failure } => {
            activity.last_attempt_complete_time = Some(*at);
            activity.clear_attempt();
            if let Some(identity) = identity {
                activity.last_identity = identity.clone();
            }
            if let Some(failure) = failure {
                activity.last_failure = failure.clone();
            }
        }
        ActivityRecord::Retry { attempt, scheduled_time, interval } => {
            activity.attempt = *attempt;
            activity.scheduled_time = *scheduled_time;
            activity.retry_interval = Some(*interval);
        }
        ActivityRecord::Paused(pause) => {
            activity.pause = Some(pause.clone());
            activity.stamp += 1;
        }
        ActivityRecord::Unpaused { scheduled_time } => {
            activity.pause = None;
            activity.stamp += 1;
            if let Some(scheduled_time) = scheduled_time {
                activity.scheduled_time = *scheduled_time;
                activity.retry_interval = None;
            }
        }
        ActivityRecord::ResetRequested(reset) => body.reset = Some(*reset),
        ActivityRecord::Reset { scheduled_time, drops_heartbeats, keeps_pause } => {
            activity.attempt = 1;
            activity.generation += 1;
            activity.stamp += 1;
            activity.scheduled_time = *scheduled_time;
            activity.retry_interval = None;
            if *drops_heartbeats {
                (activity.heartbeat_time, activity.heartbeat_details) = (None, None);
            }
            if !keeps_pause {
                activity.pause = None;
            }
            body.reset = None;
        }
        ActivityRecord::Options { options, start_delay, scheduled_time, interval } => {
            if body.activity.original_options.is_none() {
                let original = options_of(body);
                body.activity.original_options = Some(Proto(original));
            }
            let activity = &mut body.activity;
            let scheduled = &mut activity.scheduled.0;
            scheduled.task_queue = options.task_queue.clone();
            scheduled.schedule_to_close_timeout = options.schedule_to_close_timeout;
            scheduled.schedule_to_start_timeout = options.schedule_to_start_timeout;
            scheduled.start_to_close_timeout = options.start_to_close_timeout;
            scheduled.heartbeat_timeout = options.heartbeat_timeout;
            scheduled.retry_policy = options.retry_policy.clone();
            scheduled.priority = options.priority.clone();
            activity.first_scheduled_time = start_time + start_delay.unwrap_or_default();
            activity.scheduled_time = *scheduled_time;
            activity.retry_interval = *interval;
            activity.stamp += 1;
            body.start_delay = *start_delay;
        }
    }
}

/// The current options.
pub(super) fn options_of(body: &ActivityBody) -> ActivityOptions {
    let scheduled = &body.activity.scheduled;
    ActivityOptions {
        task_queue: scheduled.task_queue.clone(),
        schedule_to_close_timeout: scheduled.schedule_to_close_timeout,
        schedule_to_start_timeout: scheduled.schedule_to_start_timeout,
        start_to_close_timeout: scheduled.start_to_close_timeout,
        heartbeat_timeout: scheduled.heartbeat_timeout,
        retry_policy: scheduled.retry_policy.clone(),
        priority: scheduled.priority.clone(),
        ..ActivityOptions::default()
    }
}
