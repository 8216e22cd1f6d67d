//! How an activity is scheduled.

use std::time::Duration;

use everlog_proto::api::common::v1::Priority;

use crate::retry::Retry;

/// The options of a call. The attribute `#[activity(..)]` gives their defaults.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ActivityOptions {
    /// The task queue, if it is not the workflow's.
    pub queue: Option<String>,
    /// How long all attempts together may take.
    pub schedule_to_close: Option<Duration>,
    /// How long the task may wait for a worker.
    pub schedule_to_start: Option<Duration>,
    /// How long one attempt may take.
    pub start_to_close: Option<Duration>,
    /// How long the activity may be silent.
    pub heartbeat: Option<Duration>,
    /// When a failed attempt is repeated.
    pub retry: Option<Retry>,
    /// Whether a call that is cancelled waits until the activity has stopped, although it has no heartbeat timeout.
    pub wait_cancelled: bool,
    /// Who gets a worker first; the workflow's own priority if none is given.
    pub priority: Option<Priority>,
    /// What the call is for.
    pub summary: Option<String>,
}
