//! The state machine of a pending activity, of a workflow or standalone.

mod record;

use std::time::Duration;

use everlog_proto::api::{
    activity::v1::ActivityOptions, common::v1::Payloads, enums::v1::TimeoutType,
    failure::v1::Failure, history::v1::ActivityTaskScheduledEventAttributes,
};
use everlog_types::{
    key::RunKey,
    time::{Time, set_duration},
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, Proto},
        heap,
        shared::Shared,
        token::{TaskToken, TokenTask},
        trie::{Item, Names, Summary},
    },
    deployment::WorkerVersion,
    lease::Lease,
    semaphore::{Claim, Stage},
};

pub use self::record::ActivityRecord;

/// An attempt of a workflow's activity, or an update, is *long-running* after this time. Only then
/// is it indexed for `everlog problems`, so that short ones write no index rows.
pub const LONG_RUNNING_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    pub scheduled: Shared<Proto<ActivityTaskScheduledEventAttributes>>,
    /// Input and header are large, so `scheduled` omits them. They are read from the Scheduled
    /// event.
    pub is_input_in_history: bool,
    pub first_scheduled_time: Time,
    pub attempt: i32,
    /// The earliest dispatch time of the current attempt.
    pub scheduled_time: Time,
    /// The latest `scheduled_time` that the log shows to have passed.
    pub reached_time: Time,
    pub started: Option<ActivityStart>,
    /// The started attempt has been running for [`LONG_RUNNING_AFTER`].
    pub is_long_running: bool,
    pub heartbeat_time: Option<Time>,
    pub heartbeat_details: Option<Proto<Payloads>>,
    pub last_failure: Option<Proto<Failure>>,
    /// The leader that scheduled the retry found `last_failure` worth reporting.
    pub has_persistent_failure: bool,
    pub last_identity: String,
    pub last_started_time: Option<Time>,
    pub last_attempt_complete_time: Option<Time>,
    pub retry_interval: Option<Duration>,
    pub cancel_requested_event_id: i64,
    /// Set while the activity is paused: it is not dispatched and does not time out.
    pub pause: Option<Pause>,
    /// The activity was reset during the started attempt. Heartbeat responses report this.
    pub is_reset: bool,
    /// The next attempt begins without the heartbeat details of this one.
    pub drops_heartbeat: bool,
    /// Incremented by each pause, reset or option update, to invalidate the tasks already offered
    /// to task queues.
    pub stamp: u32,
    /// Incremented when the attempt count restarts. Tokens have both numbers, so that attempt 2
    /// from before a reset cannot complete attempt 2 from after it.
    pub generation: u32,
    /// The options from the workflow's command, saved at the first option update.
    pub original_options: Option<Proto<ActivityOptions>>,
    /// The deployment version of the worker that started the latest attempt.
    pub last_version: Option<WorkerVersion>,
    /// The claim on a concurrency slot of the task queue, and the `stamp` at that time. Read it
    /// with [`Activity::claim`].
    pub claim: Option<Box<(u32, Claim)>>,
    /// The number of semaphore tickets issued to the activity.
    pub tickets: u32,
    /// The first attempt of this generation whose lease has lapsed.
    #[serde(rename = "+first_lapsed_attempt", default, skip_serializing_if = "codec::is_default")]
    pub first_lapsed_attempt: Option<i32>,
}

/// The start of an attempt by a worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActivityStart {
    pub time: Time,
    pub identity: String,
    pub request_id: String,
    pub build_id: String,
    pub version: Option<WorkerVersion>,
    /// The worker's queue for worker commands. Empty if it has none, or once it was sent the
    /// command to cancel.
    pub control_queue: String,
    #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
    pub lease: Option<Lease>,
    /// The lease itself is kept, because the token has it, and a worker matches a command to cancel
    /// by that token.
    #[serde(rename = "+is_lease_released", default, skip_serializing_if = "codec::is_default")]
    pub is_lease_released: bool,
}

impl Item for Activity {
    fn summary(&self) -> Summary {
        let scheduled = &self.scheduled;
        let details = self.heartbeat_details.as_ref();
        let payload_bytes =
            heap::encoded_bytes(details) + heap::encoded_bytes(self.last_failure.as_ref());
        let heap_bytes = heap::boxed_bytes(scheduled)
            + heap::input_overhead(scheduled.input.as_ref(), scheduled.header.as_ref())
            + heap::input_overhead(details.map(|details| &details.0), None)
            + payload_bytes
            + 2 * self.last_identity.len()
            + self.pause.as_ref().map_or(0, |pause| pause.identity.len() + pause.reason.len())
            + self.control_queue().map_or(0, str::len)
            + self.claim.as_ref().map_or(0, |claim| size_of_val(&**claim) + self.queue().len());

        let backoff = self.is_backing_off().then_some(self.scheduled_time);
        let times = [self.deadline(), backoff, self.long_running_at()];
        let due = if self.is_paused() { None } else { times.into_iter().flatten().min() };

        let stage = self.claim().map(|claim| claim.stage);
        let has_control_queue = self.control_queue().is_some();
        Summary {
            heap_bytes,
            payload_bytes,
            due,
            flags: u8::from(self.is_paused()) * Activity::PAUSED
                + u8::from(stage == Some(Stage::Requested)) * Activity::REQUESTS_SLOT
                + u8::from(stage == Some(Stage::Queued)) * Activity::QUEUED_FOR_SLOT
                + u8::from(self.keeps_failing()) * Activity::KEEPS_FAILING
                + u8::from(self.is_long_running) * Activity::LONG_RUNNING
                + u8::from(has_control_queue) * Activity::HAS_CONTROL_QUEUE
                + u8::from(has_control_queue && self.cancel_requested())
                    * Activity::AWAITS_CANCEL_COMMAND
                + u8::from(self.lease().is_some()) * Activity::LEASED,
            names: Names::of(self.id()),
        }
    }
}

impl Activity {
    /// Flags of the [`Summary`].
    pub const PAUSED: u8 = 1;
    pub(crate) const REQUESTS_SLOT: u8 = 2;
    pub(crate) const HAS_CONTROL_QUEUE: u8 = 4;
    pub(crate) const AWAITS_CANCEL_COMMAND: u8 = 8;
    pub const QUEUED_FOR_SLOT: u8 = 16;
    pub const KEEPS_FAILING: u8 = 32;
    pub const LONG_RUNNING: u8 = 64;
    pub const LEASED: u8 = 128;

    /// The time at which the started attempt becomes long-running, unless it is so already.
    pub fn long_running_at(&self) -> Option<Time> {
        self.started
            .as_ref()
            .filter(|_| !self.is_long_running)
            .map(|start| start.time + LONG_RUNNING_AFTER)
    }

    /// Whether its failures are a problem. They are not while a long-running attempt shows
    /// progress.
    pub fn keeps_failing(&self) -> bool {
        let progresses =
            |start: &ActivityStart| self.heartbeat_time >= Some(start.time + LONG_RUNNING_AFTER);
        self.has_persistent_failure
            && !self.is_paused()
            && !self.started.as_ref().is_some_and(progresses)
    }

    pub fn id(&self) -> &str {
        &self.scheduled.activity_id
    }

    pub fn queue(&self) -> &str {
        self.scheduled.task_queue.as_ref().map_or("", |queue| &queue.name)
    }

    /// The schedule-to-close deadline, counted from the first scheduled time.
    pub fn expiration(&self) -> Option<Time> {
        set_duration(self.scheduled.schedule_to_close_timeout.as_ref())
            .map(|timeout| self.first_scheduled_time + timeout)
    }

    pub fn cancel_requested(&self) -> bool {
        self.cancel_requested_event_id != 0
    }

    /// The queue through which the started attempt can be canceled.
    pub fn control_queue(&self) -> Option<&str> {
        self.started
            .as_ref()
            .map(|start| start.control_queue.as_str())
            .filter(|queue| !queue.is_empty())
    }

    /// The lease on the started attempt, unless it is released.
    pub fn lease(&self) -> Option<Lease> {
        self.started.as_ref().filter(|start| !start.is_lease_released)?.lease
    }

    /// The token of the started attempt of a workflow's activity.
    pub fn token(&self, run: &RunKey, scheduled_event_id: i64) -> Option<TaskToken> {
        let start = self.started.as_ref()?;
        let task = TokenTask::Activity {
            scheduled_event_id,
            attempt: self.attempt,
            activity_id: self.id().to_owned(),
            started: start.time,
            request_id: start.request_id.clone(),
            generation: self.generation,
            lease: start.lease,
        };
        Some(TaskToken { run: run.clone(), task })
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// The claim of the current attempt. If `stamp` changes before the attempt starts, the claim is
    /// void.
    pub fn claim(&self) -> Option<&Claim> {
        let (stamp, claim) = self.claim.as_deref()?;
        (self.started.is_some() || *stamp == self.stamp).then_some(claim)
    }

    /// Whether the current attempt is to be offered to its task queue once `scheduled_time` is
    /// reached.
    pub fn wants_worker(&self) -> bool {
        self.started.is_none() && !self.is_paused() && !self.waits_for_slot()
    }

    /// Whether the current attempt waits for its `scheduled_time`. A record ends that, and adds it
    /// to the backlog.
    pub fn is_backing_off(&self) -> bool {
        self.wants_worker() && self.reached_time != self.scheduled_time
    }

    /// Whether the current attempt is in the backlog of its task queue.
    pub(crate) fn is_in_backlog(&self) -> bool {
        self.wants_worker() && !self.is_backing_off()
    }

    /// The earliest timeout in the current state.
    pub fn deadline(&self) -> Option<Time> {
        all_deadlines(self).map(|(_, at)| at).min()
    }

    pub fn waits_for_slot(&self) -> bool {
        self.claim().is_some_and(Claim::waits)
    }

    /// Whether the current attempt was started for this poll, at this time.
    pub fn is_started_by(&self, request_id: &str, time: Time) -> bool {
        self.started
            .as_ref()
            .is_some_and(|start| start.request_id == request_id && start.time == time)
    }

    pub fn kind(&self) -> &str {
        self.scheduled.activity_type.as_ref().map_or("", |kind| &kind.name)
    }

    /// The current options.
    pub fn options(&self) -> ActivityOptions {
        let scheduled = &self.scheduled;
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

    /// The options with which the activity was scheduled.
    pub fn original_options(&self) -> ActivityOptions {
        self.original_options.as_ref().map_or_else(|| self.options(), |options| options.0.clone())
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.attempt >= 1, "attempts count from 1");
        if self.started.is_some() {
            assert!(self.last_started_time.is_some(), "a started attempt has left its start time");
        }
        assert!(
            self.started.is_some() || !self.is_long_running,
            "only a started attempt is long-running"
        );
        if self.has_persistent_failure {
            assert!(self.last_failure.is_some(), "a reported problem has its failure");
        }
        if self.is_input_in_history {
            assert!(self.scheduled.input.is_none(), "a large input is only in the history");
        }
        if let Some((_, claim)) = self.claim.as_deref() {
            assert!(
                claim.ticket.number < self.tickets,
                "the number of a ticket is not issued again"
            );
        }
    }
}

/// The timeouts that apply in the current state, ignoring a pause.
pub fn all_deadlines(activity: &Activity) -> impl Iterator<Item = (TimeoutType, Time)> + use<> {
    let scheduled = &activity.scheduled;
    let after = |from: Time, timeout: Option<&prost_types::Duration>| {
        set_duration(timeout).map(|timeout| from + timeout)
    };

    let schedule_to_start = match &activity.started {
        None => after(activity.scheduled_time, scheduled.schedule_to_start_timeout.as_ref()),
        Some(_) => None,
    };
    let (start_to_close, heartbeat) = match &activity.started {
        None => (None, None),
        Some(start) => {
            let alive = activity.heartbeat_time.map_or(start.time, |beat| beat.max(start.time));
            (
                after(start.time, scheduled.start_to_close_timeout.as_ref()),
                after(alive, scheduled.heartbeat_timeout.as_ref()),
            )
        }
    };

    [
        (TimeoutType::ScheduleToClose, activity.expiration()),
        (TimeoutType::ScheduleToStart, schedule_to_start),
        (TimeoutType::StartToClose, start_to_close),
        (TimeoutType::Heartbeat, heartbeat),
    ]
    .into_iter()
    .filter_map(|(kind, at)| Some((kind, at?)))
}

/// The time, author and reason of a pause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pause {
    pub time: Time,
    pub identity: String,
    pub reason: String,
    pub request_id: String,
}

impl Pause {
    /// The request id of a pause at the history limit, and its entry in `TemporalPauseInfo`.
    pub const HISTORY_LIMIT: &str = "Limit:History";
}
