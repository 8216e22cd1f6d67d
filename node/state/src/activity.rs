//! The state of a pending activity, of a workflow or standalone.

use std::time::Duration;

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::{Payloads, RetryPolicy},
    enums::v1::ApplicationErrorCategory,
    failure::v1::{Failure, failure::FailureInfo},
    history::v1::ActivityTaskScheduledEventAttributes,
};
use serde::{Deserialize, Serialize};

use super::Pause;
use crate::{
    base::{
        codec::Proto,
        heap,
        key::RunKey,
        limits::Limits,
        shared::Shared,
        time::{Time, set_duration},
        token::{TaskToken, TokenTask},
        trie::{Item, Names, Summary},
    },
    deployment::WorkerVersion,
    semaphore::{Claim, Holder, Stage},
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    pub scheduled: Shared<Proto<ActivityTaskScheduledEventAttributes>>,
    /// Input and header are large, so `scheduled` omits them. They are read from the Scheduled event.
    pub is_input_in_history: bool,
    pub first_scheduled_time: Time,
    pub attempt: i32,
    /// The earliest dispatch time of the current attempt.
    pub scheduled_time: Time,
    /// The latest `scheduled_time` that the log shows to have passed.
    pub reached_time: Time,
    pub started: Option<ActivityStart>,
    pub heartbeat_time: Option<Time>,
    pub heartbeat_details: Option<Proto<Payloads>>,
    pub last_failure: Option<Proto<Failure>>,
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
    /// Incremented by each pause, reset or option update, to invalidate the tasks already offered to task queues.
    pub stamp: u32,
    /// Incremented when the attempt count restarts. Tokens have both numbers, so that attempt 2 from before a reset
    /// cannot complete attempt 2 from after it.
    pub generation: u32,
    /// The options from the workflow's command, saved at the first option update.
    pub original_options: Option<Proto<ActivityOptions>>,
    /// The deployment version of the worker that started the latest attempt.
    pub last_version: Option<WorkerVersion>,
    /// The claim on a concurrency slot of the task queue, and the `stamp` at that time. Read it with
    /// [`Activity::claim`].
    pub claim: Option<Box<(u32, Claim)>>,
    /// The number of semaphore tickets issued to the activity.
    pub tickets: u32,
}

/// The start of an attempt by a worker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActivityStart {
    pub time: Time,
    pub identity: String,
    pub request_id: String,
    pub build_id: String,
    pub version: Option<WorkerVersion>,
    /// The worker's queue for worker commands. Empty if it has none, or once it was sent the command to cancel.
    pub control_queue: String,
}

impl Item for Activity {
    fn summary(&self) -> Summary {
        let (scheduled, details) = (&self.scheduled, self.heartbeat_details.as_ref());
        let payload_bytes = heap::encoded_bytes(details) + heap::encoded_bytes(self.last_failure.as_ref());
        let heap_bytes = heap::boxed_bytes(scheduled)
            + heap::input_overhead(scheduled.input.as_ref(), scheduled.header.as_ref())
            + heap::input_overhead(details.map(|details| &details.0), None)
            + payload_bytes
            + 2 * self.last_identity.len()
            + self.control_queue().map_or(0, str::len)
            + self.claim.as_ref().map_or(0, |claim| size_of_val(&**claim) + self.queue().len());
        let backoff = self.is_backing_off().then_some(self.scheduled_time);
        let stage = self.claim().map(|claim| claim.stage);
        let has_control_queue = self.control_queue().is_some();
        Summary {
            heap_bytes,
            payload_bytes,
            due: self.deadline().into_iter().chain(backoff).min().filter(|_| !self.is_paused()),
            flags: u8::from(self.is_paused()) * Activity::PAUSED
                + u8::from(stage == Some(Stage::Requested)) * Activity::REQUESTS_SLOT
                + u8::from(stage == Some(Stage::Queued)) * Activity::QUEUED_FOR_SLOT
                + u8::from(self.keeps_failing()) * Activity::KEEPS_FAILING
                + u8::from(has_control_queue) * Activity::HAS_CONTROL_QUEUE
                + u8::from(has_control_queue && self.cancel_requested()) * Activity::AWAITS_CANCEL_COMMAND,
            names: Names::of(self.id()),
        }
    }
}

impl Activity {
    /// Flags of the [`Summary`].
    pub(crate) const PAUSED: u8 = 1;
    pub(crate) const REQUESTS_SLOT: u8 = 2;
    pub(crate) const HAS_CONTROL_QUEUE: u8 = 4;
    pub(crate) const AWAITS_CANCEL_COMMAND: u8 = 8;
    pub(crate) const QUEUED_FOR_SLOT: u8 = 16;
    pub(crate) const KEEPS_FAILING: u8 = 32;

    /// An activity is reported as a problem after this many failures, or as soon as its backoff is this long.
    pub(crate) const FAILURES_BEFORE_REPORT: i32 = 3;
    const BACKOFF_BEFORE_REPORT: Duration = Duration::from_secs(60);

    /// The failure of the previous attempt, unless the application marked it as benign, as code that polls does.
    pub(crate) fn unexpected_failure(&self) -> Option<&Failure> {
        self.last_failure.as_deref().filter(|failure| match &failure.failure_info {
            Some(FailureInfo::ApplicationFailureInfo(info)) => {
                info.category() != ApplicationErrorCategory::Benign
            }
            _ => true,
        })
    }

    pub(crate) fn keeps_failing(&self) -> bool {
        self.unexpected_failure().is_some()
            && !self.is_paused()
            && (self.attempt > Self::FAILURES_BEFORE_REPORT
                || self.retry_interval >= Some(Self::BACKOFF_BEFORE_REPORT))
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
        self.started.as_ref().map(|start| start.control_queue.as_str()).filter(|queue| !queue.is_empty())
    }

    pub(crate) fn clear_control_queue(&mut self) {
        if let Some(start) = &mut self.started {
            start.control_queue = String::new();
        }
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
        };
        Some(TaskToken { run: run.clone(), task })
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// The claim of the current attempt. If `stamp` changes before the attempt starts, the claim is void.
    pub fn claim(&self) -> Option<&Claim> {
        let (stamp, claim) = self.claim.as_deref()?;
        (self.started.is_some() || *stamp == self.stamp).then_some(claim)
    }

    /// Whether the current attempt is to be offered to its task queue once `scheduled_time` is reached.
    pub fn wants_worker(&self) -> bool {
        self.started.is_none() && !self.is_paused() && !self.waits_for_slot()
    }

    /// Whether the current attempt waits for its `scheduled_time`. A record ends that, and adds it to the backlog.
    pub fn is_backing_off(&self) -> bool {
        self.wants_worker() && self.reached_time != self.scheduled_time
    }

    /// Whether the current attempt is in the backlog of its task queue.
    pub fn is_in_backlog(&self) -> bool {
        self.wants_worker() && !self.is_backing_off()
    }

    pub(crate) fn end_backoff(&mut self) {
        self.reached_time = self.scheduled_time;
    }

    /// The earliest timeout in the current state.
    pub fn deadline(&self) -> Option<Time> {
        let after =
            |from: Time, timeout: &Option<_>| set_duration(timeout.as_ref()).map(|timeout| from + timeout);
        let of_attempt = match &self.started {
            None => [after(self.scheduled_time, &self.scheduled.schedule_to_start_timeout), None],
            Some(start) => [
                after(start.time, &self.scheduled.start_to_close_timeout),
                after(
                    start.time.max(self.heartbeat_time.unwrap_or(start.time)),
                    &self.scheduled.heartbeat_timeout,
                ),
            ],
        };
        of_attempt.into_iter().flatten().chain(self.expiration()).min()
    }

    pub fn waits_for_slot(&self) -> bool {
        self.claim().is_some_and(Claim::waits)
    }

    /// The claim that the current attempt must make before it starts, if its task queue has a concurrency limit.
    pub(crate) fn lacking_claim(
        &self,
        run: &RunKey,
        holder: Holder,
        priority_key: i32,
        limits: &Limits,
    ) -> Option<Claim> {
        let limit = *limits.queue_concurrency.get(self.queue()).filter(|_| self.claim().is_none())?;
        Some(Claim::of_attempt(
            run,
            holder,
            self.tickets,
            self.queue(),
            limit,
            priority_key,
            self.scheduled_time,
        ))
    }

    pub(crate) fn set_claim(&mut self, claim: Option<&Claim>) {
        self.tickets = claim.map_or(self.tickets, |claim| claim.ticket.number + 1);
        self.claim = claim.map(|claim| Box::new((self.stamp, claim.clone())));
    }

    /// Records the current attempt as started.
    pub(crate) fn start(&mut self, start: &ActivityStart) {
        if self.claim().is_none() {
            self.claim = None;
        }
        self.last_version = start.version.clone();
        self.last_identity = start.identity.clone();
        self.last_started_time = Some(start.time);
        self.started = Some(start.clone());
    }

    /// Whether the current attempt was started for this poll, at this time.
    pub(crate) fn is_started_by(&self, request_id: &str, time: Time) -> bool {
        self.started.as_ref().is_some_and(|start| start.request_id == request_id && start.time == time)
    }

    /// Undoes the start of an attempt that never reached a worker. The attempt keeps its slot.
    pub(crate) fn undo_start(&mut self) {
        let claim = self.claim.take();
        self.clear_attempt();
        self.claim = claim;
    }

    /// Clears the state of the started attempt, including its claim.
    pub(crate) fn clear_attempt(&mut self) {
        (self.started, self.claim) = (None, None);
        self.is_reset = false;
        if std::mem::take(&mut self.drops_heartbeat) {
            (self.heartbeat_time, self.heartbeat_details) = (None, None);
        }
    }

    pub fn kind(&self) -> &str {
        self.scheduled.activity_type.as_ref().map_or("", |kind| &kind.name)
    }

    /// The current options. They exclude the policy's non-retryable error types, which cannot be updated.
    pub fn options(&self) -> ActivityOptions {
        let scheduled = &self.scheduled;
        let retry_policy = scheduled.retry_policy.clone();
        ActivityOptions {
            task_queue: scheduled.task_queue.clone(),
            schedule_to_close_timeout: scheduled.schedule_to_close_timeout,
            schedule_to_start_timeout: scheduled.schedule_to_start_timeout,
            start_to_close_timeout: scheduled.start_to_close_timeout,
            heartbeat_timeout: scheduled.heartbeat_timeout,
            retry_policy: retry_policy
                .map(|policy| RetryPolicy { non_retryable_error_types: Vec::new(), ..policy }),
            priority: scheduled.priority.clone(),
            ..ActivityOptions::default()
        }
    }

    /// The options from the workflow's command.
    pub fn original_options(&self) -> ActivityOptions {
        self.original_options.as_ref().map_or_else(|| self.options(), |options| options.0.clone())
    }
}
