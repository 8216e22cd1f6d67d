//! What happens to a run, as the log has it, and what it means for the state. Like all that is stored, the
//! enums are appended to and never reordered.

use std::{sync::Arc, time::Duration};

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::{Callback as ApiCallback, Link, Payloads},
    failure::v1::Failure,
    history::v1::{ActivityTaskScheduledEventAttributes, NexusOperationScheduledEventAttributes},
};
use serde::{Deserialize, Serialize};

use super::{
    key::StandaloneRun,
    state::{
        ActivityBody, Body, CancelRequest, Given, OperationBody, Outcome, ResetRequest, Standalone, Status,
    },
};
use crate::{
    base::{codec::Proto, shared::Shared, time::Time},
    semaphore::Claim,
    workflow::{
        execution::{Activity, ActivityStart, Pause},
        nexus::{
            Attempts, NexusCancel, NexusOperation, Settled,
            callback::{Callback, Tried},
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
    /// Nothing is left of it.
    Deleted,
    Activity(ActivityRecord),
    Operation(OperationRecord),
    CallbacksAttached {
        request_id: String,
        at: Time,
        callbacks: Vec<Proto<ApiCallback>>,
    },
    CallbackTried(Box<Tried>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Creation {
    pub at: Time,
    pub request_id: String,
    pub given: Given,
    pub links: Vec<Proto<Link>>,
    pub entity: Entity,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Entity {
    /// The attributes without input and header, which are in [`Given`].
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
    /// If it was terminated, by which request.
    pub terminate_request_id: String,
    pub retain_until: Time,
}

/// What happens to an activity.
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
    /// An attempt is over, whoever said so; the activity may be, too.
    AttemptEnded {
        at: Time,
        /// Whoever reported it.
        identity: Option<String>,
        /// None if it succeeded; a failure without any reason is inside.
        failure: Option<Option<Proto<Failure>>>,
    },
    /// There will be another.
    Retry {
        attempt: i32,
        scheduled_time: Time,
        interval: Duration,
    },
    Paused(Pause),
    /// It goes on. A time says that its next attempt may run then, and no longer waits for a back-off.
    Unpaused {
        scheduled_time: Option<Time>,
    },
    ResetRequested(ResetRequest),
    /// Attempts are counted from one again.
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
    /// The attempt that was started has reached no worker.
    Returned,
    /// The claim of the attempt on a slot of its queue has come so far.
    Claim(Box<Claim>),
}

/// What happens to a Nexus operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OperationRecord {
    /// A call to start it has failed, and is followed by another.
    StartFailed {
        at: Time,
        failure: Option<Proto<Failure>>,
        next_time: Time,
    },
    /// A handler works on it.
    Started {
        /// When that was heard.
        at: Time,
        started: Time,
        operation_token: String,
    },
    /// A call to start it was the last: it is over with that.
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
    CancelSettled {
        at: Time,
        /// None if the handler has taken it.
        failure: Option<Proto<Failure>>,
    },
    /// This run says how it ended.
    CompletedBy {
        run_id: String,
    },
}

/// What happened to one run in one entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StandaloneChange {
    pub run: StandaloneRun,
    /// The version of the state that these records follow.
    pub version: u64,
    pub records: Vec<StandaloneRecord>,
    /// The state after these records, as the leader computed it. Never stored: replicas fold.
    #[serde(skip)]
    pub prepared: Option<Arc<Standalone>>,
}

pub fn evolve_change(state: &mut Standalone, change: &StandaloneChange) {
    for record in &change.records {
        evolve(state, record);
    }
    state.version += 1;
}

/// Never fails: what was committed has happened.
pub fn evolve(state: &mut Standalone, record: &StandaloneRecord) {
    state.transitions += 1;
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
        StandaloneRecord::CallbackTried(tried) => {
            if let Some(callback) = state.callbacks.get_mut(tried.index as usize) {
                callback.note(tried);
            }
        }
        StandaloneRecord::Deleted => state.deleted = true,
        StandaloneRecord::Activity(record) => {
            let start_time = state.start_time;
            if let Some(body) = state.activity_mut() {
                evolve_activity(body, start_time, record);
            }
        }
        StandaloneRecord::Operation(record) => {
            if let Some(body) = state.operation_mut() {
                evolve_operation(body, record);
            }
        }
    }
}

fn create(state: &mut Standalone, creation: &Creation) {
    state.create_request_id = creation.request_id.clone();
    state.start_time = creation.at;
    state.given = creation.given.clone().into();
    if !creation.links.is_empty() {
        state.links = vec![(creation.request_id.clone(), creation.links.clone())];
    }
    state.body = match &creation.entity {
        Entity::Activity { scheduled, start_delay } => {
            let first = creation.at + start_delay.unwrap_or_default();
            Body::Activity(Shared::from(ActivityBody {
                activity: Activity {
                    scheduled: scheduled.clone(),
                    first_scheduled_time: first,
                    scheduled_time: first,
                    attempt: 1,
                    ..Activity::default()
                },
                start_delay: *start_delay,
                original_start_delay: *start_delay,
                ..ActivityBody::default()
            }))
        }
        Entity::Operation { scheduled, identity } => Body::Operation(Shared::from(OperationBody {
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

fn evolve_operation(body: &mut OperationBody, record: &OperationRecord) {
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
            // What Temporal tells of the last attempt is then that of the one before.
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
        OperationRecord::CancelSettled { at, failure } => {
            if let Some(cancel) = &mut operation.cancel {
                match failure {
                    None => cancel.attempts.succeed(*at),
                    Some(_) => cancel.attempts.fail(*at, failure.clone(), Time::NEVER),
                }
                let succeeded = failure.is_none();
                cancel.settled = Some(if succeeded { Settled::Succeeded } else { Settled::Failed });
            }
        }
        OperationRecord::CompletedBy { run_id } => body.completed_by = run_id.clone(),
    }
}

fn evolve_activity(body: &mut ActivityBody, start_time: Time, record: &ActivityRecord) {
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
        ActivityRecord::Returned => activity.take_back(),
        ActivityRecord::Heartbeat { time, details } => {
            activity.heartbeat_time = Some(*time);
            activity.heartbeat_details = details.clone();
            body.heartbeats += 1;
        }
        ActivityRecord::AttemptEnded { at, identity, failure } => {
            activity.last_attempt_complete_time = Some(*at);
            activity.forget_attempt();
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

/// The options as they count now.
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
