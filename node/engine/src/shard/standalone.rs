//! The actor of a standalone activity or Nexus operation: the runs of one id, and their long polls.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_state::{
    base::{
        reject::Reject,
        rows::{self, StoredState},
    },
    entity::entry::Part,
    semaphore::{Stage, Ticket, TicketMessage},
    standalone::{
        self,
        record::{StandaloneChange, StandaloneRecord},
    },
};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use super::{
    Call, CallReply, Offer, Output, StateReader,
    actors::{Accepted, Actor, Batch},
    outgoing::Outgoing,
    pins::Wait,
    proposer::{Proposer, validate},
    semaphore::Tickets,
    workflow::SOFT_RECORDS_DELAY,
};
use crate::{
    base::{
        context::DecisionContext,
        dedup::{CLIENT_RETRY_MAX, CLOCK_SKEW_MAX, RUNS_CHECKED_MAX},
    },
    lease::LeasedTask,
    standalone::{
        Kind, StandaloneKey, activity, callback, control, dedup, operation, progress,
        request::{StandaloneRequest, Until},
        transaction::Transaction,
    },
    workflow::{
        message::{self, Outcome},
        reply::Reply,
    },
};

#[derive(Debug)]
pub(super) struct Standalone {
    key: StandaloneKey,
    /// The latest run.
    current: Option<Arc<str>>,
    runs: BTreeMap<Arc<str>, Run>,
    watchers: Vec<Watcher>,
    tickets: Tickets,
}

#[derive(Debug)]
struct Run {
    /// Includes all decisions so far, committed or in flight.
    state: Arc<standalone::Standalone>,
    /// Soft records: already applied to `state`, and written lazily with the next change.
    soft: Vec<StandaloneRecord>,
    soft_since: Option<Time>,
    outgoing: Outgoing,
    /// The task as the backlogs know it.
    task: Option<Offer>,
    /// The lease as it was last reported.
    lease: Option<LeasedTask>,
}

/// A long poll.
#[derive(Debug)]
struct Watcher {
    call: Call,
    run_id: Arc<str>,
    until: Until,
    deadline: Time,
}

type Changes = Vec<StandaloneChange>;

impl Run {
    fn new(state: Arc<standalone::Standalone>) -> Run {
        Run {
            task: activity::stored_task(&state),
            lease: LeasedTask::of_standalone(&state),
            state,
            soft: Vec::new(),
            soft_since: None,
            outgoing: Outgoing::default(),
        }
    }

    fn soft_until(&self) -> Option<Time> {
        self.soft_since.map(|since| since + SOFT_RECORDS_DELAY)
    }
}

impl Actor for Standalone {
    type Key = StandaloneKey;
    type Request = StandaloneRequest;
    type Changes = Changes;

    const WAKE_ROWS: Option<rows::Kind> = Some(rows::Kind::StandaloneWake);

    fn load(key: &StandaloneKey, reader: &dyn StateReader) -> Standalone {
        let mut standalone = Standalone {
            key: key.clone(),
            current: None,
            runs: BTreeMap::new(),
            watchers: Vec::new(),
            tickets: Tickets::default(),
        };
        if let Some(run_id) = reader.standalone_current(key) {
            standalone.load_run(&run_id, reader);
            standalone.current = Some(run_id.into());
            standalone.tickets = Tickets::new(tickets(&standalone.runs));
        }
        standalone
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: StandaloneRequest,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Changes>,
        reader: &dyn StateReader,
    ) {
        let had = batch.weight.records();
        let outcome =
            self.decide_one(ctx, call.unwrap_or_default(), &request, reader, batch).transpose();
        if batch.weight.records() > had {
            batch.kinds.push(request.kind());
        }

        let (Some(call), Some(outcome)) = (call, outcome) else { return };
        // A dispatched task is fenced by its token, so it needs no read index.
        let is_immediate = batch.changes.is_empty()
            && matches!(outcome, Ok(Reply::ActivityTask(..) | Reply::TaskGone));
        if is_immediate {
            batch.immediate.push((call, outcome))
        } else {
            batch.replies.push((call, outcome))
        }
    }

    fn wake(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Changes>, _: &dyn StateReader) {
        for run_id in self.runs.keys().cloned().collect::<Vec<_>>() {
            let run = &self.runs[&run_id];
            let is_soft_due = run.soft_until().is_some_and(|until| until <= ctx.now);

            let mut tx = Transaction::new(ctx, (*run.state).clone());
            control::wake(&mut tx);
            if is_soft_due || !tx.records.is_empty() {
                self.keep(tx, batch);
            }
        }
    }

    fn flush(
        &mut self,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Changes>,
        _: &dyn StateReader,
    ) {
        let soft = self.runs.values().filter(|run| !run.soft.is_empty());
        for state in soft.map(|run| (*run.state).clone()).collect::<Vec<_>>() {
            self.keep(Transaction::new(ctx, state), batch);
        }
    }

    fn seal(&mut self, _: &DecisionContext<'_>, batch: &mut Batch<Changes>) -> Option<Part> {
        let mut changes = std::mem::take(&mut batch.changes);
        for change in &mut changes {
            let run =
                self.runs.get_mut(&change.run.run.run_id).expect("a changed run stays in memory");

            // The prepared state includes the soft records that followed the last durable one.
            batch.weight.add(&run.soft);
            change.records.append(&mut run.soft);
            run.soft_since = None;

            Arc::make_mut(&mut run.state).version += 1;
            change.prepared = Some(run.state.clone());
        }
        (!changes.is_empty()).then_some(Part::Standalone(changes))
    }

    fn watched(&mut self, now: Time) -> Vec<CallReply> {
        let mut replies = Vec::new();
        self.watchers.retain(|watcher| {
            let state =
                self.runs.get(&watcher.run_id).map(|run| &run.state).filter(|state| !state.deleted);
            let reply = match state {
                None => Err(unknown(&self.key)),
                Some(state) if is_seen(state, watcher.until, now) => {
                    Ok(Reply::Standalone(Some(state.clone())))
                }
                Some(_) if watcher.deadline <= now => Ok(Reply::Standalone(None)),
                Some(_) => return true,
            };
            replies.push((watcher.call, reply));
            false
        });
        replies
    }

    fn report_changes(&mut self, proposer: &mut Proposer) {
        for run in self.runs.values_mut() {
            let old = std::mem::replace(&mut run.task, activity::stored_task(&run.state));
            let is_started =
                run.state.activity().is_some_and(|body| body.activity.started.is_some());
            proposer.replace_task(old, run.task.clone(), is_started);

            let old = std::mem::replace(&mut run.lease, LeasedTask::of_standalone(&run.state));
            proposer.replace_lease(old, run.lease.clone());
        }
    }

    fn report_leases(&self, run_id: &str, proposer: &mut Proposer) {
        proposer.replace_lease(None, self.runs.get(run_id).and_then(|run| run.lease.clone()));
    }

    fn trim(&mut self) -> Option<Time> {
        self.runs.retain(|_, run| !run.state.deleted);
        if self.current.as_ref().is_some_and(|current| !self.runs.contains_key(current)) {
            self.current = None;
        }
        None
    }

    fn watchers(&self) -> usize {
        self.watchers.len()
    }

    fn cancel_call(&mut self, call: Call) {
        self.watchers.retain(|watcher| watcher.call != call);
    }

    fn into_calls(self) -> Vec<Call> {
        self.watchers.into_iter().map(|watcher| watcher.call).collect()
    }

    fn send_pending(&mut self, _: &StandaloneKey, now: Time, proposer: &mut Proposer) {
        self.tickets.release_all_but(tickets(&self.runs), proposer);

        for run in self.runs.values_mut() {
            let mut call = match run.state.run.kind {
                Kind::Activity => {
                    let acquiring =
                        run.state.claim().filter(|claim| claim.stage == Stage::Requested);
                    acquiring
                        .map(|claim| {
                            message::of_ticket(TicketMessage::Acquire, claim.ticket.clone())
                        })
                        .or_else(|| activity::cancel_command(&run.state))
                }
                Kind::Operation => operation::due_call(&run.state, now),
            };

            let mut pending = callback::due(&run.state, now);
            pending.extend(call.as_ref().map(|message| message.key));
            let compose = |entity| callback::compose(&run.state, entity).or_else(|| call.take());
            for message in run.outgoing.messages(pending, now, compose) {
                proposer.emit(Output::Send(Box::new(message)));
            }
        }
    }

    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        self.runs.iter_mut().map(|(id, run)| (id, &mut run.outgoing))
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        let runs = self.runs.values();
        let due =
            runs.flat_map(|run| [run.state.next_due(now), run.soft_until()].into_iter().flatten());
        due.chain(self.watchers.iter().map(|watcher| watcher.deadline)).min()
    }

    fn is_due(&self, now: Time) -> bool {
        // The change count that a long poll watches can advance without a decision.
        !self.watchers.is_empty() || self.wake_at(now).is_some_and(|at| at <= now)
    }

    fn accepts(request: &StandaloneRequest) -> Accepted {
        match request {
            StandaloneRequest::Delete { .. } => Accepted::Always,
            _ => Accepted::WhileActive,
        }
    }

    fn wait_of(request: &StandaloneRequest) -> Option<Wait> {
        matches!(request, StandaloneRequest::Watch { .. }).then_some(Wait::Poll)
    }

    fn heap_bytes(&self) -> usize {
        self.runs.values().map(|run| size_of::<Run>() + run.state.heap_bytes()).sum()
    }

    fn is_idle(&self, _: Time) -> bool {
        self.watchers.is_empty() && self.runs.values().all(|run| run.soft.is_empty())
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        self.runs.iter().filter_map(|(id, run)| Some((&**id, run.state.wake_row()?))).collect()
    }

    fn of_wake_row(row: &[u8]) -> Option<(StandaloneKey, String)> {
        standalone::rows::parse_wake(row).map(|(_, run)| (run.key(), run.run.run_id.to_string()))
    }

    fn has_run(&self, run_id: &str) -> bool {
        self.runs.contains_key(run_id)
    }

    fn load_run(&mut self, run_id: &str, reader: &dyn StateReader) {
        if !self.runs.contains_key(run_id)
            && let Some(state) = reader.standalone(&self.key.run(run_id))
        {
            self.runs.insert(run_id.into(), Run::new(state));
        }
    }

    #[cfg(any(test, feature = "testing"))]
    fn check_invariants(&self) {
        for run in self.runs.values() {
            assert_eq!(
                run.soft.is_empty(),
                run.soft_since.is_none(),
                "soft records have a deadline"
            );
        }
    }
}

impl Standalone {
    /// Whether the row of a task agrees with the changes that were reported.
    pub(super) fn is_waiting(&self, offer: &Offer) -> bool {
        self.runs.get(&offer.run.run_id).is_none_or(|run| run.task.as_ref() == Some(offer))
    }

    fn decide_one(
        &mut self,
        ctx: &DecisionContext<'_>,
        call: Call,
        request: &StandaloneRequest,
        reader: &dyn StateReader,
        batch: &mut Batch<Changes>,
    ) -> Result<Option<Reply>, Reject> {
        if let Some(reply) = self.repeated(request, ctx.now, reader) {
            return Ok(Some(reply));
        }

        let current = self.current.as_ref().and_then(|current| self.runs.get(current));
        let current = current.map(|run| &*run.state);
        let started = match request {
            StandaloneRequest::StartActivity(request) => {
                Some(activity::start(ctx, &self.key, current, request)?)
            }
            StandaloneRequest::StartOperation { request, endpoint_id } => {
                Some(operation::start(ctx, &self.key, current, request, endpoint_id)?)
            }
            _ => None,
        };
        if let Some(started) = started {
            if let Some(tx) = started.tx {
                validate(&tx.records)?;
                self.keep(tx, batch);
            }
            return Ok(Some(started.reply));
        }

        let run_id = match (self.find(request.run_id(), reader), request) {
            (Err(_), StandaloneRequest::Ticket(..)) => {
                return Ok(Some(Reply::Message(Outcome::Unknown)));
            }
            (found, _) => found?,
        };
        let run = &self.runs[&run_id];
        match request {
            StandaloneRequest::Read { .. } => {
                return Ok(Some(Reply::Standalone(Some(run.state.clone()))));
            }
            StandaloneRequest::Watch { until, timeout_ms, .. } => {
                if is_seen(&run.state, *until, ctx.now) {
                    return Ok(Some(Reply::Standalone(Some(run.state.clone()))));
                }
                let deadline = ctx.now + Duration::from_millis(*timeout_ms);
                self.watchers.push(Watcher { call, run_id, until: *until, deadline });
                return Ok(None);
            }
            _ => {}
        }

        let mut tx = Transaction::new(ctx, (*run.state).clone());
        let reply = decide(&mut tx, request)?;
        dedup::remember(&mut tx, request);
        validate(&tx.records)?;

        // The start of an attempt may be lost with the leader, unless it must not run twice.
        let is_soft = matches!(request, StandaloneRequest::StartActivityTask(_))
            && tx.state.activity().is_some_and(|body| {
                !activity::must_be_durable_before_dispatch(&body.activity)
                    || mutant::is(Mutant::OnceNotDurable)
            });
        if is_soft {
            self.keep_soft(tx);
        } else if !tx.records.is_empty() {
            self.keep(tx, batch);
        }
        Ok(Some(reply))
    }

    /// The reply to a retry. A request that names no run may have been accepted by an earlier one.
    fn repeated(
        &self,
        request: &StandaloneRequest,
        now: Time,
        reader: &dyn StateReader,
    ) -> Option<Reply> {
        dedup::request_id(request)?;

        let load = |run_id: &str| {
            let in_memory = self.runs.get(run_id).map(|run| run.state.clone());
            in_memory
                .or_else(|| reader.standalone(&self.key.run(run_id)))
                .filter(|run| !run.deleted)
        };
        if !request.run_id().is_empty() {
            return load(request.run_id()).and_then(|run| dedup::answer(&run, request));
        }

        let runs = std::iter::successors(load(self.current.as_deref()?), |run| {
            let is_recent = now <= run.start_time + CLIENT_RETRY_MAX + CLOCK_SKEW_MAX;
            if is_recent && !run.previous_run_id.is_empty() {
                load(&run.previous_run_id)
            } else {
                None
            }
        });
        runs.take(1 + RUNS_CHECKED_MAX).find_map(|run| dedup::answer(&run, request))
    }

    /// Loads the run that a request names. An empty id means the latest run.
    fn find(&mut self, run_id: &str, reader: &dyn StateReader) -> Result<Arc<str>, Reject> {
        let wanted: Arc<str> = match (run_id.is_empty(), &self.current) {
            (false, _) => run_id.into(),
            (true, Some(current)) => current.clone(),
            (true, None) => return Err(unknown(&self.key)),
        };

        self.load_run(&wanted, reader);
        let is_there = self.runs.get(&wanted).is_some_and(|run| !run.state.deleted);
        if is_there { Ok(wanted) } else { Err(unknown(&self.key)) }
    }

    fn keep_soft(&mut self, tx: Transaction<'_>) {
        debug_assert!(
            self.runs.contains_key(&tx.state.run.run.run_id),
            "a deciding run is in memory"
        );
        let Some(run) = self.runs.get_mut(&tx.state.run.run.run_id) else { return };
        if !tx.records.is_empty() {
            run.soft_since.get_or_insert(tx.ctx.now);
            run.soft.extend(tx.records);
            run.state = Arc::new(tx.state);
        }
    }

    /// Adds a decision to the batch, after the run's soft records.
    fn keep(&mut self, tx: Transaction<'_>, batch: &mut Batch<Changes>) {
        let Transaction { state, records, .. } = tx;
        let run_id = state.run.run.run_id.clone();
        if !self.runs.contains_key(&run_id) {
            self.current = Some(run_id.clone());
        }
        let run = self.runs.entry(run_id).or_insert_with(|| {
            Run::new(Arc::new(standalone::Standalone::fresh(state.run.clone())))
        });

        let position = batch.changes.iter().position(|change| change.run == state.run);
        let position = position.unwrap_or_else(|| {
            // The state and its visibility row. Later growth is counted as records.
            batch.weigh_run(&state.run.run.run_id, 2 * state.heap_bytes());
            batch.changes.push(StandaloneChange {
                run: state.run.clone(),
                version: state.version,
                records: Vec::new(),
                prepared: None,
            });
            batch.changes.len() - 1
        });

        let change = &mut batch.changes[position];
        let added = change.records.len();
        change.records.append(&mut run.soft);
        run.soft_since = None;
        change.records.extend(records);
        batch.weight.add(&change.records[added..]);
        run.state = Arc::new(state);
    }
}

fn tickets(runs: &BTreeMap<Arc<str>, Run>) -> impl Iterator<Item = &Ticket> {
    runs.values().filter_map(|run| Some(&run.state.claim()?.ticket))
}

fn unknown(key: &StandaloneKey) -> Reject {
    Reject::NotFound(format!("{} not found for ID: {}", key.kind.noun(), key.id()))
}

/// Whether a long poll's condition is met. Any different change count qualifies, even a smaller
/// one: the state that the caller saw may have been lost with its leader.
fn is_seen(state: &standalone::Standalone, until: Until, now: Time) -> bool {
    match until {
        Until::Closed => !state.is_running(),
        Until::Started => operation::is_started(state),
        Until::Changed { seen } => progress::changes(state, now) != seen,
    }
}

fn decide(tx: &mut Transaction<'_>, request: &StandaloneRequest) -> Result<Reply, Reject> {
    match request {
        StandaloneRequest::Cancel(request) => control::request_cancel(tx, request),
        StandaloneRequest::Terminate(request) => control::terminate(tx, request),
        StandaloneRequest::Delete { .. } => Ok(control::delete(tx)),
        StandaloneRequest::StartActivityTask(request) => Ok(activity::start_task(tx, request)),
        StandaloneRequest::Ticket(kind, ticket) => {
            Ok(Reply::Message(activity::on_semaphore_message(tx, *kind, ticket)))
        }
        StandaloneRequest::CancelCommandSent { .. } => Ok(activity::cancel_command_sent(tx)),
        StandaloneRequest::ReturnActivity(token) => Ok(activity::undo_start(tx, token)),
        StandaloneRequest::EndLease(request) => Ok(activity::end_lease(tx, request)),
        StandaloneRequest::CompleteActivity { reference, request } => {
            activity::complete(tx, reference, request)
        }
        StandaloneRequest::FailActivity { reference, request } => {
            activity::fail(tx, reference, request)
        }
        StandaloneRequest::CancelActivity { reference, request } => {
            activity::cancel(tx, reference, request)
        }
        StandaloneRequest::HeartbeatActivity { reference, details, identity } => {
            activity::heartbeat(tx, reference, details.as_deref(), identity)
        }
        StandaloneRequest::PauseActivity(request) => activity::pause(tx, request),
        StandaloneRequest::UnpauseActivity(request) => activity::unpause(tx, request),
        StandaloneRequest::ResetActivity(request) => activity::reset(tx, request),
        StandaloneRequest::UpdateActivityOptions(request) => activity::update_options(tx, request),
        StandaloneRequest::OperationCalled { call, outcome, .. } => {
            operation::called(tx, *call, outcome);
            Ok(Reply::Done)
        }
        StandaloneRequest::CallbackDelivered { delivery, outcome, .. } => {
            callback::record_attempt(tx, *delivery, outcome);
            Ok(Reply::Done)
        }
        StandaloneRequest::CompleteOperation { completion, by_run, from_namespace, .. } => {
            let outcome = operation::completed(tx, completion, by_run, from_namespace);
            Ok(Reply::Message(Outcome::Nexus(Box::new(outcome))))
        }
        StandaloneRequest::StartActivity(_)
        | StandaloneRequest::StartOperation { .. }
        | StandaloneRequest::Read { .. }
        | StandaloneRequest::Watch { .. } => {
            Err(Reject::Internal(format!("{} is not decided by a run", request.kind())))
        }
    }
}
