//! An activity of a workflow, or one that runs on its own.

use std::time::Duration;

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::{Payloads, RetryPolicy},
    failure::v1::Failure,
    history::v1::ActivityTaskScheduledEventAttributes,
};
use serde::{Deserialize, Serialize};

use super::Pause;
use crate::{
    base::{
        codec::Proto,
        key::RunKey,
        limits::Limits,
        time::{Time, set_duration},
    },
    deployment::WorkerVersion,
    semaphore::{Claim, Holder},
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    pub scheduled: Proto<ActivityTaskScheduledEventAttributes>,
    pub first_scheduled_time: Time,
    pub attempt: i32,
    /// When the current attempt was, or may be, handed out.
    pub scheduled_time: Time,
    pub started: Option<ActivityStart>,
    pub heartbeat_time: Option<Time>,
    pub heartbeat_details: Option<Proto<Payloads>>,
    pub last_failure: Option<Proto<Failure>>,
    pub last_identity: String,
    pub last_started_time: Option<Time>,
    pub last_attempt_complete_time: Option<Time>,
    pub retry_interval: Option<Duration>,
    pub cancel_requested_event_id: i64,
    /// Set while somebody has paused it: it is not handed out, and does not time out.
    pub pause: Option<Pause>,
    /// It was reset while a worker held an attempt, whose heartbeats tell that worker so.
    pub is_reset: bool,
    /// The next attempt begins without the heartbeat details of this one.
    pub drops_heartbeat: bool,
    /// Grows whenever somebody changes by hand what queues may have been offered: those offers are void.
    pub stamp: u32,
    /// Grows whenever attempts are counted from one again. An attempt is named by both numbers, so that
    /// whoever held the second of an earlier count cannot complete the second of this one.
    pub generation: u32,
    /// The options that the workflow gave it, kept once others were set by hand.
    pub original_options: Option<Proto<ActivityOptions>>,
    /// Of the worker that has, or had, the latest attempt.
    pub last_version: Option<WorkerVersion>,
    /// On a slot of its queue, with the stamp that it had then. Read it by [`Activity::claim`].
    pub claim: Option<Box<(u32, Claim)>>,
    /// How many tickets it has drawn.
    pub tickets: u32,
}

/// A worker holds this attempt.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActivityStart {
    pub time: Time,
    pub identity: String,
    pub request_id: String,
    pub build_id: String,
    pub version: Option<WorkerVersion>,
}

impl Activity {
    pub fn id(&self) -> &str {
        &self.scheduled.activity_id
    }

    pub fn queue(&self) -> &str {
        self.scheduled.task_queue.as_ref().map_or("", |queue| &queue.name)
    }

    /// The moment after which no further attempt may run, counted from the first schedule.
    pub fn expiration(&self) -> Option<Time> {
        set_duration(self.scheduled.schedule_to_close_timeout.as_ref())
            .map(|timeout| self.first_scheduled_time + timeout)
    }

    pub fn cancel_requested(&self) -> bool {
        self.cancel_requested_event_id != 0
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// The claim of the current attempt. A change by hand before the attempt starts ends it, as it voids offers.
    pub fn claim(&self) -> Option<&Claim> {
        let (stamp, claim) = self.claim.as_deref()?;
        (self.started.is_some() || *stamp == self.stamp).then_some(claim)
    }

    /// Whether the current attempt is to be offered, when its time has come.
    pub fn wants_worker(&self) -> bool {
        self.started.is_none() && !self.is_paused() && !self.waits_for_slot()
    }

    pub fn waits_for_slot(&self) -> bool {
        self.claim().is_some_and(Claim::waits)
    }

    /// The claim that the current attempt has to make before it starts, if its queue has a limit.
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

    /// A worker takes the current attempt.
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

    /// The current attempt has reached no worker. It keeps its slot.
    pub(crate) fn take_back(&mut self) {
        let claim = self.claim.take();
        self.forget_attempt();
        self.claim = claim;
    }

    /// Nobody holds an attempt any more.
    pub(crate) fn forget_attempt(&mut self) {
        (self.started, self.claim) = (None, None);
        self.is_reset = false;
        if std::mem::take(&mut self.drops_heartbeat) {
            (self.heartbeat_time, self.heartbeat_details) = (None, None);
        }
    }

    pub fn kind(&self) -> &str {
        self.scheduled.activity_type.as_ref().map_or("", |kind| &kind.name)
    }

    /// Its options as they count now. What the policy says of types of errors is no option.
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

    /// Its options as the workflow gave them.
    pub fn original_options(&self) -> ActivityOptions {
        self.original_options.as_ref().map_or_else(|| self.options(), |options| options.0.clone())
    }
}
