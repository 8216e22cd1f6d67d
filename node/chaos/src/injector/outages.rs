//! The faults of processes: a node dies or pauses, or the workers die.
//!
//! An outage can lose an activity task on its way to a worker. That costs an attempt, which may be
//! the last, and a timeout, which may be long. So an outage begins only when no task is on its way,
//! and until it is over, the calls that could create one wait. A workflow task can be lost too,
//! with a node that relays it. No call shows when one is on its way, so the polls are withdrawn
//! from the nodes after a quiet moment. Then any node can fail, with the write in flight that has
//! triggered the outage. The tasks that workers have keep running meanwhile.

use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, FutureExt as _, ready};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Injector, State};
use crate::{
    fault::{Kind, Site, Step},
    target::{Failover, NodeFailure},
    upstream::{Call, Response},
    work::{Activity, WorkflowKey},
};

/// An outage is withheld if the work in flight has not drained within this time.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A client's call waits at most this long for an outage, which leaves most of the SDKs' usual
/// deadline of 10 s.
pub(super) const CALL_WAIT_MAX: Duration = Duration::from_secs(4);
/// Only catches a cluster or workers that do not come back.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const HEALTH_INTERVAL: Duration = Duration::from_millis(20);
/// A node fails less than this many milliseconds after a write has been sent, which is about the
/// time that a write takes.
const WRITE_MILLIS_MAX: usize = 5;

/// The step that may trigger an outage.
pub(super) struct Trigger<'a> {
    pub(super) key: &'a WorkflowKey,
    pub(super) site: &'a Site,
    /// The token of the activity task that is at this step, if one is.
    pub(super) attempt: Option<&'a [u8]>,
    /// Whether the step allows the workers to die.
    pub(super) may_kill_workers: bool,
}

/// Names one passage of a site, for a random choice.
pub(super) fn occasion(site: &Site) -> String {
    format!("{} {site} {}", site.path, site.occurrence)
}

impl Injector {
    /// Kills a node now, whatever is in flight. Resolves when the cluster is healthy again.
    pub async fn kill_node(&self) {
        let outage = self.force_outage(Kind::KillNode).await;
        let failover = self.fail_node(Kind::KillNode, "", ready(()).boxed()).await;
        failover.done.await;
        drop(outage);
        self.wait_healthy().await;
    }

    /// Kills the workers now. Their activities lose an attempt. Resolves when new workers poll.
    pub async fn kill_workers(&self) {
        let _outage = self.force_outage(Kind::KillWorker).await;
        self.replace_workers(self.suspend_polls(), Duration::ZERO).await;
    }

    async fn force_outage(&self, kind: Kind) -> impl Send + use<> {
        self.wait_until(RECOVERY_TIMEOUT, |state| !std::mem::replace(&mut state.is_outage, true))
            .await;
        let outage = (self.on_drop(end_outage), self.0.target.hold_clock());
        if kind == Kind::KillNode {
            self.wait_healthy().await;
        }

        // The activities that run are the point of this outage, so only the dispatch of others is
        // waited for.
        self.drain(Kind::KillNode, None).await;
        self.update(|state| {
            state.polls.holds_activities = kind == Kind::KillNode;
            state.holds_completions = kind == Kind::KillNode;
        });
        outage
    }

    async fn fail_node(&self, kind: Kind, occasion: &str, moment: BoxFuture<'_, ()>) -> Failover {
        let failure = NodeFailure { kind, plan: &self.0.plan, occasion, moment };
        let failover = self.0.target.fail_node(failure).await;
        self.update(|state| state.holds_completions = false);
        failover
    }

    /// Fails a node just after `has_begun` has released the trigger's write.
    async fn fail_node_during_write(
        &self,
        kind: Kind,
        site: &Site,
        has_begun: oneshot::Sender<()>,
    ) {
        let withdrawn = self.withdraw_polls();
        // The nodes pass the cancellations on.
        sleep(self.0.timing.delay).await;

        let occasion = occasion(site);
        let millis = self.0.plan.choose(&occasion, WRITE_MILLIS_MAX) as u64;
        let moment = async {
            self.update(|state| state.holds_completions = false);
            drop(has_begun);
            sleep(Duration::from_millis(millis)).await;
        };
        let failover = self.fail_node(kind, &occasion, moment.boxed()).await;

        drop(withdrawn);
        failover.done.await;
    }

    async fn wait_healthy(&self) {
        let began = Instant::now();
        while !self.0.target.can_inject(Kind::KillNode).await && began.elapsed() < RECOVERY_TIMEOUT
        {
            sleep(HEALTH_INTERVAL).await;
        }
    }

    /// Begins an outage if the plan has one here and the work allows it. The outage then continues
    /// in the background, so that the trigger's own call is in flight during it.
    pub(super) async fn begin_outage(&self, trigger: Trigger<'_>) -> Option<Kind> {
        let Trigger { key, site, attempt, may_kill_workers } = trigger;
        let may_fail_node = !matches!(site.step, Step::ActivityRun(_));
        let kinds = [
            (Kind::KillWorker, may_kill_workers),
            (Kind::KillNode, may_fail_node),
            (Kind::PauseNode, may_fail_node),
        ];

        let mut wanted = Vec::new();
        for (kind, is_allowed) in kinds {
            if is_allowed && self.wants(kind, key, site) && self.0.target.can_inject(kind).await {
                wanted.push(kind);
            }
        }
        if wanted.is_empty() {
            return None;
        }

        self.describe_quiet_workflows().await;
        let withhold = || {
            self.state().withheld += 1;
            None
        };
        let Some(kind) = wanted.into_iter().find(|kind| self.tolerates(*kind, attempt)) else {
            return withhold();
        };
        if std::mem::replace(&mut self.state().is_outage, true) {
            return None;
        }
        let outage = (self.on_drop(end_outage), self.0.target.hold_clock());

        if !self.drain(kind, attempt).await || !self.tolerates(kind, attempt) {
            return withhold();
        }
        self.record(kind, key, site);

        // The trigger continues only once the node is about to fail, or the polls of the workers
        // have ended.
        let began = Instant::now();
        let injector = self.clone();
        let (has_begun, begun) = oneshot::channel::<()>();
        let site = site.clone();
        tokio::spawn(async move {
            if kind == Kind::KillWorker {
                let polled = injector.suspend_polls();
                drop(has_begun);
                injector.replace_workers(polled, injector.middle(&site)).await;
            } else {
                injector.fail_node_during_write(kind, &site, has_begun).await;
            }
            injector.state().work.spend_of_all(began.elapsed());
            drop(outage);
        });
        // Nothing is ever sent.
        let _ = begun.await;
        Some(kind)
    }

    /// Waits until an outage would lose no task, and keeps it so. Returns false after
    /// [`DRAIN_TIMEOUT`].
    async fn drain(&self, kind: Kind, own: Option<&[u8]>) -> bool {
        let now = self.now();
        let close = |state: &mut State| {
            // A query is not retried if its worker dies.
            let loses_query = kind == Kind::KillWorker && state.queries > 0;
            let is_drained = state.writes == 0
                && !loses_query
                && obstacles(state, kind, own, now).next().is_none();
            state.polls.holds_activities = is_drained && kind != Kind::KillWorker;
            is_drained
        };

        self.state().holds_completions = kind != Kind::KillWorker;
        let is_drained = self.wait_until(DRAIN_TIMEOUT, close).await;
        if !is_drained || kind == Kind::KillWorker {
            return is_drained;
        }

        let quiet_at = || {
            self.state()
                .last_dispatch
                .map(|at| at + self.0.timing.delay)
                .filter(|at| *at > Instant::now())
        };
        let quiet = async {
            while let Some(at) = quiet_at() {
                sleep_until(at).await;
            }
        };
        timeout(DRAIN_TIMEOUT, quiet).await.is_ok()
    }

    /// Whether no deadline is near, and no activity is unlikely to drain.
    fn tolerates(&self, kind: Kind, own: Option<&[u8]>) -> bool {
        let now = self.now();
        let state = self.state();
        if obstacles(&state, kind, own, now).any(|activity| activity.age(now) > 2 * DRAIN_TIMEOUT) {
            return false;
        }

        let allowance = state.work.allowance_of_all(now);
        if kind == Kind::KillWorker {
            // The tasks for a queue of one process would have to time out.
            return self.0.timing.worker_restart <= allowance
                && !state.work.queues().any(|name| state.polls.is_transient(name));
        }

        // An attempt that times out meanwhile would be retried only after its backoff.
        let attempts = state.work.activities().flat_map(|(_, activity)| &activity.attempt);
        self.0.timing.failover
            <= attempts.map(|attempt| attempt.allowance(now)).fold(allowance, Duration::min)
    }

    /// Kills and restarts the workers, and takes back their tasks, as their timeouts would do
    /// later. They have `polled` this many queues, and live on for `linger` after their last poll.
    async fn replace_workers(&self, polled: usize, linger: Duration) {
        // A poll that ended with its connection would cancel its task instead of parking it.
        self.wait_until(DRAIN_TIMEOUT, |state| state.polls.count() == 0).await;
        sleep(linger).await;
        self.0.target.kill_workers().await;

        self.abandon_sticky_queues().await;
        self.take_back_workflow_tasks().await;
        self.take_back_attempts().await;

        self.resume_polls();
        self.0.target.start_workers();
        // A deadline that begins after this is not spent on the startup. The names of the queues
        // may be new.
        if self
            .wait_until(RECOVERY_TIMEOUT, |state| state.polls.normal_queues() >= polled.min(1))
            .await
        {
            let are_all_back = |state: &mut State| state.polls.normal_queues() >= polled;
            self.wait_until(self.0.timing.worker_restart, are_all_back).await;
        }
        self.made_progress();
    }

    /// Waits until no outage is in progress, for at most `limit`, and then counts a write as in
    /// flight.
    pub(super) async fn begin_write(&self, limit: Duration) -> impl Send + use<> {
        self.admit(limit, |state| !state.is_outage).await
    }

    /// Like [`Injector::write`], but waits only while a node is about to fail.
    pub(super) async fn write_completion(&self, call: &Call) -> Response {
        let _write = self.admit(RECOVERY_TIMEOUT, |state| !state.holds_completions).await;
        self.forward(call).await
    }

    async fn admit(&self, limit: Duration, is_open: fn(&State) -> bool) -> impl Send + use<> {
        let enter = |state: &mut State| {
            state.writes += usize::from(is_open(state));
            is_open(state)
        };
        if !self.wait_until(limit, enter).await {
            self.state().writes += 1;
        }

        self.on_drop(|state| {
            state.writes -= 1;
            state.last_dispatch = Some(Instant::now());
        })
    }

    /// Forwards a write that may not be idempotent, outside any outage.
    pub(super) async fn write(&self, call: &Call) -> Response {
        let _write = self.begin_write(CALL_WAIT_MAX).await;
        self.forward(call).await
    }

    /// Waits until no outage is in progress, for at most `limit`.
    pub(super) async fn await_recovery(&self, limit: Duration) {
        self.wait_until(limit, |state| !state.is_outage).await;
    }

    /// Waits while a node fails, before a call that could dispatch an activity.
    pub(super) async fn await_dispatch(&self) {
        self.wait_until(RECOVERY_TIMEOUT, |state| !state.polls.holds_activities).await;
    }
}

fn end_outage(state: &mut State) {
    state.is_outage = false;
    state.holds_completions = false;
    state.polls.holds_activities = false;
}

/// The activities that an outage could harm, other than the trigger's `own` attempt.
///
/// For the death of the workers, that includes all that run. One of them may have been left for a
/// client to complete, which no call shows, and taking it back would invalidate the client's token.
fn obstacles<'a>(
    state: &'a State,
    kind: Kind,
    own: Option<&'a [u8]>,
    now: SystemTime,
) -> impl Iterator<Item = &'a Activity> {
    let is_obstacle = move |(key, activity): &(&WorkflowKey, &Activity)| match &activity.attempt {
        Some(attempt) if !attempt.has_expired(now) => {
            kind == Kind::KillWorker && own != Some(&attempt.token)
        }
        _ => state.polls.awaits_activity(&key.namespace, &activity.queue),
    };
    state.work.activities().filter(is_obstacle).map(|(_, activity)| activity)
}
