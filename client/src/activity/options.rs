//! Activity options.

use std::time::Duration;

use everlog_proto::api::common::v1::Priority;

use crate::retry::Retry;

/// The options of an activity call. The `#[activity(..)]` attribute provides the defaults.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ActivityOptions {
    /// The task queue. Defaults to the workflow's.
    pub queue: Option<String>,
    /// Schedule-to-close timeout: the limit for all attempts together.
    pub schedule_to_close: Option<Duration>,
    /// Schedule-to-start timeout: the limit for a task's wait in the task queue.
    pub schedule_to_start: Option<Duration>,
    /// Start-to-close timeout: the limit for one attempt.
    pub start_to_close: Option<Duration>,
    /// Heartbeat timeout: the maximum time between heartbeats.
    pub heartbeat: Option<Duration>,
    /// The retry policy.
    pub retry: Option<Retry>,
    /// Whether a cancelled call waits for the activity to stop even if it has no heartbeat timeout.
    pub wait_cancelled: bool,
    /// The task priority. Defaults to the workflow's.
    pub priority: Option<Priority>,
    /// A one-line summary, shown in the Web UI.
    pub summary: Option<String>,
}
