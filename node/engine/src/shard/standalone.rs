//! What runs standalone in memory: the runs of one id, and who watches them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    Answer, Call, Offer, OfferedTask, Output, World,
    actors::{Actor, Batch},
    outgoing::Outgoing,
    proposer::{Proposer, prove},
    semaphore::Tickets,
    workflow::SOFT_RECORDS_DELAY,
};
use crate::{
    base::{
        codec,
        mutant::{self, Bug},
        reject::Reject,
        rows,
        stamp::Stamp,
        time::Time,
    },
    deployment::Placement,
    entity::entry::Part,
    semaphore::{Stage, Ticket, Verb},
    standalone::{
        self, Kind, StandaloneKey, activity, callback, control, operation,
        record::{StandaloneChange, StandaloneRecord},
        request::{StandaloneRequest, Until},
        turn::Turn,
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
    /// With everything decided so far, committed or on its way.
    state: Arc<standalone::Standalone>,
    /// Records already in `state` that wait for a change to travel with.
    soft: Vec<StandaloneRecord>,
    soft_since: Option<Time>,
    outgoing: Outgoing,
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
        Run { state, soft: Vec::new(), soft_since: None, outgoing: Outgoing::default() }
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

    fn load(key: &StandaloneKey, world: &dyn World) -> Standalone {
        let (runs, watchers) = (BTreeMap::new(), Vec::new());
        let mut standalone =
            Standalone { key: key.clone(), current: None, runs, watchers, tickets: Tickets::default() };
        if let Some(run_id) = world.standalone_current(key) {
            standalone.load_run(&run_id, world);
            standalone.current = Some(run_id.into());
            standalone.tickets = Tickets::new(tickets(&standalone.runs));
        }
        standalone
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: StandaloneRequest,
        stamp: &Stamp<'_>,
        batch: &mut Batch<Changes>,
        world: &dyn World,
    ) {
        let had = batch.weight.records();
        let outcome = self.decide_one(stamp, call.unwrap_or_default(), &request, world, batch).transpose();
        if batch.weight.records() > had {
            batch.kinds.push(request.kind());
        }
        let (Some(call), Some(outcome)) = (call, outcome) else { return };
        let is_at_once =
            batch.changes.is_empty() && matches!(outcome, Ok(Reply::ActivityTask(_) | Reply::TaskGone));
        if is_at_once { batch.at_once.push((call, outcome)) } else { batch.replies.push((call, outcome)) }
    }

    fn wake(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Changes>, _: &dyn World) {
        for run_id in self.runs.keys().cloned().collect::<Vec<_>>() {
            let Some(run) = self.runs.get(&run_id) else { continue };
            let is_soft_due = run.soft_until().is_some_and(|until| until <= stamp.now);
            let mut turn = Turn::new(stamp, (*run.state).clone());
            control::wake(&mut turn);
            if is_soft_due || !turn.records.is_empty() {
                self.keep(turn, batch);
            }
        }
    }

    fn seal(&mut self, _: &Stamp<'_>, batch: &mut Batch<Changes>) -> Option<Part> {
        let mut changes = std::mem::take(&mut batch.changes);
        for change in &mut changes {
            if let Some(run) = self.runs.get_mut(&change.run.run.run_id) {
                Arc::make_mut(&mut run.state).version += 1;
                change.prepared = Some(run.state.clone());
            }
        }
        (!changes.is_empty()).then_some(Part::Standalone(changes))
    }

    fn watched(&mut self, now: Time) -> Vec<Answer> {
        let mut answers = Vec::new();
        let (runs, key) = (&self.runs, &self.key);
        self.watchers.retain(|watcher| {
            let state = runs.get(&watcher.run_id).map(|run| &run.state).filter(|state| !state.deleted);
            let reply = match state {
                None => Err(unknown(key)),
                Some(state) if is_seen(state, watcher.until, now) => {
                    Ok(Reply::Standalone(Some(state.clone())))
                }
                Some(_) if watcher.deadline <= now => Ok(Reply::Standalone(None)),
                Some(_) => return true,
            };
            answers.push((watcher.call, reply));
            false
        });
        answers
    }

    fn let_go(&mut self) -> Option<Time> {
        self.runs.retain(|_, run| !run.state.deleted);
        if self.current.as_ref().is_some_and(|current| !self.runs.contains_key(current)) {
            self.current = None;
        }
        None
    }

    fn watchers(&self) -> usize {
        self.watchers.len()
    }

    fn forget(&mut self, call: Call) {
        self.watchers.retain(|watcher| watcher.call != call);
    }

    fn into_calls(self) -> Vec<Call> {
        self.watchers.into_iter().map(|watcher| watcher.call).collect()
    }

    fn reach_out(&mut self, _: &StandaloneKey, now: Time, proposer: &mut Proposer) {
        self.tickets.release_all_but(tickets(&self.runs), proposer);
        for run in self.runs.values_mut() {
            let offer = offer(&run.state, now);
            run.outgoing.keep_offers(|task| offer.as_ref().is_some_and(|offer| offer.task == *task));
            let due = offer.and_then(|offer| run.outgoing.offer(offer.task.clone(), now, |_| offer));
            due.into_iter().for_each(|offer| proposer.say(Output::Offer(offer)));
            let mut call = match run.state.run.kind {
                Kind::Activity => {
                    let asking = run.state.claim().filter(|claim| claim.stage == Stage::Asking);
                    asking.map(|claim| message::of_ticket(Verb::Acquire, claim.ticket.clone()))
                }
                Kind::Operation => operation::owed(&run.state, now),
            };
            let mut owed = callback::due(&run.state, now);
            owed.extend(call.as_ref().map(|message| message.entity));
            let compose = |entity| callback::compose(&run.state, entity).or_else(|| call.take());
            for message in run.outgoing.messages(owed, now, compose) {
                proposer.say(Output::Send(Box::new(message)));
            }
        }
    }

    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        self.runs.iter_mut().map(|(id, run)| (id, &mut run.outgoing))
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        let runs = self.runs.values();
        let due = runs.flat_map(|run| [run.state.next_due(now), run.soft_until()].into_iter().flatten());
        due.chain(self.watchers.iter().map(|watcher| watcher.deadline)).min()
    }

    fn is_due(&self, now: Time) -> bool {
        // What a long poll counts may change without a decision.
        !self.watchers.is_empty() || self.wake_at(now).is_some_and(|at| at <= now)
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

    fn load_run(&mut self, run_id: &str, world: &dyn World) {
        if !self.runs.contains_key(run_id)
            && let Some(state) = world.standalone(&self.key.run(run_id))
        {
            self.runs.insert(run_id.into(), Run::new(state));
        }
    }
}

impl Standalone {
    fn decide_one(
        &mut self,
        stamp: &Stamp<'_>,
        call: Call,
        request: &StandaloneRequest,
        world: &dyn World,
        batch: &mut Batch<Changes>,
    ) -> Result<Option<Reply>, Reject> {
        let current = self.current.as_ref().and_then(|current| self.runs.get(current));
        let current = current.map(|run| &*run.state);
        let started = match request {
            StandaloneRequest::StartActivity(request) => {
                Some(activity::start(stamp, &self.key, current, request)?)
            }
            StandaloneRequest::StartOperation { request, endpoint_id } => {
                Some(operation::start(stamp, &self.key, current, request, endpoint_id)?)
            }
            _ => None,
        };
        if let Some(started) = started {
            if let Some(turn) = started.turn {
                prove(&turn.records)?;
                self.keep(turn, batch);
            }
            return Ok(Some(started.reply));
        }
        let run_id = match (self.find(request.run_id(), world), request) {
            (Err(_), StandaloneRequest::Ticket(..)) => return Ok(Some(Reply::Message(Outcome::Unknown))),
            (found, _) => found?,
        };
        let Some(run) = self.runs.get(&run_id) else { return Ok(None) };
        match request {
            StandaloneRequest::Read { .. } => return Ok(Some(Reply::Standalone(Some(run.state.clone())))),
            StandaloneRequest::Watch { until, timeout_ms, .. } => {
                if is_seen(&run.state, *until, stamp.now) {
                    return Ok(Some(Reply::Standalone(Some(run.state.clone()))));
                }
                let deadline = stamp.now + Duration::from_millis(*timeout_ms);
                self.watchers.push(Watcher { call, run_id, until: *until, deadline });
                return Ok(None);
            }
            _ => {}
        }
        let mut turn = Turn::new(stamp, (*run.state).clone());
        let reply = decide(&mut turn, request)?;
        prove(&turn.records)?;
        // That an attempt was handed out may be lost with the leader, unless there must not be another.
        let is_soft = matches!(request, StandaloneRequest::TakeActivity(_))
            && turn.state.activity().is_some_and(|body| {
                !activity::must_be_durable_before_dispatch(&body.activity) || mutant::is(Bug::OnceNotDurable)
            });
        if is_soft {
            self.keep_soft(turn);
        } else if !turn.records.is_empty() {
            self.keep(turn, batch);
        }
        Ok(Some(reply))
    }

    /// The run that a request names; empty means the latest.
    fn find(&mut self, run_id: &str, world: &dyn World) -> Result<Arc<str>, Reject> {
        let wanted: Arc<str> = match (run_id.is_empty(), &self.current) {
            (false, _) => run_id.into(),
            (true, Some(current)) => current.clone(),
            (true, None) => return Err(unknown(&self.key)),
        };
        self.load_run(&wanted, world);
        let is_there = self.runs.get(&wanted).is_some_and(|run| !run.state.deleted);
        if is_there { Ok(wanted) } else { Err(unknown(&self.key)) }
    }

    fn keep_soft(&mut self, turn: Turn<'_>) {
        let Some(run) = self.runs.get_mut(&turn.state.run.run.run_id) else { return };
        if !turn.records.is_empty() {
            run.soft_since.get_or_insert(turn.stamp.now);
            run.soft.extend(turn.records);
            run.state = Arc::new(turn.state);
        }
    }

    /// Takes over what a turn decided, behind the records that waited for it.
    fn keep(&mut self, turn: Turn<'_>, batch: &mut Batch<Changes>) {
        let Turn { state, records, .. } = turn;
        let run_id = state.run.run.run_id.clone();
        if !self.runs.contains_key(&run_id) {
            self.current = Some(run_id.clone());
        }
        let run = self
            .runs
            .entry(run_id)
            .or_insert_with(|| Run::new(Arc::new(standalone::Standalone::fresh(state.run.clone()))));
        let position = batch.changes.iter().position(|change| change.run == state.run);
        let position = position.unwrap_or_else(|| {
            // The state and its row in lists. Later growth is weighed as records.
            batch.weigh_run(&state.run.run.run_id, 2 * codec::size(&state));
            let (run, version) = (state.run.clone(), state.version);
            batch.changes.push(StandaloneChange { run, version, records: Vec::new(), prepared: None });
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

/// The task that a worker is to have now.
fn offer(state: &standalone::Standalone, now: Time) -> Option<Offer> {
    let owed = matches!(state.run.kind, Kind::Activity).then(|| activity::owed(state, now))??;
    Some(Offer {
        run: state.run.run.clone(),
        queue: owed.queue.to_owned(),
        task: OfferedTask::StandaloneActivity { attempt: owed.attempt, stamp: owed.stamp },
        scheduled_time: owed.scheduled_time,
        priority: owed.priority,
        fairness: owed.fairness,
        // Wherever its queue says.
        placement: Placement::default(),
        deadline: None,
    })
}

/// Whether a long poll has what it waits for. A count that is not the one seen says that something happened:
/// it can also be a smaller one, if what was seen was lost with its leader.
fn is_seen(state: &standalone::Standalone, until: Until, now: Time) -> bool {
    match until {
        Until::Closed => !state.is_running(),
        Until::Started => operation::is_started(state),
        Until::Changed { seen } => state.changes(now) != seen,
    }
}

fn decide(turn: &mut Turn<'_>, request: &StandaloneRequest) -> Result<Reply, Reject> {
    match request {
        StandaloneRequest::Cancel(asked) => control::request_cancel(turn, asked),
        StandaloneRequest::Terminate(asked) => control::terminate(turn, asked),
        StandaloneRequest::Delete { .. } => Ok(control::delete(turn)),
        StandaloneRequest::TakeActivity(take) => Ok(activity::take(turn, take)),
        StandaloneRequest::Ticket(verb, ticket) => Ok(Reply::Message(activity::hear(turn, *verb, ticket))),
        StandaloneRequest::ReturnActivity(token) => Ok(activity::take_back(turn, token)),
        StandaloneRequest::CompleteActivity { reference, request } => {
            activity::complete(turn, reference, request)
        }
        StandaloneRequest::FailActivity { reference, request } => activity::fail(turn, reference, request),
        StandaloneRequest::CancelActivity { reference, request } => {
            activity::cancel(turn, reference, request)
        }
        StandaloneRequest::HeartbeatActivity { reference, details, identity } => {
            activity::heartbeat(turn, reference, details.as_deref(), identity)
        }
        StandaloneRequest::PauseActivity(request) => activity::pause(turn, request),
        StandaloneRequest::UnpauseActivity(request) => activity::unpause(turn, request),
        StandaloneRequest::ResetActivity(request) => activity::reset(turn, request),
        StandaloneRequest::UpdateActivityOptions(request) => activity::update_options(turn, request),
        StandaloneRequest::OperationCalled { call, outcome, .. } => {
            operation::called(turn, *call, outcome);
            Ok(Reply::Done)
        }
        StandaloneRequest::CallbackDelivered { delivery, outcome, .. } => {
            callback::record_attempt(turn, *delivery, outcome);
            Ok(Reply::Done)
        }
        StandaloneRequest::CompleteOperation { completion, by_run, from_namespace, .. } => {
            let outcome = operation::completed(turn, completion, by_run, from_namespace);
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
