//! Activity heartbeat throttling.
//!
//! An activity may call `heartbeat` at any rate. The first heartbeat is sent immediately; after
//! that, the latest details are sent at most once per interval, derived from the heartbeat timeout.
//! The response delivers cancellation.

use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::workflowservice::v1::RecordActivityTaskHeartbeatRequest;
use tonic::Code;

use super::shared::{Phase, Shared};
use crate::activity::{HeartbeatState, Stop};
use crate::client::{Plan, rpc};

/// The throttle interval as a fraction of the heartbeat timeout.
const INTERVAL_FRACTION: f64 = 0.4;
const INTERVAL_MAX: Duration = Duration::from_secs(30);
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The pause before an attempt is marked as left open again.
const LEAVE_OPEN_PAUSE: Duration = Duration::from_secs(1);

/// The outcome of a heartbeat.
#[derive(PartialEq)]
enum Sent {
    Recorded,
    Failed,
    /// The attempt no longer exists.
    Gone,
}

#[derive(Clone)]
pub(super) struct Reporter {
    pub(super) shared: Arc<Shared>,
    pub(super) heartbeats: Arc<HeartbeatState>,
    pub(super) name: String,
    pub(super) task_token: Vec<u8>,
    pub(super) heartbeat_timeout: Option<Duration>,
}

impl Reporter {
    /// Runs until it is dropped. A cancelled activity may need time to stop, and keeps heartbeating
    /// meanwhile.
    pub(super) async fn run(self) {
        let shutdown = async {
            self.shared.reached(Phase::Cancelling).await;
            self.heartbeats.set_stop(Stop::Gone);
        };
        tokio::join!(self.report(), shutdown);
    }

    /// Records that the attempt no longer depends on this process. `earlier` are the previous
    /// attempt's details. It retries without a limit, since the server would otherwise take the
    /// attempt for lost.
    pub(super) async fn leave_open(&self, earlier: Option<Payloads>) {
        let details = self.heartbeats.details.borrow().clone().or(earlier).unwrap_or_default();
        let marked = crate::codec::mark_left_open(details);
        while self.send(Some(marked.clone()), Duration::ZERO).await == Sent::Failed {
            tokio::time::sleep(LEAVE_OPEN_PAUSE).await;
        }
    }

    /// Sends heartbeats until the server reports that the attempt no longer exists.
    async fn report(&self) {
        let interval = self
            .heartbeat_timeout
            .map_or(INTERVAL_MAX, |timeout| timeout.mul_f64(INTERVAL_FRACTION));
        let interval = interval.clamp(INTERVAL_MIN, INTERVAL_MAX);

        let mut details = self.heartbeats.details.subscribe();
        // The activity may have heartbeated before this task subscribed.
        if details.borrow().is_some() {
            details.mark_changed();
        }

        while details.changed().await.is_ok() {
            let latest = details.borrow_and_update().clone();
            if self.send(latest, interval).await == Sent::Gone {
                return;
            }
            tokio::time::sleep(interval).await;
        }
    }

    async fn send(&self, details: Option<Payloads>, interval: Duration) -> Sent {
        let request = RecordActivityTaskHeartbeatRequest {
            task_token: self.task_token.clone(),
            details,
            identity: self.shared.client.pool.identity.clone(),
            namespace: self.shared.client.namespace().to_owned(),
            ..Default::default()
        };

        let plan =
            Plan::slow(interval.max(Duration::from_secs(1)), interval.max(Duration::from_secs(5)));
        match rpc!(self.shared.client.pool, plan, record_activity_task_heartbeat, request) {
            Ok(response) if response.cancel_requested => self.heartbeats.set_stop(Stop::Requested),
            // Paused or reset: this attempt must stop so that another can follow.
            Ok(response) if response.activity_paused || response.activity_reset => {
                self.heartbeats.set_stop(Stop::Gone);
            }
            Ok(_) => {}
            Err(error) if error.code() == Some(Code::NotFound) => {
                self.heartbeats.set_stop(Stop::Gone);
                return Sent::Gone;
            }
            Err(error) => {
                let problems = &self.shared.problems;
                problems.request_failed("record a heartbeat of activity", &self.name, &error);
                return Sent::Failed;
            }
        }
        Sent::Recorded
    }
}
