//! The transitions of an activity. Workflows and standalone activities decide differently, but
//! record the same steps.

use std::time::Duration;

use everlog_proto::api::{
    activity::v1::ActivityOptions, common::v1::Payloads, failure::v1::Failure,
};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{Activity, ActivityStart, Pause};
use crate::{base::codec::Proto, semaphore::Claim};

/// A change of a pending activity. Stored: append variants, never reorder them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ActivityRecord {
    /// The scheduled time of the attempt has come, so it joins the backlog of its queue.
    BackoffEnded,
    /// The new state of the attempt's claim on a concurrency slot of its task queue.
    Claim(Option<Box<Claim>>),
    Started {
        attempt: i32,
        start: ActivityStart,
    },
    /// The started attempt never reached a worker. It keeps its slot.
    Returned,
    /// The identity of the worker or client that has reported on the attempt.
    Worker(String),
    Heartbeat {
        time: Time,
        details: Option<Proto<Payloads>>,
    },
    HeartbeatCleared,
    /// The command to cancel the started attempt was answered by its worker, or timed out.
    CancelCommandSent,
    AttemptCompleted {
        at: Time,
    },
    /// The attempt failed or timed out.
    AttemptFailed {
        at: Time,
        failure: Option<Proto<Failure>>,
    },
    /// The next attempt is scheduled. With `is_persistent`, the last failure is reported as a
    /// problem.
    Retry {
        attempt: i32,
        scheduled_time: Time,
        interval: Duration,
        is_persistent: bool,
    },
    /// The attempt gets another dispatch time.
    Rescheduled {
        scheduled_time: Time,
        interval: Option<Duration>,
    },
    /// A waiting attempt starts afresh, without the last failure.
    FailureCleared,
    /// The activity was paused, or unpaused (`None`).
    Paused(Option<Pause>),
    /// The attempt count restarts at 1, which invalidates all task tokens.
    AttemptsReset,
    /// The started attempt is to be told of a reset. With `drops_heartbeat`, the next one gets no
    /// heartbeat details.
    ResetAnnounced {
        drops_heartbeat: bool,
    },
    /// The options were updated or restored.
    Options(Box<Proto<ActivityOptions>>),
    /// The started attempt has been running for [`LONG_RUNNING_AFTER`](super::LONG_RUNNING_AFTER).
    LongRunning,
    /// The started attempt continues without a lease, until it ends or times out.
    LeaseReleased,
    /// The worker has not renewed its lease on the started attempt, which is about to time out.
    LeaseLapsed,
}

impl Activity {
    pub(crate) fn apply(&mut self, record: &ActivityRecord) {
        match record {
            ActivityRecord::BackoffEnded => self.reached_time = self.scheduled_time,
            ActivityRecord::Claim(None) => self.claim = None,
            ActivityRecord::Claim(Some(claim)) => {
                self.tickets = claim.ticket.number + 1;
                self.claim = Some(Box::new((self.stamp, Claim::clone(claim))));
            }
            ActivityRecord::Started { attempt, start } => {
                assert_eq!(*attempt, self.attempt, "only the current attempt starts");
                self.start(start);
            }
            ActivityRecord::Returned => {
                let claim = self.claim.take();
                self.clear_attempt();
                self.claim = claim;
            }

            ActivityRecord::Worker(identity) => self.last_identity = identity.clone(),
            ActivityRecord::Heartbeat { time, details } => {
                self.heartbeat_time = Some(*time);
                self.heartbeat_details = details.clone();
            }
            ActivityRecord::HeartbeatCleared => self.clear_heartbeat(),
            ActivityRecord::CancelCommandSent => {
                let start =
                    self.started.as_mut().expect("only a started attempt has a control queue");
                start.control_queue = String::new();
            }

            ActivityRecord::AttemptCompleted { at } => self.end_attempt(*at),
            ActivityRecord::AttemptFailed { at, failure } => {
                self.end_attempt(*at);
                self.last_failure = failure.clone();
            }
            ActivityRecord::Retry { attempt, scheduled_time, interval, is_persistent } => {
                assert!(self.started.is_none(), "an attempt ends before its retry");
                self.attempt = *attempt;
                self.scheduled_time = *scheduled_time;
                self.retry_interval = Some(*interval);
                self.has_persistent_failure = *is_persistent;
            }

            ActivityRecord::Rescheduled { scheduled_time, interval } => {
                self.scheduled_time = *scheduled_time;
                self.retry_interval = *interval;
                self.stamp += 1;
            }
            ActivityRecord::FailureCleared => {
                self.last_failure = None;
                self.has_persistent_failure = false;
                self.clear_attempt();
            }
            ActivityRecord::Paused(pause) => {
                self.pause = pause.clone();
                self.stamp += 1;
            }
            ActivityRecord::AttemptsReset => {
                self.attempt = 1;
                self.generation += 1;
                self.first_lapsed_attempt = None;
                self.has_persistent_failure = false;
            }
            ActivityRecord::ResetAnnounced { drops_heartbeat } => {
                self.is_reset = true;
                self.drops_heartbeat |= drops_heartbeat;
            }
            ActivityRecord::Options(options) => self.set_options(options),
            ActivityRecord::LeaseReleased => {
                let start = self.started.as_mut().expect("only a started attempt has a lease");
                start.is_lease_released = true;
            }
            ActivityRecord::LeaseLapsed => {
                self.first_lapsed_attempt.get_or_insert(self.attempt);
            }
            ActivityRecord::LongRunning => self.is_long_running = true,
        }
    }

    fn start(&mut self, start: &ActivityStart) {
        // A claim that has become void must not count again once the attempt has started.
        if self.claim().is_none() {
            self.claim = None;
        }

        self.last_version = start.version.clone();
        self.last_identity = start.identity.clone();
        self.last_started_time = Some(start.time);
        self.started = Some(start.clone());
    }

    fn end_attempt(&mut self, at: Time) {
        self.last_attempt_complete_time = Some(at);
        self.clear_attempt();
    }

    /// Clears the state of the started attempt, including its claim.
    fn clear_attempt(&mut self) {
        self.started = None;
        self.is_long_running = false;
        self.claim = None;
        self.is_reset = false;
        if std::mem::take(&mut self.drops_heartbeat) {
            self.clear_heartbeat();
        }
    }

    fn clear_heartbeat(&mut self) {
        self.heartbeat_time = None;
        self.heartbeat_details = None;
    }

    /// Replaces the options, saving the original ones the first time. Earlier offers become
    /// invalid.
    fn set_options(&mut self, options: &ActivityOptions) {
        if self.original_options.is_none() {
            self.original_options = Some(Proto(self.options()));
        }

        let scheduled = &mut self.scheduled.0;
        scheduled.task_queue = options.task_queue.clone();
        scheduled.schedule_to_close_timeout = options.schedule_to_close_timeout;
        scheduled.schedule_to_start_timeout = options.schedule_to_start_timeout;
        scheduled.start_to_close_timeout = options.start_to_close_timeout;
        scheduled.heartbeat_timeout = options.heartbeat_timeout;
        scheduled.retry_policy = options.retry_policy.clone();
        scheduled.priority = options.priority.clone();
        self.stamp += 1;
    }
}
