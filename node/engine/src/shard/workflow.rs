//! A workflow in memory: the runs of one workflow id, and who watches them.

mod decide;
mod import;
mod repeated;
mod reset;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use decide::RunChanges;

use super::{
    Answer, Call, Offer, OfferedTask, Output, World,
    actors::{Actor, Actors, Batch, WAKES_PER_TURN_MAX},
    held_back::HeldBack,
    outgoing::Outgoing,
    proposer::Proposer,
    semaphore::Tickets,
};
use crate::{
    base::{
        fairness::Fairness,
        key::{RunKey, WorkflowKey},
        rows::{self, Kind},
        shared::Shared,
        stamp::Stamp,
        time::Time,
    },
    entity::entry::Part,
    semaphore::Ticket,
    workflow::{
        decide::time_skipping,
        execution::Execution,
        message,
        pending::{self, PendingRow, PendingRowTask, PendingTask},
        record::Record,
        reply::{Reply, StateReply},
        request::{Request, Until},
        set_back,
        versioning::Versioning,
        volatile::{QUERY_TIMEOUT, QueryState, Volatile},
    },
};

/// Workflows kept in memory after they have nothing more to do: they may be asked for again soon.
pub const ACTORS_IDLE_MAX: usize = 128;
/// How long.
pub const ACTOR_IDLE_KEPT: Duration = Duration::from_secs(10);
/// Runs that a new leader looks at together.
pub const OWING_PAGE_RUNS: usize = 64;
/// Tasks of one queue that a new leader offers at once.
const TOLD_AT_ONCE_MAX: usize = 64;
/// A look at a slot counts for at least so many runs.
const SLOT_LOOK_COST: usize = 8;
/// Records that nobody waits for are written with the next change, or after this time.
pub(super) const SOFT_RECORDS_DELAY: Duration = Duration::from_millis(100);
/// How long before its time is up a query is told that there is nobody to answer it.
const LAST_CALL_BEFORE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Workflow {
    key: WorkflowKey,
    /// The latest run.
    current: Option<Arc<str>>,
    /// Boxed, because a map makes room for many and nearly all workflows have one.
    runs: BTreeMap<Arc<str>, Box<Run>>,
    watchers: Vec<Watcher>,
    tickets: Tickets,
}

#[derive(Debug)]
pub(super) struct Run {
    /// The state with everything decided so far, committed or on its way.
    execution: Shared<Execution>,
    volatile: Volatile,
    /// Records already in `execution` that wait for a change to travel with.
    soft: Vec<Record>,
    soft_since: Option<Time>,
    outgoing: Outgoing,
    /// On which version of its workers the run was when queues were told of its tasks.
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
    fn new(execution: impl Into<Shared<Execution>>, volatile: Volatile) -> Box<Run> {
        let execution = execution.into();
        Box::new(Run {
            offered_on: execution.versioning.clone(),
            execution,
            volatile,
            soft: Vec::new(),
            soft_since: None,
            outgoing: Outgoing::default(),
        })
    }

    /// When records that waited for a change have waited long enough.
    fn soft_until(&self) -> Option<Time> {
        self.soft_since.map(|since| since + SOFT_RECORDS_DELAY)
    }

    /// The offers that are to be made now.
    fn offers(&mut self, key: RunKey, now: Time) -> Vec<Offer> {
        let owed = owed(&self.execution, &self.volatile, now);
        if self.offered_on != self.execution.versioning {
            // What was offered to the workers of another version is offered to those of this one.
            self.outgoing.keep_offers(|_| false);
            self.offered_on = self.execution.versioning.clone();
        }
        self.outgoing.keep_offers(|task| owed.binary_search_by(|owed| owed.task.cmp(task)).is_ok());
        let mut offers = Vec::new();
        for Owed { task, queue, scheduled_time, priority, fairness, deadline } in owed {
            let execution = &self.execution;
            offers.extend(self.outgoing.offer(task, now, |task| Offer {
                run: key.clone(),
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
    /// Brings a run into memory, if it exists.
    fn load(&mut self, run_id: &str, world: &dyn World) -> Option<&mut Run> {
        if !self.runs.contains_key(run_id) {
            let execution = world.execution(&self.key.run(run_id))?;
            self.runs.insert(run_id.into(), Run::new(execution, Volatile::default()));
        }
        self.runs.get_mut(run_id).map(|run| &mut **run)
    }

    fn state(&self, run_id: &str) -> Option<StateReply> {
        let run = self.runs.get(run_id)?;
        Some(StateReply {
            execution: run.execution.arc(),
            started: run.volatile.started.clone(),
            speculative: run.volatile.speculative.clone(),
            is_current: self.current.as_deref() == Some(run_id),
        })
    }

    fn is_seen(&self, watcher: &Watcher) -> bool {
        self.runs.get(&watcher.run_id).is_none_or(|run| {
            let execution = &run.execution;
            let is_written = run.volatile.speculative.is_none();
            let unwritten = i64::from(run.volatile.started.is_some() && is_written);
            let is_told = match &watcher.until {
                Until::Closed => false,
                Until::Rests => execution.is_paused(),
                Until::Events(seen) => {
                    execution.is_paused() || execution.history_length() + unwritten > *seen
                }
                Until::Forwarded(id) => time_skipping::forwarded(execution, id).is_some(),
            };
            is_told || !execution.is_running()
        })
    }

    /// Whether a worker holds a workflow task of the current run.
    pub(super) fn holds_task(&self) -> bool {
        let run = self.current.as_ref().and_then(|current| self.runs.get(current));
        run.is_some_and(|run| run.volatile.started.is_some())
    }
}

impl Actor for Workflow {
    type Key = WorkflowKey;
    type Request = Request;
    type Changes = RunChanges;

    const WAKE_ROWS: Option<Kind> = Some(Kind::Wake);
    const IDLE_MAX: usize = ACTORS_IDLE_MAX;
    const IDLE_KEPT: Duration = ACTOR_IDLE_KEPT;

    fn load(key: &WorkflowKey, world: &dyn World) -> Workflow {
        let (runs, watchers) = (BTreeMap::new(), Vec::new());
        let mut workflow =
            Workflow { key: key.clone(), current: None, runs, watchers, tickets: Tickets::default() };
        if let Some(run_id) = world.current(key) {
            workflow.load(&run_id, world);
            workflow.current = Some(run_id.into());
            workflow.tickets = Tickets::new(tickets(&workflow.runs));
        }
        workflow
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: Request,
        stamp: &Stamp<'_>,
        batch: &mut Batch<RunChanges>,
        world: &dyn World,
    ) {
        batch.decide_request(self, call, &request, stamp, world);
    }

    fn wake(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<RunChanges>, world: &dyn World) {
        batch.decide_request(self, None, &Request::Wake, stamp, world);
    }

    fn seal(&mut self, _: &Stamp<'_>, batch: &mut Batch<RunChanges>) -> Option<Part> {
        batch.seal(self)
    }

    fn watched(&mut self, now: Time) -> Vec<Answer> {
        let (done, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.watchers)
            .into_iter()
            .partition(|watcher| watcher.deadline <= now || self.is_seen(watcher));
        self.watchers = waiting;
        let answer = |watcher: Watcher| Some((watcher.call, Ok(Reply::State(self.state(&watcher.run_id)?))));
        done.into_iter().filter_map(answer).collect()
    }

    fn is_asking(&self) -> bool {
        let mut volatile = self.runs.values().map(|run| &run.volatile);
        volatile.any(|known| {
            known.started.is_some()
                || known.speculative.is_some()
                || !known.queries.is_empty()
                || !known.updates.is_empty()
        })
    }

    /// Earlier runs of a chain need no memory: their rows wake them.
    fn let_go(&mut self) -> Option<Time> {
        let mut due = Vec::new();
        self.runs.retain(|id, run| {
            let keep = self.current.as_ref() == Some(id)
                || !run.volatile.queries.is_empty()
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

    fn forget(&mut self, call: Call) {
        self.watchers.retain(|watcher| watcher.call != call);
        for run in self.runs.values_mut() {
            run.volatile.queries.retain(|_, query| query.call != call);
            // What it asked for goes on without it.
            run.volatile.update_waiters.retain(|waiter| waiter.call != call);
        }
    }

    fn into_calls(self) -> Vec<Call> {
        let in_runs = self.runs.values().flat_map(|run| {
            let updates = run.volatile.update_waiters.iter().map(|waiter| waiter.call);
            run.volatile.queries.values().map(|query| query.call).chain(updates)
        });
        in_runs.chain(self.watchers.iter().map(|watcher| watcher.call)).collect()
    }

    fn reach_out(&mut self, key: &WorkflowKey, now: Time, proposer: &mut Proposer) {
        self.tickets.release_all_but(tickets(&self.runs), proposer);
        for (id, run) in &mut self.runs {
            run.offers(key.run(id), now).into_iter().for_each(|offer| proposer.say(Output::Offer(offer)));
            let owed = pending::due_messages(&run.execution, now);
            let compose = |entity| message::compose(&run.execution, entity);
            for message in run.outgoing.messages(owed, now, compose) {
                proposer.say(Output::Send(Box::new(message)));
            }
        }
    }

    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        self.runs.iter_mut().map(|(id, run)| (id, &mut run.outgoing))
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        let runs = self.runs.values().flat_map(|run| {
            let due = pending::wake_at_of_leader(&run.execution, &run.volatile, now);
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
                    && run.volatile.started.is_none()
                    && run.volatile.queries.is_empty()
                    && run.volatile.speculative.is_none()
                    && run.volatile.update_waiters.is_empty()
                    && run.volatile.updates.iter().all(|update| update.noted && !update.sent)
                    && !run.outgoing.has_sent()
                    && !run.volatile.moved_to_normal
                    && !pending::lacks_task_for_updates(&run.execution, &run.volatile)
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

    fn load_run(&mut self, run_id: &str, world: &dyn World) {
        self.load(run_id, world);
    }
}

impl Actors<Workflow> {
    /// Looks at a page of the runs that owe tasks; calls are served between two pages. Tasks are offered from their
    /// rows where these suffice. Once a queue has been told of many, the others are held back.
    pub(super) fn take_over_page(
        &mut self,
        now: Time,
        takeover: &mut Takeover,
        held_back: &mut HeldBack,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        let mut budget = OWING_PAGE_RUNS;
        while budget > 0
            && let Some(&slot) = takeover.slots.last()
        {
            let from = rows::owed_after(slot, takeover.last.as_ref());
            let page = world.first_rows(from, rows::kind_end(slot, Kind::Owed), budget);
            for (row, owed) in &page {
                let Some(run) = rows::parse_run_row(row) else { continue };
                takeover.last = Some(run.clone());
                let owed = PendingRow::decode(owed).unwrap_or_default();
                if let Some(task) = owed.only_workflow_task() {
                    let told = takeover.told.entry(task.queue.clone()).or_default();
                    *told += 1;
                    if *told > TOLD_AT_ONCE_MAX {
                        held_back.add_untold(now, run, task);
                        continue;
                    }
                }
                // An earlier run of a chain may still owe a message.
                if !self.offer_from_row(now, &run, owed, proposer) {
                    self.take_over(now, &run.workflow, &run.run_id, world, proposer);
                }
            }
            budget -= page.len();
            if budget > 0 {
                takeover.slots.pop();
                takeover.last = None;
            }
        }
    }

    /// Offers the tasks of a run that were held back.
    pub(super) fn release_run(
        &mut self,
        now: Time,
        run: &RunKey,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        let owed = world.row(&rows::run_row(Kind::Owed, run)).and_then(|row| PendingRow::decode(&row).ok());
        if !self.offer_from_row(now, run, owed.unwrap_or_default(), proposer) {
            self.release(now, &run.workflow, &run.run_id, world, proposer);
        }
    }

    /// Offers the tasks of a run without reading its state. False if that is needed, or the leader knows more than
    /// the row.
    fn offer_from_row(&mut self, now: Time, run: &RunKey, owed: PendingRow, proposer: &mut Proposer) -> bool {
        if !owed.suffices(now) || self.knows(&run.workflow) {
            return false;
        }
        let mut outgoing = Outgoing::default();
        for offer in owed.tasks.into_iter().map(|task| offer_of(run, task)) {
            if let Some(offer) = outgoing.offer(offer.task.clone(), now, |_| offer) {
                proposer.say(Output::Offer(offer));
            }
        }
        self.park(run.workflow.clone(), run.run_id.clone(), outgoing, owed.wake_at);
        true
    }

    /// Wakes sleeping runs whose wake-up was written down later than it is now: a clock was set back, and they would
    /// sleep for as long as it was wrong. A new leader looks for them, a page in each turn. `unseen` has the slots
    /// that nobody has looked at, each with the time to go on with.
    pub(super) fn wake_set_back(
        &mut self,
        now: Time,
        unseen: &mut BTreeMap<u16, Time>,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        let mut budget = WAKES_PER_TURN_MAX;
        while budget > 0
            && let Some((slot, from)) = unseen.pop_first()
        {
            let (first, end) = (rows::time_key(slot, Kind::Wake, from), rows::kind_end(slot, Kind::Wake));
            let page = world.first_rows(first, end, budget);
            if page.len() == budget
                && let Some((last, _)) = page.last().and_then(|(row, _)| rows::parse_wake(row))
            {
                // More than a page at one moment are not looked at again and again.
                unseen.insert(slot, if last > from { last } else { Time(last.0 + 1) });
            }
            // An empty slot is not free either.
            budget -= page.len().max(SLOT_LOOK_COST).min(budget);
            for (row, written) in &page {
                if set_back::is_ahead(rows::wake_written(written), now)
                    && let Some((_, run)) = rows::parse_wake(row)
                {
                    self.wake(now, &run.workflow, &run.run_id, world, proposer);
                }
            }
        }
    }
}

/// How far a new leader has looked for runs that owe something.
#[derive(Debug, Default)]
pub(super) struct Takeover {
    /// Those that are left, the current one last.
    slots: Vec<u16>,
    last: Option<RunKey>,
    /// How many tasks were found for each queue.
    told: BTreeMap<String, usize>,
}

impl Takeover {
    pub(super) fn of(slots: &[u16]) -> Takeover {
        Takeover { slots: slots.iter().rev().copied().collect(), ..Takeover::default() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.slots.is_empty()
    }
}

fn offer_of(run: &RunKey, owed: PendingRowTask) -> Offer {
    let PendingRowTask { queue, scheduled_event_id, attempt, fairness, placement, .. } = owed;
    let task = match owed.activity_stamp {
        Some(stamp) => OfferedTask::Activity { scheduled_event_id, attempt, stamp },
        None => OfferedTask::Workflow { scheduled_event_id, attempt, sticky: false, stamp: 0 },
    };
    let (scheduled_time, priority) = (owed.since, owed.priority_key);
    Offer { run: run.clone(), queue, task, scheduled_time, priority, placement, fairness, deadline: None }
}

fn tickets(runs: &BTreeMap<Arc<str>, Box<Run>>) -> impl Iterator<Item = &Ticket> {
    runs.values().flat_map(|run| run.execution.claims()).map(|claim| &claim.ticket)
}

/// A task that a queue is to be told of.
struct Owed<'a> {
    task: OfferedTask,
    queue: &'a str,
    scheduled_time: Time,
    priority: i32,
    fairness: Fairness,
    deadline: Option<Time>,
}

fn owed<'a>(execution: &'a Execution, volatile: &'a Volatile, now: Time) -> Vec<Owed<'a>> {
    let mut owed: Vec<Owed<'_>> = pending::tasks(execution, volatile, now)
        .into_iter()
        .filter_map(|todo| match todo {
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
                Some(Owed { task, queue, scheduled_time, priority, fairness, deadline: None })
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
                Some(Owed { task, queue, scheduled_time, priority, fairness, deadline: None })
            }
            PendingTask::Wake(_) => None,
        })
        .collect();
    let task_waits = owed.first().is_some_and(|owed| matches!(owed.task, OfferedTask::Workflow { .. }));
    for (id, query) in &volatile.queries {
        let scheduled_time = execution.world_time(query.offered);
        let last_call = execution.world_time(query.deadline) - LAST_CALL_BEFORE;
        let (sticky, deadline) = match query.state {
            QueryState::Direct { sticky } => (sticky, (!sticky).then_some(last_call)),
            // No worker gets it this way, but the queue says if there is none.
            QueryState::Buffered if task_waits && scheduled_time + QUERY_TIMEOUT <= now => (false, None),
            QueryState::Buffered | QueryState::Attached => continue,
        };
        let queue = match (&execution.tasks.sticky, sticky) {
            (Some(sticky), true) => &sticky.queue,
            _ => execution.task_queue(),
        };
        let (task, fairness) = (OfferedTask::Query { id: *id, sticky }, Fairness::default());
        owed.push(Owed { task, queue, scheduled_time, priority: 0, fairness, deadline });
    }
    // In the order of tasks, so that one is found among many.
    owed.sort_unstable_by(|one, other| one.task.cmp(&other.task));
    owed
}
