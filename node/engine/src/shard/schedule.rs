//! The actor of a schedule. It calls workflows that may be in other shards.
//!
//! A schedule is in memory while it has work: requests are waiting, a start is in flight, or it
//! watches a running workflow that is new or delays others. Otherwise its wake-up row activates it.
//! A call to a workflow is sent only after its intent is committed (the outbox pattern), so a new
//! leader repeats the same call. The calls are idempotent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_state::{
    base::{codec, reject::Reject, rows::Kind},
    entity::entry::Part,
    schedule::{
        self,
        record::{ScheduleChange, ScheduleRecord},
        state::{ScheduleKey, ScheduleState},
    },
};
use everlog_types::{key::WorkflowKey, time::Time};
use everlog_util::backoff::Backoff;

use super::{
    Call, CallReply, StateReader,
    actors::{Accepted, Actor, Batch},
    proposer::{Proposer, validate},
    workflow_call::WorkflowCall,
};
use crate::{
    base::context::DecisionContext,
    schedule::{
        decide, import,
        outbound::{OutboundReply, OutboundRequest, is_retryable},
        request::{ScheduleReply, ScheduleRequest},
        start,
        transaction::{Compiled, ScheduleTransaction},
    },
    workflow::reply::Reply,
};

/// The timeout of a long poll on a running workflow.
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a describe request waits for starts in flight, and for the status of the running
/// workflows.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A workflow is watched for this long after its start, so that the list entry shows the end of a
/// short one at once.
const WATCHED_AFTER_START: Duration = Duration::from_mins(1);
/// The backoff between retries of a failed call.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
/// A schedule that is due within this time stays in memory.
const KEPT_BEFORE_WAKE: Duration = Duration::from_secs(5);
/// The minimum delay after a wake-up that changed nothing.
const WAKE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Schedule {
    key: ScheduleKey,
    /// Includes all decisions so far, committed or in flight.
    state: Option<Arc<ScheduleState>>,
    compiled: Option<Arc<Compiled>>,
    describing: Vec<Describe>,
    /// The running workflows are watched until this time, even if no start waits for them.
    watch_until: Time,
    /// The running workflows are to be checked, even if no start or request waits for them.
    checks_running: bool,
    seen_running: BTreeSet<String>,
    fruitless: u32,
    attempts: BTreeMap<WorkflowCall, Attempt>,
    not_before: Time,
}

/// A describe request that waits for the effects of the writes before it.
#[derive(Debug)]
struct Describe {
    call: Call,
    deadline: Time,
    /// The number of the first start that is later than the request.
    next_start: u64,
}

#[derive(Debug)]
pub(super) enum Inbound {
    Request(ScheduleRequest),
    /// A workflow's reply.
    Reply(WorkflowCall, OutboundReply),
}

#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    in_flight: bool,
    again_at: Time,
    times: u32,
}

type Records = Vec<ScheduleRecord>;

impl From<ScheduleRequest> for Inbound {
    fn from(request: ScheduleRequest) -> Inbound {
        Inbound::Request(request)
    }
}

impl Actor for Schedule {
    type Key = ScheduleKey;
    type Request = Inbound;
    type Changes = Records;

    const WAKE_ROWS: Option<Kind> = Some(Kind::ScheduleWake);

    fn load(key: &ScheduleKey, reader: &dyn StateReader) -> Schedule {
        Schedule {
            key: key.clone(),
            state: reader.schedule(key),
            compiled: None,
            describing: Vec::new(),
            watch_until: Time::default(),
            checks_running: false,
            seen_running: BTreeSet::new(),
            fruitless: 0,
            attempts: BTreeMap::new(),
            not_before: Time::default(),
        }
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: Inbound,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Records>,
        _: &dyn StateReader,
    ) {
        if let Inbound::Request(request @ (ScheduleRequest::Import(_) | ScheduleRequest::Discard)) =
            &request
        {
            let changed = self
                .change_copy(request, ctx, batch)
                .map(|()| Reply::Schedule(ScheduleReply::Done));
            return batch.replies.extend(call.map(|call| (call, changed)));
        }

        let exists = self.state.is_some();
        let reads = matches!(&request, Inbound::Request(request) if request.only_reads());
        let mut tx = self.transaction(ctx);
        if exists && tx.state.is_open() && !reads {
            tx.process_times();
        }

        match (request, call) {
            (Inbound::Reply(workflow_call, reply), _) => {
                self.on_reply(&mut tx, workflow_call, &reply);
                self.finish(tx, batch, None);
            }
            (Inbound::Request(ScheduleRequest::Describe), Some(call))
                if tx.state.is_open()
                    && !(tx.state.running.is_empty() && tx.state.launching.is_empty()) =>
            {
                tx.seen_running.clear();
                self.describing.push(Describe {
                    call,
                    deadline: ctx.now + DESCRIBE_TIMEOUT,
                    next_start: tx.state.next_start,
                });
                self.accept(tx, batch);
            }
            (Inbound::Request(request), call) => match decide::decide(&mut tx, exists, &request) {
                Err(reject) => {
                    batch.steps += tx.steps.taken();
                    batch.replies.extend(call.map(|call| (call, Err(reject))));
                }
                Ok(reply) => {
                    let answer = call.map(|call| (call, Ok(Reply::Schedule(reply))));
                    if reads {
                        self.accept(tx, batch);
                        batch.replies.extend(answer);
                    } else if self.finish(tx, batch, answer) {
                        batch.kinds.push(request.kind());
                    }
                }
            },
        }
    }

    fn wake(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Records>, _: &dyn StateReader) {
        let mut tx = self.transaction(ctx);
        if self.state.is_some() && tx.state.is_open() {
            self.checks_running |= tx.state.wake.is_some_and(|wake| wake <= ctx.now);
            tx.process_times();
        }

        if !self.finish(tx, batch, None) {
            self.not_before = ctx.now + WAKE_PAUSE;
        }
    }

    fn accepts(request: &Inbound) -> Accepted {
        use ScheduleRequest::*;
        match request {
            Inbound::Request(Read | MatchingTimes { .. } | Purge) => Accepted::Always,
            Inbound::Request(Import(_) | Discard) => Accepted::WhileSuspended,
            _ => Accepted::WhileActive,
        }
    }

    fn is_deleted(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.purged)
    }

    fn seal(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Records>) -> Option<Part> {
        self.reply_to_describes(ctx, batch);
        let records = std::mem::take(&mut batch.changes);
        if records.is_empty() {
            return None;
        }

        let state = self.state.as_mut().expect("records are accepted together with their state");
        // The state, its visibility row, and an event log record.
        batch.weight.add_output(3 * codec::size(&**state));

        let version = state.version;
        Arc::make_mut(state).version += 1;
        Some(Part::Schedule(ScheduleChange {
            key: self.key.clone(),
            version,
            records,
            prepared: Some(state.clone()),
        }))
    }

    fn trim(&mut self) -> Option<Time> {
        if self.is_deleted() {
            self.state = None;
            self.compiled = None;
        }
        None
    }

    fn watchers(&self) -> usize {
        self.describing.len()
    }

    fn cancel_call(&mut self, call: Call) {
        self.describing.retain(|describe| describe.call != call);
    }

    fn into_calls(self) -> Vec<Call> {
        self.describing.into_iter().map(|describe| describe.call).collect()
    }

    fn send_pending(&mut self, key: &ScheduleKey, now: Time, proposer: &mut Proposer) {
        for (workflow_call, workflow, request) in self.due_calls(now, key) {
            proposer.call_workflow(key.clone(), workflow_call, workflow, request);
        }
    }

    fn wake_at(&self, _: Time) -> Option<Time> {
        let planned = self.state.as_ref().and_then(|state| state.closed_until.or(state.wake));
        let again = self
            .attempts
            .values()
            .filter(|attempt| !attempt.in_flight)
            .map(|attempt| attempt.again_at);
        let described = self.describing.iter().map(|describe| describe.deadline);

        let earliest = planned.into_iter().chain(again).chain(described).min();
        earliest.map(|earliest| earliest.max(self.not_before))
    }

    fn is_idle(&self, now: Time) -> bool {
        self.describing.is_empty()
            && self.attempts.is_empty()
            && self.state.as_ref().is_none_or(|state| !state.has_pending_requests())
            && self.wake_at(now).is_none_or(|wake| wake > now + KEPT_BEFORE_WAKE)
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        let at = self.state.as_ref().and_then(|state| state.wake_row());
        at.map(|at| ("", at)).into_iter().collect()
    }

    fn of_wake_row(row: &[u8]) -> Option<(ScheduleKey, String)> {
        schedule::rows::parse_wake(row).map(|(_, key)| (key, String::new()))
    }
}

impl Schedule {
    fn transaction<'a>(&mut self, ctx: &'a DecisionContext<'a>) -> ScheduleTransaction<'a> {
        let state = match &self.state {
            Some(state) => (**state).clone(),
            None => ScheduleState::fresh(self.key.clone()),
        };
        let compiled = self.compiled.get_or_insert_with(|| Compiled::new(&state)).clone();
        ScheduleTransaction::new(ctx, state, compiled, self.seen_running.clone(), self.fruitless)
    }

    /// Imports or discards the schedule. Unlike other changes, this takes no action that is due.
    fn change_copy(
        &mut self,
        request: &ScheduleRequest,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Records>,
    ) -> Result<(), Reject> {
        let mut tx = self.transaction(ctx);
        match request {
            ScheduleRequest::Import(schedule) => import::import(&mut tx, schedule)?,
            _ if self.state.is_some() => tx.purge(),
            _ => {}
        }

        validate(&tx.records)?;
        self.accept(tx, batch);
        Ok(())
    }

    /// Accepts a decision if its records are valid. Returns whether it changed anything.
    fn finish(
        &mut self,
        mut tx: ScheduleTransaction<'_>,
        batch: &mut Batch<Records>,
        answer: Option<CallReply>,
    ) -> bool {
        tx.finish();
        if let Err(reject) = validate(&tx.records) {
            batch.steps += tx.steps.taken();
            batch.replies.extend(answer.map(|(call, _)| (call, Err(reject))));
            return false;
        }

        let changes = !tx.records.is_empty();
        self.accept(tx, batch);
        batch.replies.extend(answer);
        changes
    }

    fn accept(&mut self, tx: ScheduleTransaction<'_>, batch: &mut Batch<Records>) {
        batch.steps += tx.steps.taken();
        self.fruitless = tx.fruitless;
        self.seen_running = tx.seen_running;
        if !tx.records.is_empty() {
            batch.weight.add(&tx.records);
            batch.changes.extend(tx.records);
            self.compiled = Some(tx.compiled);
            self.state = Some(Arc::new(tx.state));
        }
    }

    fn on_reply(
        &mut self,
        tx: &mut ScheduleTransaction<'_>,
        workflow_call: WorkflowCall,
        reply: &OutboundReply,
    ) {
        let again = match (&workflow_call, reply) {
            (WorkflowCall::Launch(number), reply) => {
                self.watch_until = tx.ctx.now + WATCHED_AFTER_START;
                decide::on_launch_reply(tx, *number, reply)
            }
            (WorkflowCall::Stop { .. }, OutboundReply::Rejected(reject))
                if is_retryable(reject) =>
            {
                true
            }
            (WorkflowCall::Stop { run_id, terminate }, _) => {
                let stop = tx.state.running.iter().find(|running| running.run_id == *run_id);
                if stop
                    .and_then(|running| running.stop)
                    .is_some_and(|stop| stop.terminate == *terminate)
                {
                    tx.record(ScheduleRecord::StopDelivered { run_id: run_id.clone() });
                }
                false
            }
            (
                WorkflowCall::Check(run_id) | WorkflowCall::Watch(run_id),
                OutboundReply::Closed(closed),
            ) => {
                decide::closed(tx, run_id, closed);
                false
            }
            (WorkflowCall::Check(run_id), OutboundReply::Running) => {
                tx.seen_running.insert(run_id.clone());
                false
            }
            (WorkflowCall::Watch(_), OutboundReply::Running) => false,
            (WorkflowCall::Check(_) | WorkflowCall::Watch(_), _) => true,
        };

        if again {
            let attempt = self.attempts.entry(workflow_call).or_default();
            let pause = RETRY_BACKOFF.delay(attempt.times);
            *attempt = Attempt {
                in_flight: false,
                again_at: tx.ctx.now + pause,
                times: attempt.times + 1,
            };
        } else {
            self.attempts.remove(&workflow_call);
        }
    }

    fn reply_to_describes(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Records>) {
        if self.describing.is_empty() {
            return;
        }

        let (ready, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.describing)
            .into_iter()
            .partition(|describe| self.is_current_for(describe) || describe.deadline <= ctx.now);
        self.describing = waiting;
        if ready.is_empty() {
            return;
        }

        let exists = self.state.is_some();
        let mut tx = self.transaction(ctx);
        let reply =
            decide::decide(&mut tx, exists, &ScheduleRequest::Describe).map(Reply::Schedule);
        batch.steps += tx.steps.taken();
        batch.replies.extend(ready.into_iter().map(|describe| (describe.call, reply.clone())));
    }

    /// Whether every start before the request has been made or is held back by a workflow that is
    /// known to run.
    fn is_current_for(&self, describe: &Describe) -> bool {
        let Some(state) = self.state.as_ref().filter(|state| state.is_open()) else { return true };
        state.launching.iter().all(|launch| launch.start.number >= describe.next_start)
            && state.running.iter().all(|running| {
                self.seen_running.contains(&running.run_id)
                    && running.stop.is_none_or(|stop| !stop.terminate)
            })
    }

    /// The calls that are due now. Marks them as in flight.
    fn due_calls(
        &mut self,
        now: Time,
        key: &ScheduleKey,
    ) -> Vec<(WorkflowCall, WorkflowKey, OutboundRequest)> {
        let Some(state) = self.state.clone().filter(|state| state.is_open()) else {
            self.attempts.clear();
            return Vec::new();
        };

        let workflow = |id: &str| WorkflowKey::new(key.namespace_id(), id);
        let watch = |run_id: &str, timeout: Duration| OutboundRequest::Watch {
            first_run_id: run_id.to_owned(),
            timeout_ms: timeout.as_millis() as u64,
        };

        let mut calls = Vec::new();
        if !state.launching.is_empty() {
            let compiled = self.compiled.get_or_insert_with(|| Compiled::new(&state)).clone();
            for launch in &state.launching {
                let request = start::request(&state, &compiled.schedule, launch);
                calls.push((
                    WorkflowCall::Launch(launch.start.number),
                    workflow(&launch.workflow_id),
                    request,
                ));
            }
        }

        let waits = !state.buffered.is_empty();
        let checks = std::mem::take(&mut self.checks_running);
        let watches = waits || now < self.watch_until || state.watches_running();
        for running in &state.running {
            let run_id = &running.run_id;
            let workflow = workflow(&running.workflow_id);
            if let (Some(request), Some(stop)) = (start::stop(&state, running), running.stop) {
                let workflow_call =
                    WorkflowCall::Stop { run_id: run_id.clone(), terminate: stop.terminate };
                calls.push((workflow_call, workflow.clone(), request));
            }
            if checks
                || (waits || !self.describing.is_empty()) && !self.seen_running.contains(run_id)
            {
                calls.push((
                    WorkflowCall::Check(run_id.clone()),
                    workflow.clone(),
                    watch(run_id, Duration::ZERO),
                ));
            }
            if watches {
                calls.push((
                    WorkflowCall::Watch(run_id.clone()),
                    workflow,
                    watch(run_id, WATCH_TIMEOUT),
                ));
            }
        }

        let known: BTreeSet<&WorkflowCall> =
            calls.iter().map(|(workflow_call, _, _)| workflow_call).collect();
        self.attempts
            .retain(|workflow_call, attempt| attempt.in_flight || known.contains(workflow_call));
        calls.retain(|(workflow_call, _, _)| {
            let attempt = self.attempts.entry(workflow_call.clone()).or_default();
            let due = !attempt.in_flight && attempt.again_at <= now;
            attempt.in_flight |= due;
            due
        });
        calls
    }
}
