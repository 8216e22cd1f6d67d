//! The actor of a workflow: the runs of one workflow id, and their long polls.

mod decide;
mod dedup;
pub(super) mod drafter;
pub(super) mod prefetch;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_state::{
    base::{
        rows::{self, Kind, StoredState},
        shared::Shared,
    },
    entity::entry::Part,
    semaphore::{Holder, Ticket},
    task::Notice,
    workflow::{execution::Execution, record::Record},
};
use everlog_types::{id::SlotId, key::WorkflowKey, time::Time};

use super::{
    Call, CallReply, Offer, OfferedTask, Output, StateReader,
    actors::{Accepted, Actor, Actors, Batch, WAKES_PER_TICK_MAX},
    outgoing::Outgoing,
    pins::Wait,
    proposer::Proposer,
    semaphore::{self, Tickets},
};
use crate::{
    base::context::DecisionContext,
    lease::LeasedTask,
    workflow::{
        clock_rollback,
        decide::time_skipping,
        leader_state::{LeaderState, QueryState},
        message, pending,
        reply::{Reply, StateReply},
        request::{Request, Until},
        versioning::Versioning,
    },
};
use decide::RunChanges;

/// How long an idle workflow stays in memory.
pub const ACTOR_IDLE_KEPT: Duration = Duration::from_secs(10);
/// The number of runs with pending work that a new leader loads per tick.
pub const TAKEOVER_PAGE_RUNS: usize = 64;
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
    /// Boxed, because a B-tree node allocates space for many values and nearly all workflows have
    /// one run.
    runs: BTreeMap<Arc<str>, Box<Run>>,
    watchers: Vec<Watcher>,
    tickets: Tickets,
}

#[derive(Debug)]
pub(super) struct Run {
    /// Includes all decisions so far, committed or in flight.
    execution: Shared<Execution>,
    leader_state: LeaderState,
    /// Soft records: already applied to `execution`, and written lazily with the next change. No
    /// caller waits for them.
    soft: Vec<Record>,
    soft_since: Option<Time>,
    outgoing: Outgoing,
    /// The run's versioning state when its tasks were last offered.
    offered_on: Shared<Versioning>,
    /// The state at the last [`Actor::report_changes`], and whether a worker had its workflow task.
    reported: Shared<Execution>,
    was_started: bool,
    /// The lease on its workflow task at that time.
    reported_lease: Option<LeasedTask>,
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
            reported: execution.clone(),
            was_started: false,
            reported_lease: LeasedTask::of_workflow_task(&execution, &leader_state),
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
        self.leader_state.moved_to_normal
            && pending.is_some_and(|task| task.sticky_timeout.is_some())
    }

    fn reported_workflow_task(&self) -> Option<Offer> {
        if self.was_started { None } else { pending::stored_workflow_task(&self.reported) }
    }

    /// Reports the changes of the stored tasks and of the leases, and releases the slots that
    /// activities no longer claim. Soft records only start tasks, so every task that is reported as
    /// waiting has its row.
    fn report_changes(&mut self, proposer: &mut Proposer) {
        let after = &self.execution;
        let lease = LeasedTask::of_workflow_task(after, &self.leader_state);
        proposer.replace_lease(std::mem::replace(&mut self.reported_lease, lease.clone()), lease);

        let is_started = self.leader_state.started.is_some();
        if self.reported.is_same(after) && self.was_started == is_started {
            return;
        }

        let old = self.reported_workflow_task();
        let before = std::mem::replace(&mut self.reported, after.clone());
        self.was_started = is_started;
        proposer.replace_task(old, self.reported_workflow_task(), is_started);

        pending::changed_activities(Some(&before), after, |id| {
            let [old, new] = [&before, after].map(|run| pending::stored_activity_task(run, id));
            proposer.replace_task(
                old,
                new,
                after.activities.get(&id).is_some_and(|it| it.started.is_some()),
            );

            let [old, new] = [&before, after].map(|run| LeasedTask::of_activity(run, id));
            proposer.replace_lease(old, new);

            let [old, new] =
                [&before, after].map(|run| run.claim_of(Holder::Activity(id)).map(|it| &it.ticket));
            if old != new
                && let Some(ended) = old
            {
                semaphore::release(ended.clone(), proposer);
            }
        });
    }

    /// Sends the due offers of the tasks that have no row: queries, and a sticky or speculative
    /// workflow task.
    fn offer(&mut self, now: Time, proposer: &mut Proposer) {
        let Run { execution, leader_state, outgoing, offered_on, .. } = self;
        let task = pending::unstored_workflow_task(execution, leader_state);
        let has_task =
            task.is_some() || execution.tasks.pending.is_some() && execution.can_dispatch();
        let task_waits = has_task && leader_state.started.is_none();

        // Whether a query is offered to the sticky queue, if at all.
        let stickiness = |id: &u64| match leader_state.queries.get(id)?.state {
            QueryState::Direct { sticky } => Some(sticky),
            _ => None,
        };

        // After a change of the version, all tasks are offered again to its workers.
        let is_same_version =
            std::mem::replace(offered_on, execution.versioning.clone()) == execution.versioning;
        let is_pending = |offered: &OfferedTask| match offered {
            OfferedTask::Query { id, sticky } => stickiness(id) == Some(*sticky),
            _ => task.as_ref().is_some_and(|task| task.task == *offered),
        };
        for dropped in outgoing.keep_offers(|offered| is_same_version && is_pending(offered)) {
            // The task has got a row, and now takes its turn in the backlog.
            if task_waits && matches!(dropped.task, OfferedTask::Workflow { sticky: false, .. }) {
                proposer.emit(Output::Notify(dropped, Notice::Withdrawn));
            }
        }

        let task = task.and_then(|offer| outgoing.offer(offer.task.clone(), now, |_| offer));
        let queries = leader_state.queries.iter().filter_map(|(id, query)| {
            let sticky = stickiness(id)?;
            outgoing.offer(OfferedTask::Query { id: *id, sticky }, now, |task| {
                let queue: &str = match execution.tasks.sticky.as_ref() {
                    Some(own) if sticky => &own.queue,
                    _ => execution.task_queue(),
                };
                let reject_at = execution.wall_time(query.deadline) - NO_POLLER_MARGIN;
                let deadline = (!sticky).then_some(reject_at);
                let offer = Offer {
                    deadline,
                    ..pending::offer(execution, queue, task, query.offered, None)
                };
                match query.replay.as_ref().map(|replay| &replay.candidate) {
                    Some(to) => {
                        Offer { queue: to.queue.clone(), placement: to.placement(), ..offer }
                    }
                    None => offer,
                }
            })
        });

        for offer in task.into_iter().chain(queries) {
            proposer.emit(Output::Offer(offer));
        }
    }
}

impl Workflow {
    /// Loads a run, if it exists.
    fn load(&mut self, run_id: &str, reader: &dyn StateReader) -> Option<&mut Run> {
        if !self.runs.contains_key(run_id) {
            let execution = reader.execution(&self.key.run(run_id))?;
            let leader_state = LeaderState::restored(&execution);
            self.runs.insert(run_id.into(), Run::new(execution, leader_state));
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

    pub(super) fn workflow_type(&self) -> Option<&str> {
        Some(self.runs.get(self.current.as_ref()?)?.execution.workflow_type())
    }

    fn is_seen(&self, watcher: &Watcher) -> bool {
        self.runs.get(&watcher.run_id).is_none_or(|run| {
            let execution = &run.execution;
            let is_satisfied = match &watcher.until {
                Until::Closed => false,
                Until::ClosedOrPaused => execution.is_paused_manually(),
                Until::Events(seen) => {
                    execution.is_paused_manually() || execution.history_length() > *seen
                }
                Until::Forwarded(id) => time_skipping::forwarded(execution, id).is_some(),
            };
            is_satisfied || !execution.is_running()
        })
    }

    /// Whether the row of a task agrees with the changes that were reported.
    pub(super) fn is_waiting(&self, offer: &Offer) -> bool {
        let Some(run) = self.runs.get(&offer.run.run_id) else { return true };
        let reported = match offer.task {
            OfferedTask::Activity { scheduled_event_id, .. } => {
                pending::stored_activity_task(&run.reported, scheduled_event_id)
            }
            _ => run.reported_workflow_task(),
        };
        reported.as_ref() == Some(offer)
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
    const IDLE_BYTES_MAX: usize = 512 << 10;
    const IDLE_KEPT: Duration = ACTOR_IDLE_KEPT;

    fn load(key: &WorkflowKey, reader: &dyn StateReader) -> Workflow {
        let mut workflow = Workflow {
            key: key.clone(),
            current: None,
            runs: BTreeMap::new(),
            watchers: Vec::new(),
            tickets: Tickets::default(),
        };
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
        if let Request::Prefetched { request, histories, draft } = request {
            batch.changes.prefetched = histories;
            batch.changes.draft = draft;
            batch.decide_request(self, call, &request, ctx, reader);
            batch.changes.draft = None;
            batch.changes.prefetched.clear();
        } else {
            batch.decide_request(self, call, &request, ctx, reader);
        }
    }

    fn wake(
        &mut self,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<RunChanges>,
        reader: &dyn StateReader,
    ) {
        batch.decide_request(self, None, &Request::Wake, ctx, reader);
    }

    fn flush(
        &mut self,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<RunChanges>,
        reader: &dyn StateReader,
    ) {
        batch.decide_request(self, None, &Request::Flush, ctx, reader);
    }

    fn seal(&mut self, _: &DecisionContext<'_>, batch: &mut Batch<RunChanges>) -> Option<Part> {
        batch.seal(self)
    }

    fn watched(&mut self, now: Time) -> Vec<CallReply> {
        let mut watchers = std::mem::take(&mut self.watchers);
        let is_done = |watcher: &mut Watcher| watcher.deadline <= now || self.is_seen(watcher);
        let done: Vec<_> = watchers.extract_if(.., is_done).collect();
        self.watchers = watchers;

        let answer =
            |watcher: Watcher| Some((watcher.call, Ok(Reply::State(self.state(&watcher.run_id)?))));
        done.into_iter().filter_map(answer).collect()
    }

    fn accepts(request: &Request) -> Accepted {
        match request.inner() {
            Request::Read { .. } | Request::ReadForReplay { .. } => Accepted::Always,
            Request::Import(import) if import.revision.is_some() => Accepted::WhileSuspended,
            Request::Discard { .. } | Request::Purge { .. } => Accepted::WhileSuspended,
            _ => Accepted::WhileActive,
        }
    }

    fn wait_of(request: &Request) -> Option<Wait> {
        match request {
            Request::Watch { .. } | Request::PollUpdate { .. } => Some(Wait::Poll),
            Request::StartWorkflowTask(_) => Some(Wait::Task),
            Request::Start(start) if start.request_eager_execution => Some(Wait::Task),
            Request::Query { .. }
            | Request::Replay { .. }
            | Request::Update { .. }
            | Request::UpdateWithStart { .. } => Some(Wait::Answer),
            _ => None,
        }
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

    fn report_changes(&mut self, proposer: &mut Proposer) {
        for run in self.runs.values_mut() {
            run.report_changes(proposer);
        }
    }

    fn report_leases(&self, run_id: &str, proposer: &mut Proposer) {
        let Some(run) = self.runs.get(run_id) else { return };
        proposer.replace_lease(None, run.reported_lease.clone());
        for id in pending::leased_activities(&run.reported) {
            proposer.replace_lease(None, LeasedTask::of_activity(&run.reported, id));
        }
    }

    fn heap_bytes(&self) -> usize {
        self.runs
            .values()
            .map(|run| {
                size_of::<Run>() + run.execution.heap_bytes() + run.leader_state.heap_bytes()
            })
            .sum()
    }

    /// Evicts earlier runs of the chain. Their wake-up rows reload them. A deleted run is evicted
    /// too, so that it can be imported again.
    fn trim(&mut self) -> Option<Time> {
        self.current.take_if(|id| self.runs.get(id).is_some_and(|run| run.execution.deleted));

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
            if let Some((id, _)) =
                run.leader_state.queries.iter().find(|(_, query)| query.call == call)
            {
                run.leader_state.remove_query(*id);
            }
            // The update itself continues without its caller.
            let LeaderState { update_waiters, disconnected, .. } = &mut run.leader_state;
            disconnected
                .extend(update_waiters.extract_if(.., |it| it.call == call).map(|it| it.update_id));
            disconnected.retain(|id| run.execution.updates.accepted.contains_key(id));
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
            run.offer(now, proposer);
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
                    && run
                        .leader_state
                        .updates
                        .iter()
                        .all(|update| update.persisted && !update.sent)
                    && !run.outgoing.has_sent()
                    && !run.has_unpersisted_move()
                    && !pending::lacks_task_for_updates(&run.execution, &run.leader_state)
            })
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        let wakes = self
            .runs
            .iter()
            .filter_map(|(id, run)| Some((&**id, pending::wake_at(&run.execution)?)));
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

    #[cfg(any(test, feature = "testing"))]
    fn check_invariants(&self) {
        for (run_id, run) in &self.runs {
            assert_eq!(
                run.execution.key().run_id,
                *run_id,
                "a decision gives the state back to its run"
            );
            assert_eq!(
                run.soft.is_empty(),
                run.soft_since.is_none(),
                "soft records have a deadline"
            );
        }
        for watcher in &self.watchers {
            assert!(self.runs.contains_key(&watcher.run_id), "a watched run stays in memory");
        }
    }
}

/// Whether a slot may have a wake-up row that was written after `now`.
pub(super) fn has_wakes_ahead_of(now: Time, slot: SlotId, reader: &dyn StateReader) -> bool {
    let watermark = reader.row(&rows::kind_start(slot.block(), Kind::WakeWatermark));
    watermark.is_some_and(|it| clock_rollback::is_ahead(rows::wake_written(&it), now))
}

impl Actors<Workflow> {
    /// Wakes runs whose wake-up row was written at a time that is still in the future. The clock
    /// has jumped backward, and they would otherwise sleep for the length of the jump. A new leader
    /// scans one page per tick. `unseen` holds the remaining slots, each with the time to resume
    /// from.
    pub(super) fn wake_after_clock_jump(
        &mut self,
        now: Time,
        unseen: &mut BTreeMap<SlotId, Time>,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        let mut budget = WAKES_PER_TICK_MAX;
        while budget > 0
            && let Some((slot, from)) = unseen.pop_first()
        {
            let first = rows::time_key(slot, Kind::Wake, from);
            let end = rows::kind_end(slot, Kind::Wake);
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

/// The tickets of the runs themselves, which pass from a run to its successor.
fn tickets(runs: &BTreeMap<Arc<str>, Box<Run>>) -> impl Iterator<Item = &Ticket> {
    runs.values()
        .filter_map(|run| run.execution.claim_of(Holder::Workflow))
        .map(|claim| &claim.ticket)
}
