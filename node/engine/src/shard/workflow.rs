//! The actor of a workflow: the runs of one workflow id, and their long polls.

mod decide;
mod dedup;
mod import;
pub(super) mod prefetch;
mod reset;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use decide::RunChanges;

use super::{
    Call, CallReply, Offer, OfferedTask, Output, StateReader,
    actors::{Actor, Actors, Batch, WAKES_PER_TICK_MAX},
    deferred::DeferredTasks,
    outgoing::Outgoing,
    pending_scan::PendingScan,
    proposer::Proposer,
    semaphore::Tickets,
};
use crate::{
    base::{
        context::DecisionContext,
        fairness::Fairness,
        key::{RunKey, WorkflowKey},
        rows::{self, Kind},
        shared::Shared,
        time::Time,
    },
    entity::entry::Part,
    semaphore::Ticket,
    workflow::{
        clock_rollback,
        decide::time_skipping,
        execution::Execution,
        leader_state::{LeaderState, QUERY_TIMEOUT, QueryState},
        message,
        pending::{self, PendingRow, PendingRowTask, PendingTask},
        record::Record,
        reply::{Reply, StateReply},
        request::{Request, Until},
        versioning::Versioning,
    },
};

/// Maximum idle workflows that stay in memory, as a cache for further requests.
pub const ACTORS_IDLE_MAX: usize = 128;
/// How long an idle workflow stays in memory.
pub const ACTOR_IDLE_KEPT: Duration = Duration::from_secs(10);
/// The number of runs with pending tasks that a new leader scans per tick.
pub const TAKEOVER_PAGE_RUNS: usize = 64;
/// Maximum tasks per queue that a new leader offers immediately. The rest are deferred.
const OFFERED_AT_ONCE_MAX: usize = 64;
/// The minimum cost of scanning a slot, in runs.
const SLOT_SCAN_COST: usize = 8;
/// Maximum delay before soft records are written, if no other change carries them.
pub(super) const SOFT_RECORDS_DELAY: Duration = Duration::from_millis(100);
/// How long before its deadline a query is rejected for lack of workers.
const NO_POLLER_MARGIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Workflow {
    key: WorkflowKey,
    /// The latest run.
    current: Option<Arc<str>>,
    /// Boxed, because a B-tree node allocates space for many values and nearly all workflows have one run.
    runs: BTreeMap<Arc<str>, Box<Run>>,
    watchers: Vec<Watcher>,
    tickets: Tickets,
}

#[derive(Debug)]
pub(super) struct Run {
    /// Includes all decisions so far, committed or in flight.
    execution: Shared<Execution>,
    leader_state: LeaderState,
    /// Soft records: already applied to `execution`, and written lazily with the next change. No caller waits for them.
    soft: Vec<Record>,
    soft_since: Option<Time>,
    outgoing: Outgoing,
    /// The run's versioning state when its tasks were last offered.
    offered_on: Shared<Versioning>,
}

/// A long poll on a run's history.
#[derive(Debug)]
struct Watcher {
    call: Call,
    run_id: Arc<str>,
    until: Until,
    deadline: Time,
}

impl Run {
    fn new(execution: impl Into<Shared<Execution>>, leader_state: LeaderState) -> Box<Run> {
        let execution = execution.into();
        Box::new(Run {
            offered_on: execution.versioning.clone(),
            execution,
            leader_state,
            soft: Vec::new(),
            soft_since: None,
            outgoing: Outgoing::default(),
        })
    }

    /// The time by which the soft records must be written.
    fn soft_until(&self) -> Option<Time> {
        self.soft_since.map(|since| since + SOFT_RECORDS_DELAY)
    }

    /// Whether only the leader knows that the workflow task has left its sticky queue.
    fn has_unpersisted_move(&self) -> bool {
        let pending = self.execution.tasks.pending.as_ref();
        self.leader_state.moved_to_normal && pending.is_some_and(|task| task.sticky_timeout.is_some())
    }

    /// The offers that are due now.
    fn offers(&mut self, now: Time) -> Vec<Offer> {
        let due = due_tasks(&self.execution, &self.leader_state, now);
        if self.offered_on != self.execution.versioning {
            // The version changed, so offer all tasks again to the new version's workers.
            self.outgoing.keep_offers(|_| false);
            self.offered_on = self.execution.versioning.clone();
        }
        self.outgoing.keep_offers(|task| due.binary_search_by(|due| due.task.cmp(task)).is_ok());
        let mut offers = Vec::new();
        for DueTask { task, queue, scheduled_time, priority, fairness, deadline } in due {
            let execution = &self.execution;
            offers.extend(self.outgoing.offer(task, now, |task| Offer {
                run: execution.key().clone(),
                queue: queue.to_owned(),
                task,
                scheduled_time,
                priority,
                fairness,
                placement: pending::placement(execution, queue),
                deadline,
            }));
        }
        offers
    }
}

impl Workflow {
    /// Loads a run, if it exists.
    fn load(&mut self, run_id: &str, reader: &dyn StateReader) -> Option<&mut Run> {
        if !self.runs.contains_key(run_id) {
            let execution = reader.execution(&self.key.run(run_id))?;
            self.runs.insert(run_id.into(), Run::new(execution, LeaderState::default()));
        }
        self.runs.get_mut(run_id).map(|run| &mut **run)
    }

    fn state(&self, run_id: &str) -> Option<StateReply> {
        let run = self.runs.get(run_id)?;
        Some(StateReply {
            execution: run.execution.arc(),
            started: run.leader_state.started.clone(),
            speculative: run.leader_state.speculative.clone(),
            is_current: self.current.as_deref() == Some(run_id),
        })
    }

    fn is_seen(&self, watcher: &Watcher) -> bool {
        self.runs.get(&watcher.run_id).is_none_or(|run| {
            let execution = &run.execution;
            let is_written = run.leader_state.speculative.is_none();
            let unwritten = i64::from(run.leader_state.started.is_some() && is_written);
            let is_satisfied = match &watcher.until {
                Until::Closed => false,
                Until::ClosedOrPaused => execution.is_paused(),
                Until::Events(seen) => {
                    execution.is_paused() || execution.history_length() + unwritten > *seen
                }
                Until::Forwarded(id) => time_skipping::forwarded(execution, id).is_some(),
            };
            is_satisfied || !execution.is_running()
        })
    }

    /// Whether a worker holds a workflow task of the current run.
    pub(super) fn holds_task(&self) -> bool {
        let run = self.current.as_ref().and_then(|current| self.runs.get(current));
        run.is_some_and(|run| run.leader_state.started.is_some())
    }
}

impl Actor for Workflow {
    type Key = WorkflowKey;
    type Request = Request;
    type Changes = RunChanges;

    const WAKE_ROWS: Option<Kind> = Some(Kind::Wake);
    const IDLE_MAX: usize = ACTORS_IDLE_MAX;
    const IDLE_KEPT: Duration = ACTOR_IDLE_KEPT;

    fn load(key: &WorkflowKey, reader: &dyn StateReader) -> Workflow {
        let (runs, watchers) = (BTreeMap::new(), Vec::new());
        let mut workflow =
            Workflow { key: key.clone(), current: None, runs, watchers, tickets: Tickets::default() };
        if let Some(run_id) = reader.current(key) {
            workflow.load(&run_id, reader);
            workflow.current = Some(run_id.into());
            workflow.tickets = Tickets::new(tickets(&workflow.runs));
        }
        workflow
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: Request,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<RunChanges>,
        reader: &dyn StateReader,
    ) {
        if let Request::Prefetched { request, histories } = request {
            batch.changes.prefetched = histories;
            batch.decide_request(self, call, &request, ctx, reader);
            return batch.changes.prefetched.clear();
        }
        batch.decide_request(self, call, &request, ctx, reader);
    }

    fn wake(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<RunChanges>, reader: &dyn StateReader) {
        batch.decide_request(self, None, &Request::Wake, ctx, reader);
    }

    fn seal(&mut self, _: &DecisionContext<'_>, batch: &mut Batch<RunChanges>) -> Option<Part> {
        batch.seal(self)
    }

    fn watched(&mut self, now: Time) -> Vec<CallReply> {
        let mut watchers = std::mem::take(&mut self.watchers);
        let is_done = |watcher: &mut Watcher| watcher.deadline <= now || self.is_seen(watcher);
        let done: Vec<_> = watchers.extract_if(.., is_done).collect();
        self.watchers = watchers;
        let answer = |watcher: Watcher| Some((watcher.call, Ok(Reply::State(self.state(&watcher.run_id)?))));
        done.into_iter().filter_map(answer).collect()
    }

    fn awaits_response(&self) -> bool {
        let mut leader_state = self.runs.values().map(|run| &run.leader_state);
        leader_state.any(|known| {
            known.started.is_some()
                || known.speculative.is_some()
                || !known.queries.is_empty()
                || !known.updates.is_empty()
        })
    }

    /// Evicts earlier runs of the chain. Their wake-up rows reload them.
    fn trim(&mut self) -> Option<Time> {
        let mut due = Vec::new();
        self.runs.retain(|id, run| {
            let keep = self.current.as_ref() == Some(id)
                || !run.leader_state.queries.is_empty()
                || !run.soft.is_empty()
                || !pending::messages(&run.execution).is_empty()
                || self.watchers.iter().any(|watcher| watcher.run_id == *id);
            if !keep {
                due.extend(pending::wake_at(&run.execution));
            }
            keep
        });
        due.into_iter().min()
    }

    fn cancel_call(&mut self, call: Call) {
        self.watchers.retain(|watcher| watcher.call != call);
        for run in self.runs.values_mut() {
            run.leader_state.queries.retain(|_, query| query.call != call);
            // The update itself continues without its caller.
            run.leader_state.update_waiters.retain(|waiter| waiter.call != call);
        }
    }

    fn into_calls(self) -> Vec<Call> {
        let in_runs = self.runs.values().flat_map(|run| {
            let updates = run.leader_state.update_waiters.iter().map(|waiter| waiter.call);
            run.leader_state.queries.values().map(|query| query.call).chain(updates)
        });
        in_runs.chain(self.watchers.iter().map(|watcher| watcher.call)).collect()
    }

    fn send_pending(&mut self, _: &WorkflowKey, now: Time, proposer: &mut Proposer) {
        self.tickets.release_all_but(tickets(&self.runs), proposer);
        for run in self.runs.values_mut() {
            run.offers(now).into_iter().for_each(|offer| proposer.emit(Output::Offer(offer)));
            let due = pending::due_messages(&run.execution, now);
            let compose = |entity| message::compose(&run.execution, entity);
            for message in run.outgoing.messages(due, now, compose) {
                proposer.emit(Output::Send(Box::new(message)));
            }
        }
    }

    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        self.runs.iter_mut().map(|(id, run)| (id, &mut run.outgoing))
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        let runs = self.runs.values().flat_map(|run| {
            let due = pending::wake_at_of_leader(&run.execution, &run.leader_state, now);
            [due, run.soft_until()].into_iter().flatten()
        });
        runs.chain(self.watchers.iter().map(|watcher| watcher.deadline)).min()
    }

    fn is_due(&self, now: Time) -> bool {
        self.wake_at(now).is_some_and(|at| at <= now)
    }

    fn is_idle(&self, _: Time) -> bool {
        self.watchers.is_empty()
            && self.runs.values().all(|run| {
                run.soft.is_empty()
                    && run.leader_state.started.is_none()
                    && run.leader_state.queries.is_empty()
                    && run.leader_state.speculative.is_none()
                    && run.leader_state.update_waiters.is_empty()
                    && run.leader_state.updates.iter().all(|update| update.persisted && !update.sent)
                    && !run.outgoing.has_sent()
                    && !run.has_unpersisted_move()
                    && !pending::lacks_task_for_updates(&run.execution, &run.leader_state)
            })
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        let wakes = self.runs.iter().filter_map(|(id, run)| Some((&**id, pending::wake_at(&run.execution)?)));
        wakes.collect()
    }

    fn of_wake_row(row: &[u8]) -> Option<(WorkflowKey, String)> {
        rows::parse_wake(row).map(|(_, run)| (run.workflow, run.run_id.to_string()))
    }

    fn has_run(&self, run_id: &str) -> bool {
        self.runs.contains_key(run_id)
    }

    fn load_run(&mut self, run_id: &str, reader: &dyn StateReader) {
        self.load(run_id, reader);
    }
}

impl Actors<Workflow> {
    /// Scans one page of the runs with pending tasks; calls are served between pages. Tasks are offered directly from
    /// their rows where possible. After many offers to one queue, its remaining tasks are deferred.
    pub(super) fn take_over_page(
        &mut self,
        now: Time,
        takeover: &mut Takeover,
        deferred: &mut DeferredTasks,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        for (run, pending) in takeover.scan.next_page(TAKEOVER_PAGE_RUNS, reader) {
            if let Some(task) = pending.only_workflow_task() {
                let offered = takeover.offered.entry(task.queue.clone()).or_default();
                *offered += 1;
                if *offered > OFFERED_AT_ONCE_MAX {
                    deferred.add_unoffered(now, run, task);
                    continue;
                }
            } else if let Some(task) =
                pending.only_activities_of_one_queue().filter(|_| pending.suffices(now))
            {
                takeover.with_activities += 1;
                if deferred.tasks_max().is_some_and(|tasks_max| takeover.with_activities > tasks_max) {
                    deferred.add_unoffered(now, run, task);
                    continue;
                }
            }
            // An earlier run of a chain may still have a pending message.
            if !self.offer_from_row(now, &run, pending, proposer) {
                self.take_over(now, &run.workflow, &run.run_id, reader, proposer);
            }
        }
    }

    /// Offers the deferred tasks of a run.
    pub(super) fn release_run(
        &mut self,
        now: Time,
        run: &RunKey,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        let pending =
            reader.row(&rows::run_row(Kind::PendingTasks, run)).and_then(|row| PendingRow::decode(&row).ok());
        if !self.offer_from_row(now, run, pending.unwrap_or_default(), proposer) {
            self.release(now, &run.workflow, &run.run_id, reader, proposer);
        }
    }

    /// Offers the tasks of a run without loading its state. Returns false if the row is insufficient or the workflow is
    /// in memory.
    fn offer_from_row(
        &mut self,
        now: Time,
        run: &RunKey,
        pending: PendingRow,
        proposer: &mut Proposer,
    ) -> bool {
        if !pending.suffices(now) || self.knows(&run.workflow) {
            return false;
        }
        let mut outgoing = Outgoing::default();
        for offer in pending.tasks.into_iter().map(|task| offer_of(run, task)) {
            if let Some(offer) = outgoing.offer(offer.task.clone(), now, |_| offer) {
                proposer.emit(Output::Offer(offer));
            }
        }
        self.park(run.workflow.clone(), run.run_id.clone(), outgoing, pending.wake_at);
        true
    }

    /// Wakes runs whose wake-up row was written at a time that is still in the future. The clock has jumped backward,
    /// and they would otherwise sleep for the length of the jump. A new leader scans one page per tick. `unseen` holds
    /// the remaining slots, each with the time to resume from.
    pub(super) fn wake_after_clock_jump(
        &mut self,
        now: Time,
        unseen: &mut BTreeMap<u16, Time>,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        let mut budget = WAKES_PER_TICK_MAX;
        while budget > 0
            && let Some((slot, from)) = unseen.pop_first()
        {
            let (first, end) = (rows::time_key(slot, Kind::Wake, from), rows::kind_end(slot, Kind::Wake));
            let page = reader.first_rows(first, end, budget);
            if page.len() == budget
                && let Some((last, _)) = page.last().and_then(|(row, _)| rows::parse_wake(row))
            {
                // Always advance, even if more than a page of rows have the same time.
                unseen.insert(slot, if last > from { last } else { Time(last.0 + 1) });
            }
            // Scanning an empty slot also has a cost.
            budget -= page.len().max(SLOT_SCAN_COST).min(budget);
            for (row, written) in &page {
                if clock_rollback::is_ahead(rows::wake_written(written), now)
                    && let Some((_, run)) = rows::parse_wake(row)
                {
                    self.wake(now, &run.workflow, &run.run_id, reader, proposer);
                }
            }
        }
    }
}

/// The progress of a new leader's scan for runs with pending tasks.
#[derive(Debug, Default)]
pub(super) struct Takeover {
    scan: PendingScan,
    /// The number of workflow tasks found so far, by queue.
    offered: BTreeMap<String, usize>,
    /// The number of runs found so far that wait only for activity workers.
    with_activities: usize,
}

impl Takeover {
    pub(super) fn of(slots: &[u16]) -> Takeover {
        Takeover { scan: PendingScan::of(slots), ..Takeover::default() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.scan.is_done()
    }
}

fn offer_of(run: &RunKey, pending: PendingRowTask) -> Offer {
    let PendingRowTask { queue, scheduled_event_id, attempt, fairness, placement, .. } = pending;
    let task = match pending.activity_stamp {
        Some(stamp) => OfferedTask::Activity { scheduled_event_id, attempt, stamp },
        None => OfferedTask::Workflow { scheduled_event_id, attempt, sticky: false, stamp: 0 },
    };
    let (scheduled_time, priority) = (pending.since, pending.priority_key);
    Offer { run: run.clone(), queue, task, scheduled_time, priority, placement, fairness, deadline: None }
}

fn tickets(runs: &BTreeMap<Arc<str>, Box<Run>>) -> impl Iterator<Item = &Ticket> {
    runs.values().flat_map(|run| run.execution.claims()).map(|claim| &claim.ticket)
}

/// A pending task that is to be offered to its queue.
struct DueTask<'a> {
    task: OfferedTask,
    queue: &'a str,
    scheduled_time: Time,
    priority: i32,
    fairness: Fairness,
    deadline: Option<Time>,
}

fn due_tasks<'a>(execution: &'a Execution, leader_state: &'a LeaderState, now: Time) -> Vec<DueTask<'a>> {
    let mut due: Vec<DueTask<'_>> = pending::tasks(execution, leader_state, now)
        .into_iter()
        .filter_map(|pending_task| match pending_task {
            PendingTask::WorkflowTask {
                queue,
                sticky,
                scheduled_event_id,
                attempt,
                stamp,
                scheduled_time,
            } => {
                let priority = execution.start.priority.as_ref();
                let (priority, fairness) = (priority.map_or(0, |p| p.priority_key), Fairness::of(priority));
                let task = OfferedTask::Workflow { scheduled_event_id, attempt, sticky, stamp };
                Some(DueTask { task, queue, scheduled_time, priority, fairness, deadline: None })
            }
            PendingTask::ActivityTask {
                queue,
                scheduled_event_id,
                attempt,
                stamp,
                scheduled_time,
                priority,
                fairness,
            } => {
                let task = OfferedTask::Activity { scheduled_event_id, attempt, stamp };
                Some(DueTask { task, queue, scheduled_time, priority, fairness, deadline: None })
            }
            PendingTask::Wake(_) => None,
        })
        .collect();
    let task_waits = due.first().is_some_and(|due| matches!(due.task, OfferedTask::Workflow { .. }));
    for (id, query) in &leader_state.queries {
        let scheduled_time = execution.wall_time(query.offered);
        let reject_at = execution.wall_time(query.deadline) - NO_POLLER_MARGIN;
        let (sticky, deadline) = match query.state {
            QueryState::Direct { sticky } => (sticky, (!sticky).then_some(reject_at)),
            // No worker will get a buffered query from the queue, but the queue reports if there are no workers.
            QueryState::Buffered if task_waits && scheduled_time + QUERY_TIMEOUT <= now => (false, None),
            QueryState::Buffered | QueryState::Attached => continue,
        };
        let queue = match (&execution.tasks.sticky, sticky) {
            (Some(sticky), true) => &sticky.queue,
            _ => execution.task_queue(),
        };
        let (task, fairness) = (OfferedTask::Query { id: *id, sticky }, Fairness::default());
        due.push(DueTask { task, queue, scheduled_time, priority: 0, fairness, deadline });
    }
    // Sorted for binary search.
    due.sort_unstable_by(|one, other| one.task.cmp(&other.task));
    due
}
