//! The faults in the middle of an attempt: its worker dies, or it times out and goes on beside the
//! next one.
//!
//! Both take the attempt from its worker before it has ended. So its token can still arrive: with
//! the worker's late report, or from a client to which the attempt has passed it.

use std::time::Duration;

use everlog_proto::api::workflowservice::v1::RecordActivityTaskHeartbeatRequest;

use super::{
    Injector, State,
    activities::Running,
    outages::{CALL_WAIT_MAX, occasion},
};
use crate::{
    fault::{Kind, Site, Step},
    upstream::{Call, Response},
};

/// The workers die at most this long after the start of an attempt.
const MIDDLE_MAX: Duration = Duration::from_secs(1);
/// The least time that an attempt is assumed to take.
const ATTEMPT_MIN: Duration = Duration::from_millis(10);
/// If the target runs an attempt itself, its worker dies at one of this many first awaits.
const AWAITS_MAX: usize = 3;
/// An attempt is interrupted only if two more may follow, since the activity's own failures may
/// need one of them.
const RETRIES_MIN: i32 = 2;

impl Injector {
    /// Injects a fault into the middle of an attempt that its worker is about to receive. Returns
    /// whether the worker dies.
    pub(super) async fn interrupt(&self, running: &Running) -> bool {
        let has_retries = running.attempt.retries_left.is_none_or(|left| left >= RETRIES_MIN);
        let site = running.site(&mut self.state(), Step::ActivityRun);
        let Some(site) = site.filter(|_| has_retries && self.can_repeat(running)) else {
            return false;
        };

        if self.begin_outage(running.trigger(&site, true)).await.is_some() {
            self.note(running, Kind::KillWorker);
            let await_number = 1 + self.0.plan.choose(&occasion(&site), AWAITS_MAX);
            self.0.target.stop_at(&running.attempt.id, await_number);
            if let Some(own) = self.state().attempts.get_mut(&running.attempt.token) {
                own.is_doomed = true;
            }

            // The time to the death counts from the end of the last poll, which must be this one.
            self.wait_until(MIDDLE_MAX, |state| state.polls.count() <= 1).await;
            return true;
        }

        let now = self.now();
        let activity_id = &running.attempt.id.activity_id;
        let can_time_out = self.state().work.can_time_out(&running.key, activity_id, now);
        let cost = self.0.timing.retry;
        if can_time_out && self.injects(Kind::OverlapActivity, &running.key, &site, cost) {
            self.overlap(running).await;
        }
        false
    }

    /// The time from the start of an attempt to the death of its worker.
    pub(super) fn middle(&self, site: &Site) -> Duration {
        let Step::ActivityRun(name) = &site.step else { return Duration::ZERO };
        let known = self.state().durations.get(name).copied();
        // The activities of most tests are short.
        let duration = known.unwrap_or(self.0.timing.delay / 2).max(ATTEMPT_MIN);

        let percent = 10 + self.0.plan.choose(&occasion(site), 80) as u32;
        (duration * percent / 100).min(MIDDLE_MAX)
    }

    /// Ends an attempt at the server, and holds it until the next one starts, so that they run side
    /// by side. In production, a stalled worker or a slow network holds it beyond its timeout.
    async fn overlap(&self, running: &Running) {
        self.note(running, Kind::OverlapActivity);
        self.0.target.slow_down(&running.attempt.id);
        if let Some(activity) = running.activity(&mut self.state()) {
            activity.straggler = Some(running.attempt.token.clone());
        }
        self.lose(running, "the attempt timed out").await;

        // A worker with a single slot polls again only after this attempt.
        let has_next = |state: &mut State| running.current_token(state).is_some();
        self.wait_until(self.0.timing.retry + self.0.timing.delay, has_next).await;
    }

    /// Lets an attempt that has timed out end before the one beside it completes. Otherwise a race
    /// would decide whether its effect follows the workflow's next steps.
    pub(super) async fn await_straggler(&self, running: &Running) {
        let has_ended = |state: &mut State| {
            running.activity(state).is_none_or(|activity| activity.straggler.is_none())
        };
        self.wait_until(self.0.timing.overtake.min(self.attempt_allowance(running)), has_ended)
            .await;
        if let Some(activity) = running.activity(&mut self.state()) {
            activity.straggler = None;
        }
    }

    /// Takes note of a worker's report about an attempt that has timed out, and returns that
    /// attempt. The server will reject the report.
    pub(super) fn straggler_ended(&self, token: &[u8]) -> Option<Running> {
        self.update(|state| {
            let lost = state.lost_attempts.remove(token)?;
            let activity = state.work.activity(&lost.key, &lost.attempt.id.activity_id)?;
            activity.straggler.take_if(|straggler| straggler == token);
            Some(lost)
        })
    }

    /// Forwards a heartbeat, with a renewed token since a client may have sent it. So an attempt
    /// that has timed out does not learn of that, as when its worker cannot reach the server.
    pub(super) async fn record_heartbeat(&self, call: &Call) -> Response {
        let Some(mut request) = call.decode::<RecordActivityTaskHeartbeatRequest>() else {
            return self.forward(call).await;
        };
        self.renew_token(&mut request.task_token).await;
        self.forward(&call.with(&request)).await
    }

    /// Replaces the token of a lost attempt, in a client's call, by that of the current attempt.
    ///
    /// An activity that a client completes has only passed on its token, which no call shows. It
    /// had no middle, so the fault must not make the token invalid.
    pub(super) async fn renew_token(&self, token: &mut Vec<u8>) {
        let Some(lost) = self.state().lost_attempts.get(token).cloned() else { return };
        let is_decided = |state: &mut State| {
            !lost.is_pending(&state.work) || lost.current_token(state).is_some()
        };
        self.wait_until(CALL_WAIT_MAX, is_decided).await;
        if let Some(current) = lost.current_token(&mut self.state()) {
            *token = current;
        }
    }
}
