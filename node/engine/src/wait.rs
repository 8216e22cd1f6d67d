//! The reasons for which work waits, for `everlog why`, `problems` and `limits`. Nothing here
//! changes a state.
//!
//! [`of_run`] finds what a run's own state says. A task queue, a worker, a semaphore or a child may
//! be in another shard, so the caller completes such a wait through its [`Lookup`]. [`rejections`]
//! adds the calls that never reached the run, and [`sentence`] puts it all into words.

pub mod history;
pub mod problems;
pub mod queued;
pub mod rejections;
#[cfg(test)]
mod scenarios;
pub mod schedule;
pub mod semaphores;
pub mod sentence;
pub mod worker;

use std::collections::{BTreeMap, BTreeSet};

use everlog_proto::{
    api::{
        common::v1::{Payload, Payloads},
        enums::v1::{TimeoutType, WorkflowExecutionStatus},
        history::v1::{HistoryEvent, history_event::Attributes},
    },
    inspect::v1::{Cause, ConcurrencyLimit, Explanation, ReceivedSignal, Wait, WorkerState},
};
use everlog_state::{
    activity::all_deadlines,
    base::codec::Proto,
    semaphore::{Claim, Ticket},
    task::Offer,
    workflow::execution::{Activity, Archival, Child, Execution, Pause},
};
use everlog_types::{
    key::{RunKey, WorkflowKey},
    time::Time,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::text::truncated,
    derived::problem,
    entity::quarantine::Quarantine,
    workflow::{
        failures::{error_text, is_benign},
        leader_state::LeaderState,
        nexus::NexusOperation,
        pending,
        reply::StateReply,
    },
};

/// Maximum number of waits of a run with the same cause.
const WAITS_PER_CAUSE_MAX: usize = 8;
/// The same for children before they are followed, because only that shows which of them are stuck.
const CHILDREN_MAX: usize = 128;
/// The `name` of a pause that ends automatically.
const HISTORY_LIMIT: &str = "history limit";
/// The `name` of a workflow task that follows a heartbeat of the previous one.
const HEARTBEATING: &str = "heartbeating";
const REASON_BYTES_MAX: usize = 1_000;

/// A wait, as far as its run's state describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunWait {
    pub wait: Proto<Wait>,
    pub lookup: Option<Lookup>,
}

/// The place that knows the rest about a wait.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Lookup {
    /// The cause is `Backlog` until the queue names a more specific one.
    Queue(Offer),
    Semaphore(Ticket),
    Child(WorkflowKey),
    /// The worker in [`Wait::worker`].
    Worker,
    /// The events after the scheduling of a Nexus operation, for [`history::add_handler`].
    Handler(Events),
    /// The run's last events, for [`history::add_caught_failure`].
    LastActivity(Events),
}

/// The events `from..=to` of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Events {
    pub run: RunKey,
    pub from: i64,
    pub to: i64,
}

/// All that a run waits for, in [`order`]. A closed run waits only for its deletion from the archive.
pub fn of_run(state: &StateReply) -> Vec<RunWait> {
    let run = &*state.execution;
    let mut waits = Waits { run, all: Vec::new() };
    if !run.is_running() {
        if run.archival == Archival::Deleting {
            let wait = Wait { cause: Cause::DeletionPending.into(), ..Wait::default() };
            waits.all.push(RunWait { wait: Proto(wait), lookup: None });
        }
        return waits.all;
    }

    waits.of_workflow();
    waits.of_workflow_task(state);
    for (id, activity) in run.activities.iter() {
        waits.of_activity(*id, activity);
    }
    for child in run.children.values() {
        waits.of_child(child);
    }
    for (id, operation) in &run.nexus.operations {
        waits.of_operation(*id, operation);
    }
    waits.of_messages();
    waits.of_timers();

    // A cancellation and an update are not what the code waits for.
    let is_request = |it: &RunWait| {
        matches!(it.wait.cause(), Cause::CancellationPending | Cause::UpdateUnfinished)
    };
    if waits.all.iter().all(is_request) && run.has_completed_task() {
        waits.add(
            Cause::Signal,
            run.latest,
            Wait { signals: waits.last_signals(), ..Wait::default() },
            Some(Lookup::LastActivity(waits.events_from(1))),
        );
    }
    waits.all.sort_by_key(|it| order(&it.wait));
    waits.all
}

/// Adds a rejection to the waits of its run, in place of the timeouts that it has caused.
pub fn add_rejection(waits: &mut Vec<RunWait>, run: &Execution, rejection: &rejections::Rejection) {
    if let Some(wait) = rejection.wait(run) {
        waits.retain(|it| !rejection.explains(run, it.wait.cause(), &it.wait.name));
        waits.push(RunWait { wait: Proto(wait), lookup: None });
        waits.sort_by_key(|it| order(&it.wait));
    }
}

/// Fills in what an explanation says about the run itself.
pub fn identify(explanation: &mut Explanation, run: &Execution) {
    explanation.run_id = run.run_id().to_owned();
    explanation.workflow_type = run.workflow_type().to_owned();
    explanation.status = run.status;
    explanation.attempt = run.start.attempt;
    explanation.close_time = run.close_time.map(|time| run.wall_time(time).proto());
    explanation.next_run_id =
        if run.is_ended_by_reset() { run.reset_run_id() } else { &run.new_run_id }.to_owned();

    if run.is_running() {
        explanation.error = error_text(run.start.continued_failure.as_ref());
    } else if let Some(cancellation) = run.requests.cancellation.as_deref()
        && run.status() == WorkflowExecutionStatus::Canceled
    {
        explanation.error = cancellation.reason.clone();
        explanation.identity = cancellation.identity.clone();
    }
}

/// Fills in the reason for a close, from the run's last event.
pub fn add_close_reason(explanation: &mut Explanation, close: &HistoryEvent) {
    match &close.attributes {
        Some(Attributes::WorkflowExecutionFailedEventAttributes(failed)) => {
            explanation.error = error_text(failed.failure.as_ref());
        }
        Some(Attributes::WorkflowExecutionTerminatedEventAttributes(terminated)) => {
            explanation.error = truncated(&terminated.reason, REASON_BYTES_MAX);
            explanation.identity = terminated.identity.clone();
        }
        _ => {}
    }
}

/// The sort key of a wait: its cause, and then its age. For a child, the cause is the one at the
/// end of the chain.
pub fn order(wait: &Wait) -> (i32, Option<Time>) {
    let of_child = wait.child.as_ref().filter(|child| child.cause() != Cause::Unspecified);
    let cause = of_child.map_or(wait.cause, |child| child.cause.min(wait.cause));
    let time = if wait.cause() == Cause::Timer { &wait.until } else { &wait.since };
    (cause, time.as_ref().map(Time::from_proto))
}

/// Keeps the first waits of each cause, and one for each queue or semaphore. Returns the number of
/// the others.
pub fn abridge(waits: &mut Vec<RunWait>) -> usize {
    let all = waits.len();
    let mut counts = BTreeMap::new();
    let mut places = BTreeSet::new();
    waits.retain(|it| {
        let is_new = match &it.lookup {
            Some(Lookup::Queue(offer)) => {
                places.insert((Some(offer.task.is_activity()), offer.queue.clone()))
            }
            Some(Lookup::Semaphore(ticket)) => {
                places.insert((None, ticket.semaphore.name().to_owned()))
            }
            _ => true,
        };

        let count = counts.entry(it.wait.cause).or_insert(0);
        *count += usize::from(is_new);
        is_new
            && *count
                <= if it.wait.cause() == Cause::Child { CHILDREN_MAX } else { WAITS_PER_CAUSE_MAX }
    });
    all - waits.len()
}

pub fn of_quarantine(quarantine: &Quarantine) -> Wait {
    let (kind, _, id) = quarantine.entity.named();
    Wait {
        cause: Cause::Quarantined.into(),
        since: Some(quarantine.at.proto()),
        error: truncated(&quarantine.reason, REASON_BYTES_MAX),
        name: kind.to_owned(),
        id,
        ..Wait::default()
    }
}

/// The wait behind a problem of the run itself, or of its activity, operation or update `event_id`.
fn of_problem(run: &Execution, cause: i32, event_id: i64) -> Option<Wait> {
    let mut waits = Waits { run, all: Vec::new() };
    match (run.activities.get(&event_id), run.nexus.operations.get(&event_id)) {
        (Some(activity), _) => waits.of_activity(event_id, activity),
        (_, Some(operation)) => waits.of_operation(event_id, operation),
        _ => waits.of_workflow(),
    }

    let update = run.updates.accepted.iter().find(|(_, update)| update.event_id == event_id);
    let is_wanted =
        |wait: &Wait| wait.cause == cause && update.is_none_or(|(id, _)| wait.id == *id);
    waits.all.into_iter().map(|it| it.wait.0).find(is_wanted)
}

/// The beginning of the payloads that are JSON, and the size of the others.
fn payloads_text(payloads: &Payloads) -> String {
    const TEXT_BYTES_MAX: usize = 200;

    let text = |payload: &Payload| {
        let is_json = payload.metadata.get("encoding").is_some_and(|it| it.starts_with(b"json/"));
        match str::from_utf8(&payload.data) {
            Ok(json) if is_json => truncated(json, TEXT_BYTES_MAX),
            _ => format!("({} bytes)", payload.data.len()),
        }
    };
    let texts: Vec<_> = payloads.payloads.iter().take(TEXT_BYTES_MAX).map(text).collect();
    truncated(&texts.join(", "), TEXT_BYTES_MAX)
}

struct Waits<'a> {
    run: &'a Execution,
    all: Vec<RunWait>,
}

impl Waits<'_> {
    /// Converts a time on the run's clock.
    fn time(&self, own: Time) -> Option<prost_types::Timestamp> {
        Some(self.run.wall_time(own).proto())
    }

    fn add(&mut self, cause: Cause, since: Time, wait: Wait, lookup: Option<Lookup>) {
        self.all.push(RunWait {
            wait: Proto(Wait { cause: cause.into(), since: self.time(since), ..wait }),
            lookup,
        });
    }

    fn events_from(&self, from: i64) -> Events {
        Events { run: self.run.key().clone(), from, to: self.run.history_length() }
    }

    fn add_pause(&mut self, cause: Cause, pause: &Pause, wait: Wait) {
        let error = truncated(&pause.reason, REASON_BYTES_MAX);
        let identity = pause.identity.clone();
        self.add(cause, pause.time, Wait { error, identity, ..wait }, None);
    }

    fn add_claim(&mut self, Claim { ticket, .. }: &Claim, wait: Wait) {
        let limit = Some(ConcurrencyLimit {
            name: ticket.semaphore.name().to_owned(),
            ..Default::default()
        });
        self.add(
            Cause::ConcurrencyLimit,
            ticket.since,
            Wait { limit, ..wait },
            Some(Lookup::Semaphore(ticket.clone())),
        );
    }

    fn of_workflow(&mut self) {
        let run = self.run;
        if let Some((closed, failure)) = run.close_time.zip(run.recent_failure.as_ref()) {
            let wait = Wait { error: failure.error.clone(), ..Wait::default() };
            return self.add(Cause::WorkflowFailed, closed, wait, None);
        }

        if let Some(pause) = &run.pauses.workflow {
            let name = if run.is_paused_at_limit() { HISTORY_LIMIT } else { "" };
            self.add_pause(Cause::Paused, pause, Wait { name: name.to_owned(), ..Wait::default() });
        }

        let tasks = &run.tasks.problems;
        if tasks.is_persistent {
            let name = tasks.error_type.clone();
            let wait = Wait {
                name,
                attempt: tasks.count as i32 + 1,
                error: tasks.error.clone(),
                ..Wait::default()
            };
            self.add(Cause::WorkflowTaskFailing, tasks.since, wait, None);
        }

        if let Some(local) = run.tasks.failing_local_activity.as_deref() {
            let wait = Wait {
                name: local.name.clone(),
                attempt: local.failed_attempts.saturating_add(1),
                error: local.error.clone(),
                until: run.timers.get(&local.timer_id).and_then(|timer| self.time(timer.fire_at)),
                ..Wait::default()
            };
            self.add(Cause::LocalActivityFailing, local.since, wait, None);
        }

        let keeps_failing = problem::keeps_failing(run);
        if keeps_failing || run.is_backing_off() {
            let cause = if keeps_failing { Cause::WorkflowFailing } else { Cause::StartDelay };
            let until = self.time(run.execution_time).filter(|_| run.is_backing_off());
            let error = error_text(run.start.continued_failure.as_ref());
            let wait = Wait { until, error, attempt: run.start.attempt, ..Wait::default() };
            self.add(cause, run.start_time, wait, None);
        }

        if let Some(cancellation) = run.requests.cancellation.as_deref() {
            let identity = cancellation.identity.clone();
            let wait = Wait { identity, error: cancellation.reason.clone(), ..Wait::default() };
            self.add(Cause::CancellationPending, cancellation.time, wait, None);
        }
        for (id, update) in &run.updates.accepted {
            let wait = Wait { id: id.clone(), name: update.name.clone(), ..Wait::default() };
            self.add(Cause::UpdateUnfinished, update.time, wait, None);
        }

        let needs_slot =
            !run.is_paused() && (!run.is_backing_off() || !run.updates.admitted.is_empty());
        if let Some(claim) = run.claim.as_deref().filter(|claim| claim.waits() && needs_slot) {
            self.add_claim(claim, Wait::default());
        }
    }

    fn of_workflow_task(&mut self, state: &StateReply) {
        let run = self.run;
        if let Some(task) = &state.started {
            let identity = task.identity.clone();
            let until = self.time(task.deadline);
            let wait = Wait { identity, until, attempt: task.attempt, ..Wait::default() };
            match state
                .workflow_task()
                .filter(|task| task.original_scheduled_time < task.scheduled_time)
            {
                Some(first) => {
                    let wait = Wait { name: HEARTBEATING.to_owned(), ..wait };
                    self.add(Cause::WorkflowTaskRunning, first.original_scheduled_time, wait, None);
                }
                None => self.add(Cause::WorkflowTaskRunning, task.time, wait, None),
            }
        } else if run.can_dispatch()
            && let Some(task) = state.workflow_task()
        {
            // A sticky task moves to the normal queue within seconds.
            let lookup = Lookup::Queue(pending::workflow_offer(run, task, false));
            self.add(Cause::Backlog, task.scheduled_time, Wait::default(), Some(lookup));
        } else if run.can_dispatch()
            && pending::lacks_task_for_updates(run, &LeaderState::default())
        {
            // A new leader is about to create the task.
            self.add(Cause::Backlog, run.latest, Wait::default(), None);
        }
    }

    fn of_activity(&mut self, event_id: i64, activity: &Activity) {
        let name = activity.kind().to_owned();
        let id = activity.id().to_owned();
        let wait = Wait { name, id, attempt: activity.attempt, ..Wait::default() };
        let until =
            if activity.is_backing_off() { self.time(activity.scheduled_time) } else { None };

        let failure = activity.last_failure.as_deref().filter(|failure| {
            !is_benign(failure) && (activity.keeps_failing() || activity.is_backing_off())
        });
        if failure.is_some() {
            let error = error_text(failure);
            let identity = activity.last_identity.clone();
            let wait = Wait { error, identity, until, ..wait.clone() };
            self.add(Cause::ActivityFailing, activity.first_scheduled_time, wait, None);
        }

        if let Some(pause) = &activity.pause {
            self.add_pause(Cause::ActivityPaused, pause, wait.clone());
        }

        if let Some(start) = &activity.started {
            let heartbeat_time =
                activity.heartbeat_time.filter(|at| *at >= start.time).and_then(|at| self.time(at));
            let details = heartbeat_time.and(activity.heartbeat_details.as_ref());
            let worker = WorkerState {
                identity: start.identity.clone(),
                task_queue: activity.queue().to_owned(),
                last_seen_time: heartbeat_time,
                ..WorkerState::default()
            };
            // Each heartbeat moves its own deadline.
            let deadlines =
                all_deadlines(activity).filter(|(kind, _)| *kind != TimeoutType::Heartbeat);
            let deadline = deadlines.map(|(_, at)| at).min().filter(|_| !activity.is_paused());
            let wait = Wait {
                identity: start.identity.clone(),
                until: deadline.and_then(|it| self.time(it)),
                worker: Some(worker),
                is_cancel_requested: activity.cancel_requested(),
                heartbeat_time,
                heartbeat_details: details.map(|it| payloads_text(it)).unwrap_or_default(),
                ..wait
            };
            self.add(Cause::ActivityRunning, start.time, wait, Some(Lookup::Worker));
        } else if let Some(claim) =
            activity.claim().filter(|claim| claim.waits() && !activity.is_paused())
        {
            self.add_claim(claim, wait);
        } else if let Some(offer) = pending::stored_activity_task(self.run, event_id) {
            self.add(Cause::Backlog, activity.scheduled_time, wait, Some(Lookup::Queue(offer)));
        } else if failure.is_none() && !activity.is_paused() && !self.run.is_paused() {
            self.add(
                Cause::ActivityDelayed,
                activity.first_scheduled_time,
                Wait { until, ..wait },
                None,
            );
        }
    }

    fn of_child(&mut self, child: &Child) {
        let initiated = &child.initiated;
        let namespace_id = &self.run.key().workflow.namespace_id;
        let name = initiated.workflow_type.as_ref().map(|it| it.name.clone()).unwrap_or_default();
        // The caller may have no role in another namespace.
        let is_followed =
            child.is_started() && ["", namespace_id.as_str()].contains(&&*initiated.namespace_id);
        let key = WorkflowKey::new(namespace_id, &initiated.workflow_id);
        let wait = Wait { name, id: initiated.workflow_id.clone(), ..Wait::default() };
        self.add(
            Cause::Child,
            child.initiated_time,
            wait,
            is_followed.then_some(Lookup::Child(key)),
        );
    }

    fn of_operation(&mut self, event_id: i64, operation: &NexusOperation) {
        let (cause, until) = match operation.start_failure() {
            Some(_) => (Cause::NexusOperationFailing, Some(operation.start.next_time)),
            None => (Cause::NexusOperation, operation.deadline().map(|(time, _)| time)),
        };
        let wait = Wait {
            name: operation.name(),
            attempt: operation.start.made + i32::from(operation.started_time.is_none()),
            error: error_text(operation.start_failure()),
            until: until.and_then(|it| self.time(it)),
            ..Wait::default()
        };
        let lookup = operation.started_time.map(|_| Lookup::Handler(self.events_from(event_id)));
        self.add(cause, operation.scheduled_time, wait, lookup);
    }

    fn of_timers(&mut self) {
        let run = self.run;
        let backoff = run.tasks.failing_local_activity.as_ref().map(|local| &local.timer_id);
        for (id, timer) in run.timers.iter().filter(|(id, _)| Some(*id) != backoff) {
            let until = self.time(timer.fire_at);
            let wait =
                Wait { id: id.clone(), until, signals: self.last_signals(), ..Wait::default() };
            let lookup = Lookup::LastActivity(self.events_from(1));
            self.add(Cause::Timer, timer.started_time, wait, Some(lookup));
        }
    }

    fn last_signals(&self) -> Vec<ReceivedSignal> {
        let signals = self.run.requests.last_signals().iter();
        signals
            .map(|signal| ReceivedSignal {
                name: signal.name.clone(),
                time: self.time(signal.time),
            })
            .collect()
    }

    fn of_messages(&mut self) {
        let run = self.run;
        let signals =
            run.externals.signals.values().map(|it| (&it.initiated.workflow_execution, it.since));
        let cancels =
            run.externals.cancels.values().map(|it| (&it.initiated.workflow_execution, it.since));
        let parent = run
            .parent
            .awaits_release
            .then(|| (&run.start.parent_workflow_execution, run.start_time));

        for (other, since) in signals.chain(cancels).chain(parent) {
            let id = other.as_ref().map(|it| it.workflow_id.clone()).unwrap_or_default();
            self.add(Cause::Message, since, Wait { id, ..Wait::default() }, None);
        }
    }
}
