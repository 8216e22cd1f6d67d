//! A schedule in memory, with questions of its own to workflows that may live elsewhere.
//!
//! It is in memory while something happens to it: requests wait, a start is on its way, a running
//! workflow has to be watched because others wait behind it. Otherwise its row wakes it. What it asks of
//! workflows leaves only after the record that it will ask is committed, so that whoever leads next asks the
//! same question; who is asked twice answers twice the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    Answer, Call, World,
    actors::{Actor, Batch},
    proposer::{Proposer, prove},
};
use crate::{
    base::{codec, key::WorkflowKey, rows::Kind, stamp::Stamp, time::Time},
    entity::entry::Part,
    schedule::{
        self,
        ask::{Ask, Asked, is_passing},
        decide,
        record::{ScheduleChange, ScheduleRecord},
        request::ScheduleRequest,
        start,
        state::{ScheduleKey, ScheduleState},
        turn::{Compiled, ScheduleTurn},
    },
    workflow::reply::Reply,
};

/// How long a watched workflow is waited for before it is asked again.
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a description waits for the workflows that it speaks of.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pauses between questions that were not answered.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(200);
const ASK_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A schedule that is due so soon is not worth forgetting.
const KEPT_BEFORE_WAKE: Duration = Duration::from_secs(5);
/// A wake-up that changed nothing is not repeated sooner.
const WAKE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Schedule {
    key: ScheduleKey,
    /// With everything decided so far, committed or on its way.
    state: Option<Arc<ScheduleState>>,
    compiled: Option<Arc<Compiled>>,
    /// Descriptions that wait until the running workflows have been looked at.
    describing: Vec<(Call, Time)>,
    seen_running: BTreeSet<String>,
    fruitless: u32,
    asked: BTreeMap<Question, Attempt>,
    not_before: Time,
}

#[derive(Debug)]
pub(super) enum Inbound {
    Request(ScheduleRequest),
    /// A workflow has answered.
    Answer(Question, Asked),
}

/// What is asked; together with the schedule it names one question.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Question {
    Launch(u64),
    Stop {
        run_id: String,
        terminate: bool,
    },
    /// Whether the workflow still runs, now.
    Look(String),
    /// When it will have ended.
    Watch(String),
}

#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    under_way: bool,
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

    fn load(key: &ScheduleKey, world: &dyn World) -> Schedule {
        Schedule {
            key: key.clone(),
            state: world.schedule(key),
            compiled: None,
            describing: Vec::new(),
            seen_running: BTreeSet::new(),
            fruitless: 0,
            asked: BTreeMap::new(),
            not_before: Time::default(),
        }
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: Inbound,
        stamp: &Stamp<'_>,
        batch: &mut Batch<Records>,
        _: &dyn World,
    ) {
        let exists = self.state.is_some();
        let reads = matches!(&request, Inbound::Request(request) if request.only_reads());
        let mut turn = self.turn(stamp);
        if exists && turn.state.is_open() && !reads {
            turn.process_times();
        }
        match (request, call) {
            (Inbound::Answer(question, answer), _) => {
                self.answered(&mut turn, question, &answer);
                self.finish(turn, batch, None);
            }
            (Inbound::Request(ScheduleRequest::Describe), Some(call))
                if turn.state.is_open() && !turn.state.running.is_empty() =>
            {
                turn.seen_running.clear();
                self.describing.push((call, stamp.now + DESCRIBE_TIMEOUT));
                self.take(turn, batch);
            }
            (Inbound::Request(request), call) => match decide::decide(&mut turn, exists, &request) {
                Err(reject) => {
                    batch.steps += turn.steps.taken();
                    batch.replies.extend(call.map(|call| (call, Err(reject))));
                }
                Ok(reply) => {
                    let answer = call.map(|call| (call, Ok(Reply::Schedule(reply))));
                    match reads {
                        true => {
                            self.take(turn, batch);
                            batch.replies.extend(answer);
                        }
                        false if self.finish(turn, batch, answer) => batch.kinds.push(request.kind()),
                        false => {}
                    }
                }
            },
        }
    }

    fn wake(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Records>, _: &dyn World) {
        let mut turn = self.turn(stamp);
        if self.state.is_some() && turn.state.is_open() {
            turn.process_times();
        }
        if !self.finish(turn, batch, None) {
            self.not_before = stamp.now + WAKE_PAUSE;
        }
    }

    fn is_gone(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.forgotten)
    }

    fn seal(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Records>) -> Option<Part> {
        self.answer_descriptions(stamp, batch);
        let records = std::mem::take(&mut batch.changes);
        let state = self.state.as_mut().filter(|_| !records.is_empty())?;
        // The state, its row in lists, and a record in the event log.
        batch.weight.add_output(3 * codec::size(&**state));
        let version = state.version;
        Arc::make_mut(state).version += 1;
        let (key, prepared) = (self.key.clone(), Some(state.clone()));
        Some(Part::Schedule(ScheduleChange { key, version, records, prepared }))
    }

    fn let_go(&mut self) -> Option<Time> {
        if self.is_gone() {
            (self.state, self.compiled) = (None, None);
        }
        None
    }

    fn watchers(&self) -> usize {
        self.describing.len()
    }

    fn forget(&mut self, call: Call) {
        self.describing.retain(|(known, _)| *known != call);
    }

    fn into_calls(self) -> Vec<Call> {
        self.describing.into_iter().map(|(call, _)| call).collect()
    }

    fn reach_out(&mut self, key: &ScheduleKey, now: Time, proposer: &mut Proposer) {
        for (question, workflow, ask) in self.questions(now, key) {
            proposer.ask(key.clone(), question, workflow, ask);
        }
    }

    fn wake_at(&self, _: Time) -> Option<Time> {
        let planned = self
            .state
            .as_ref()
            .and_then(|state| if state.closed_until.is_some() { state.closed_until } else { state.wake });
        let again = self.asked.values().filter(|attempt| !attempt.under_way).map(|attempt| attempt.again_at);
        let described = self.describing.iter().map(|(_, until)| *until);
        let earliest = planned.into_iter().chain(again).chain(described).min();
        earliest.map(|earliest| earliest.max(self.not_before))
    }

    fn is_idle(&self, now: Time) -> bool {
        self.describing.is_empty()
            && self.asked.is_empty()
            && self.state.as_ref().is_none_or(|state| !state.owes())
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
    fn turn<'a>(&mut self, stamp: &'a Stamp<'a>) -> ScheduleTurn<'a> {
        let state = match &self.state {
            Some(state) => (**state).clone(),
            None => ScheduleState::fresh(self.key.clone()),
        };
        let compiled = self.compiled.get_or_insert_with(|| Compiled::new(&state)).clone();
        ScheduleTurn::new(stamp, state, compiled, self.seen_running.clone(), self.fruitless)
    }

    /// Takes over what a turn decided, if it can be in the log. Whether it changed anything.
    fn finish(
        &mut self,
        mut turn: ScheduleTurn<'_>,
        batch: &mut Batch<Records>,
        answer: Option<Answer>,
    ) -> bool {
        turn.settle();
        if let Err(reject) = prove(&turn.records) {
            batch.steps += turn.steps.taken();
            batch.replies.extend(answer.map(|(call, _)| (call, Err(reject))));
            return false;
        }
        let changes = !turn.records.is_empty();
        self.take(turn, batch);
        batch.replies.extend(answer);
        changes
    }

    fn take(&mut self, turn: ScheduleTurn<'_>, batch: &mut Batch<Records>) {
        batch.steps += turn.steps.taken();
        self.fruitless = turn.fruitless;
        self.seen_running = turn.seen_running;
        if !turn.records.is_empty() {
            batch.weight.add(&turn.records);
            batch.changes.extend(turn.records);
            self.compiled = Some(turn.compiled);
            self.state = Some(Arc::new(turn.state));
        }
    }

    fn answered(&mut self, turn: &mut ScheduleTurn<'_>, question: Question, answer: &Asked) {
        let again = match (&question, answer) {
            (Question::Launch(number), answer) => decide::launch_answered(turn, *number, answer),
            (Question::Stop { .. }, Asked::Rejected(reject)) if is_passing(reject) => true,
            (Question::Stop { run_id, terminate }, _) => {
                let stop = turn.state.running.iter().find(|running| running.run_id == *run_id);
                if stop.and_then(|running| running.stop).is_some_and(|stop| stop.terminate == *terminate) {
                    turn.record(ScheduleRecord::StopTold { run_id: run_id.clone() });
                }
                false
            }
            (Question::Look(run_id) | Question::Watch(run_id), Asked::Closed(closed)) => {
                decide::closed(turn, run_id, closed);
                false
            }
            (Question::Look(run_id), Asked::Running) => {
                turn.seen_running.insert(run_id.clone());
                false
            }
            (Question::Watch(_), Asked::Running) => false,
            (Question::Look(_) | Question::Watch(_), _) => true,
        };
        if again {
            let attempt = self.asked.entry(question).or_default();
            let pause = ASK_PAUSE_MIN.saturating_mul(1 << attempt.times.min(10)).min(ASK_PAUSE_MAX);
            *attempt =
                Attempt { under_way: false, again_at: turn.stamp.now + pause, times: attempt.times + 1 };
        } else {
            self.asked.remove(&question);
        }
    }

    fn answer_descriptions(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Records>) {
        if self.describing.is_empty() {
            return;
        }
        let seen = self.state.as_ref().is_none_or(|state| {
            state.running.iter().all(|running| self.seen_running.contains(&running.run_id))
        });
        let (ready, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.describing)
            .into_iter()
            .partition(|(_, until)| seen || *until <= stamp.now);
        self.describing = waiting;
        if ready.is_empty() {
            return;
        }
        let exists = self.state.is_some();
        let mut turn = self.turn(stamp);
        let reply = decide::decide(&mut turn, exists, &ScheduleRequest::Describe).map(Reply::Schedule);
        batch.steps += turn.steps.taken();
        batch.replies.extend(ready.into_iter().map(|(call, _)| (call, reply.clone())));
    }

    /// What is to be asked now.
    fn questions(&mut self, now: Time, key: &ScheduleKey) -> Vec<(Question, WorkflowKey, Ask)> {
        let Some(state) = self.state.clone().filter(|state| state.is_open()) else {
            self.asked.clear();
            return Vec::new();
        };
        let workflow = |id: &str| WorkflowKey::new(key.namespace_id(), id);
        let watch = |run_id: &str, timeout: Duration| Ask::Watch {
            first_run_id: run_id.to_owned(),
            timeout_ms: timeout.as_millis() as u64,
        };
        let mut owed = Vec::new();
        if !state.launching.is_empty() {
            let compiled = self.compiled.get_or_insert_with(|| Compiled::new(&state)).clone();
            for launch in &state.launching {
                let ask = start::ask(&state, &compiled.schedule, launch);
                owed.push((Question::Launch(launch.start.number), workflow(&launch.workflow_id), ask));
            }
        }
        let waits = !state.buffered.is_empty();
        let watches = waits || (!state.running.is_empty() && state.pauses_on_failure());
        for running in &state.running {
            let (run_id, workflow) = (&running.run_id, workflow(&running.workflow_id));
            if let (Some(ask), Some(stop)) = (start::stop(&state, running), running.stop) {
                let question = Question::Stop { run_id: run_id.clone(), terminate: stop.terminate };
                owed.push((question, workflow.clone(), ask));
            }
            if (waits || !self.describing.is_empty()) && !self.seen_running.contains(run_id) {
                owed.push((Question::Look(run_id.clone()), workflow.clone(), watch(run_id, Duration::ZERO)));
            }
            if watches {
                owed.push((Question::Watch(run_id.clone()), workflow, watch(run_id, WATCH_TIMEOUT)));
            }
        }
        let known: BTreeSet<&Question> = owed.iter().map(|(question, _, _)| question).collect();
        self.asked.retain(|question, attempt| attempt.under_way || known.contains(question));
        owed.retain(|(question, _, _)| {
            let attempt = self.asked.entry(question.clone()).or_default();
            let due = !attempt.under_way && attempt.again_at <= now;
            attempt.under_way |= due;
            due
        });
        owed
    }
}
