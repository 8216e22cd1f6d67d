//! Requests to a workflow: which run each is for, and what one turn makes of all of them.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use super::{
    super::{Answer, Call, World, actors::Batch, proposer::prove},
    Run, Watcher, Workflow, repeated, reset,
};
use crate::{
    base::{
        key::RunKey,
        mutant::{self, Bug},
        reject::Reject,
        shared::Shared,
        stamp::Stamp,
        time::Time,
    },
    entity::entry::Part,
    workflow::{
        apply::evolve,
        decide::{
            self, Before, deliver,
            start::{self, StartDecided},
            update::{self, WithStart},
        },
        execution::Execution,
        message::{self, Body, Entity, Message, Outcome},
        record::{Change, InternalRecord, Record},
        reply::Reply,
        request::{ActivityRef, Request},
        run_rows, set_back,
        turn::{NewRun, Turn},
        volatile::Volatile,
    },
};

/// The changes of one turn.
#[derive(Debug, Default)]
pub(in super::super) struct RunChanges {
    /// One for each run.
    list: Vec<Change>,
    /// The states that this batch began with.
    bases: BTreeMap<Arc<str>, Base>,
}

impl RunChanges {
    pub(super) fn get(&self, run_id: &str) -> Option<&Change> {
        self.list.iter().find(|change| *change.run.run_id == *run_id)
    }

    /// The change of a run, which follows a version of its state.
    fn entry(&mut self, run: &RunKey, version: u64) -> &mut Change {
        let position = self.list.iter().position(|change| change.run.run_id == run.run_id);
        let position = position.unwrap_or_else(|| {
            self.list.push(Change { run: run.clone(), version, records: Vec::new(), prepared: None });
            self.list.len() - 1
        });
        &mut self.list[position]
    }
}

/// A run before a batch's first request to it.
#[derive(Debug)]
struct Base {
    execution: Shared<Execution>,
    /// So many of the run's records, kept for the change or waiting for one, are folded already.
    folded: usize,
}

/// Stands in for a state that is being decided on.
static LENT: LazyLock<Shared<Execution>> = LazyLock::new(|| Execution::default().into());

/// A task that is handed out is guarded by its token: no barrier makes it safer.
fn tells_nothing_new(reply: &Reply) -> bool {
    matches!(reply, Reply::WorkflowTask(_) | Reply::ActivityTask(_) | Reply::TaskGone)
}

/// A rejection whose reasons were written down is an answer of the engine, and an error for the caller.
fn for_caller(outcome: Result<Reply, Reject>) -> Result<Reply, Reject> {
    match outcome? {
        Reply::Rejected(reject) => Err(reject),
        Reply::HeartbeatTimedOut => Err(Reject::NotFound("workflow task heartbeat timeout".into())),
        reply => Ok(reply),
    }
}

impl Batch<RunChanges> {
    pub(super) fn decide_request(
        &mut self,
        workflow: &mut Workflow,
        call: Option<Call>,
        request: &Request,
        stamp: &Stamp<'_>,
        world: &dyn World,
    ) {
        let had = self.weight.records();
        let outcome = self.decide(workflow, call, request, stamp, world).transpose();
        if request.is_waited_for() && self.weight.records() > had {
            self.kinds.push(request.kind());
        }
        let (Some(call), Some(outcome)) = (call, outcome) else { return };
        let answer: Answer = (call, for_caller(outcome));
        let is_at_once = self.changes.list.is_empty() && answer.1.as_ref().is_ok_and(tells_nothing_new);
        if is_at_once { self.at_once.push(answer) } else { self.replies.push(answer) }
    }

    fn decide(
        &mut self,
        workflow: &mut Workflow,
        call: Option<Call>,
        request: &Request,
        stamp: &Stamp<'_>,
        world: &dyn World,
    ) -> Result<Option<Reply>, Reject> {
        self.recover(workflow, stamp);
        if let Some(reply) = repeated::answer(workflow, request, stamp.now, world) {
            return Ok(Some(reply));
        }
        match request {
            Request::Start(start) => {
                let current = current_turn(workflow, stamp);
                let decided = start::start(stamp, &workflow.key, current, start)?;
                self.take_start(workflow, decided).map(Some)
            }
            Request::SignalWithStart(start) => {
                let current = current_turn(workflow, stamp);
                let decided = start::signal_with_start(stamp, &workflow.key, current, start)?;
                self.take_start(workflow, decided).map(Some)
            }
            Request::UpdateWithStart { start, update, timeout_ms } => {
                let (current, call) = (current_turn(workflow, stamp), call.unwrap_or_default());
                let key = &workflow.key;
                match update::with_start(stamp, key, current, call, start, update, *timeout_ms)? {
                    WithStart::Done(reply) => return Ok(Some(Reply::Update(Box::new(reply)))),
                    WithStart::Existing(turn) => {
                        prove_turn(&turn)?;
                        self.take(workflow, *turn, false);
                    }
                    WithStart::New(decided, answers) => {
                        self.take_start(workflow, *decided)?;
                        self.replies.extend(answers);
                    }
                }
                Ok(None)
            }
            Request::Reset { request, to } => self.reset(workflow, request, to.as_ref(), stamp, world),
            Request::Import(import) => self.import(workflow, import, stamp, world).map(Some),
            Request::Read { run_id } => {
                let run_id = find_run(workflow, run_id, world)?;
                Ok(workflow.state(&run_id).map(Reply::State))
            }
            Request::Watch { run_id, until, timeout_ms } => {
                let run_id = find_run(workflow, run_id, world)?;
                let deadline = stamp.now + std::time::Duration::from_millis(*timeout_ms);
                let call = call.unwrap_or_default();
                let watcher = Watcher { call, run_id: run_id.clone(), until: until.clone(), deadline };
                if workflow.is_seen(&watcher) {
                    return Ok(workflow.state(&run_id).map(Reply::State));
                }
                workflow.watchers.push(watcher);
                Ok(None)
            }
            Request::Message(message) => self.deliver(workflow, call, message, stamp, world),
            Request::Wake => {
                // All runs in memory: an old one may be kept for a query or for its retention.
                for run_id in workflow.runs.keys().cloned().collect::<Vec<_>>() {
                    self.decide_run(workflow, &run_id, call.unwrap_or_default(), request, stamp)?;
                    self.harden(workflow, &run_id, stamp.now);
                }
                Ok(Some(Reply::Done))
            }
            _ => {
                let run_id = find_run(workflow, named_run(request), world)?;
                self.decide_run(workflow, &run_id, call.unwrap_or_default(), request, stamp)
            }
        }
    }

    fn decide_run(
        &mut self,
        workflow: &mut Workflow,
        run_id: &Arc<str>,
        call: Call,
        request: &Request,
        stamp: &Stamp<'_>,
    ) -> Result<Option<Reply>, Reject> {
        let Some(run) = workflow.runs.get_mut(run_id) else { return Err(Reject::execution_not_found()) };
        let may_be_soft = is_soft(request, &run.execution);
        let before = Before::capture(&run.execution, &run.volatile);
        let mut turn = self.turn(run_id, run, stamp);
        match decide::decide(&mut turn, call, request) {
            Ok(_) if let Some(reason) = decide::outgrown(&turn, &before) => {
                run.execution =
                    if turn.records.is_empty() { turn.execution } else { self.replay(run_id, run) };
                let mut turn = self.turn(run_id, run, stamp);
                let reply = decide::end_outgrown(&mut turn, reason);
                self.take(workflow, turn, false);
                Ok(Some(reply))
            }
            Ok(reply) => {
                decide::settle(&mut turn);
                if let Err(reject) = prove_turn(&turn) {
                    run.execution = self.replay(run_id, run);
                    return Err(reject);
                }
                let soft = turn.soft
                    || (may_be_soft && matches!(reply, Some(Reply::ActivityTask(_) | Reply::Noted(_))));
                self.take(workflow, turn, soft);
                debug_assert!(self.is_replayed(workflow, run_id), "a batch's facts make its states");
                Ok(reply)
            }
            Err(reject) => {
                // A verb rejects before it adds anything. One that does not is a bug, and must not leave
                // behind what is in no entry.
                let as_it_was =
                    if turn.records.is_empty() { turn.execution } else { self.replay(run_id, run) };
                run.execution = as_it_was;
                Err(reject)
            }
        }
    }

    /// A scratch copy to decide on. The batch's first is a copy indeed; those that follow go on with it, so
    /// that a thousand requests in one batch do not copy a growing state a thousand times.
    fn turn<'a>(&mut self, run_id: &Arc<str>, run: &mut Run, stamp: &'a Stamp<'a>) -> Turn<'a> {
        if !self.changes.bases.contains_key(run_id) {
            let folded = self.changes.get(run_id).map_or(0, |change| change.records.len()) + run.soft.len();
            self.changes.bases.insert(run_id.clone(), Base { execution: run.execution.clone(), folded });
        }
        let lent = std::mem::replace(&mut run.execution, LENT.clone());
        Turn::new(stamp, lent, run.volatile.clone())
    }

    /// The state as this batch's records have it so far.
    fn replay(&self, run_id: &str, run: &Run) -> Shared<Execution> {
        let Some(base) = self.changes.bases.get(run_id) else { return run.execution.clone() };
        let mut execution = base.execution.clone();
        let change = self.changes.get(run_id);
        let kept = change.map_or(&[][..], |change| &change.records);
        kept.iter().chain(&run.soft).skip(base.folded).for_each(|record| evolve(&mut execution, record));
        if change.is_some_and(|change| change.version == execution.version) {
            execution.version += 1;
            execution.state_transitions += 1;
        }
        execution
    }

    fn is_replayed(&self, workflow: &Workflow, run_id: &str) -> bool {
        workflow.runs.get(run_id).is_none_or(|run| self.replay(run_id, run) == run.execution)
    }

    /// Gives each change the state that it leads to. Records that waited travel with it.
    pub(super) fn seal(&mut self, workflow: &mut Workflow) -> Option<Part> {
        for change in &mut self.changes.list {
            let Some(run) = workflow.runs.get_mut(&change.run.run_id) else { continue };
            self.weight.add(&run.soft);
            change.records.append(&mut run.soft);
            run.soft_since = None;
            change.prepared = Some(run.execution.arc());
        }
        if mutant::is(Bug::ReplyBeforeCommit)
            || (mutant::is(Bug::ReadWithoutBarrier) && self.changes.list.is_empty())
        {
            self.at_once.append(&mut self.replies);
        }
        let changes = std::mem::take(&mut self.changes.list);
        (!changes.is_empty()).then_some(Part::Workflow(changes))
    }

    /// A message of another workflow. What only a repetition of it can tell is found out first.
    fn deliver(
        &mut self,
        workflow: &mut Workflow,
        call: Option<Call>,
        message: &Message,
        stamp: &Stamp<'_>,
        world: &dyn World,
    ) -> Result<Option<Reply>, Reject> {
        let outcome = |outcome| Ok(Some(Reply::Message(outcome)));
        if let Body::StartChild(start) = &message.body {
            let is_there = workflow.load(&start.run_id, world).is_some();
            if is_there && !mutant::is(Bug::ChildStartedTwice) {
                return outcome(Outcome::Started { run_id: start.run_id.clone() });
            }
            let current = current_turn(workflow, stamp);
            return match start::start_child(stamp, &workflow.key, current, message, start) {
                Ok(decided) => self.take_start(workflow, decided).map(Some),
                Err(reject) => deliver::lasting(message, &reject).map_or(Err(reject), outcome),
            };
        }
        if let Body::HasChildClosed { first_run_id } = &message.body {
            return outcome(reset::end_of_chain(workflow, first_run_id, world));
        }
        let is_external = matches!(message.body, Body::Signal { .. } | Body::Cancel { .. });
        if is_external && message.from.workflow == workflow.key {
            return outcome(deliver::unreachable(message));
        }
        let current = workflow.current.as_ref().and_then(|current| workflow.runs.get(current));
        let is_for_current = current.is_some_and(|run| has_taken_over(&run.execution, message));
        let run_id = match find_run(workflow, if is_for_current { "" } else { &message.to_run }, world) {
            Ok(run_id) if message.sending_child().is_some() => reset::successor(workflow, run_id, world),
            Ok(run_id) => run_id,
            Err(Reject::NotFound(_)) => return outcome(deliver::unreachable(message)),
            Err(reject) => return Err(reject),
        };
        if repeated::was_heard(workflow, &run_id, message, world) {
            return outcome(Outcome::Done);
        }
        let request = Request::Message(Box::new(message.clone()));
        self.decide_run(workflow, &run_id, call.unwrap_or_default(), &request, stamp)
    }

    /// Records that waited for a change to travel with have waited long enough.
    fn harden(&mut self, workflow: &mut Workflow, run_id: &Arc<str>, now: Time) {
        let Some(run) = workflow.runs.get_mut(run_id) else { return };
        let late = run.soft_until().is_some_and(|until| until <= now);
        if late {
            let (execution, volatile) = (run.execution.clone(), run.volatile.clone());
            self.keep(workflow, execution, volatile, Vec::new());
        }
    }

    /// What a former leader left behind: a time that has not come yet, and events that were buffered for a task that
    /// nobody holds any more, which get their ids.
    fn recover(&mut self, workflow: &mut Workflow, stamp: &Stamp<'_>) {
        let current = workflow.current.as_ref().and_then(|current| workflow.runs.get(current));
        if current
            .is_some_and(|run| set_back::is_ahead(run.execution.world_time(run.execution.latest), stamp.now))
            && let Some(mut turn) = current_turn(workflow, stamp)
        {
            turn.record(InternalRecord::SetBack(turn.now()));
            self.take(workflow, turn, false);
        }
        let Some(run) = workflow.current.as_ref().and_then(|current| workflow.runs.get(current)) else {
            return;
        };
        let is_left_over = !run.execution.tasks.buffered.is_empty() && run.volatile.started.is_none();
        if is_left_over && let Some(mut turn) = current_turn(workflow, stamp) {
            turn.flush_buffer();
            decide::workflow_task::schedule_if_needed(&mut turn);
            self.take(workflow, turn, false);
        }
    }

    fn take_start(&mut self, workflow: &mut Workflow, decided: StartDecided<'_>) -> Result<Reply, Reject> {
        let StartDecided { mut current, new, reply } = decided;
        if let Some(turn) = &mut current {
            decide::settle(turn);
            prove_turn(turn)?;
        }
        prove(new.as_ref().map_or(&[][..], |new| &new.records[..]))?;
        if let Some(turn) = current {
            self.take(workflow, turn, false);
        }
        if let Some(new) = new {
            self.begin(workflow, new);
        }
        Ok(reply)
    }

    /// Takes over what a turn decided.
    pub(super) fn take(&mut self, workflow: &mut Workflow, turn: Turn<'_>, soft: bool) {
        let Turn { execution, volatile, records, answers, successor, stamp, .. } = turn;
        self.replies.extend(answers);
        if records.is_empty() || soft {
            let run_id = execution.key().run_id.clone();
            if let Some(run) = workflow.runs.get_mut(&run_id) {
                run.volatile = volatile;
                run.execution = execution;
                if !records.is_empty() {
                    run.soft.extend(records);
                    run.soft_since.get_or_insert(stamp.now);
                }
            }
        } else {
            self.keep(workflow, execution, volatile, records);
        }
        if let Some(new) = successor {
            self.begin(workflow, *new);
        }
    }

    pub(super) fn begin(&mut self, workflow: &mut Workflow, mut new: NewRun) {
        let run_id = new.execution.key().run_id.clone();
        // The old run closes in this entry, and nothing of it is needed beyond the tables.
        if let Some(previous) = workflow.current.replace(run_id.clone()) {
            let follows = Record::Internal(InternalRecord::Follows(previous.to_string()));
            evolve(&mut new.execution, &follows);
            new.records.push(follows);
        }
        workflow.runs.insert(run_id, Run::new(LENT.clone(), Volatile::default()));
        self.keep(workflow, new.execution, new.volatile, new.records);
    }

    /// Adds records to the run's change of this batch, and makes the state the one to decide on next.
    pub(super) fn keep(
        &mut self,
        workflow: &mut Workflow,
        mut execution: Shared<Execution>,
        volatile: Volatile,
        records: Vec<Record>,
    ) {
        let key = execution.key().clone();
        let Some(run) = workflow.runs.get_mut(&key.run_id) else { return };
        let before = self.changes.bases.get(&key.run_id).map_or(&run.execution, |base| &base.execution);
        self.weigh_run(&key.run_id, run_rows::output_bytes(before, &execution));
        let change = self.changes.entry(&key, execution.version);
        let added = change.records.len();
        change.records.append(&mut run.soft);
        run.soft_since = None;
        change.records.extend(records);
        self.weight.add(&change.records[added..]);
        if execution.version == change.version {
            execution.version += 1;
            execution.state_transitions += 1;
        }
        run.execution = execution;
        run.volatile = volatile;
    }
}

/// Whether a message between parent and child is for this run, whichever run of its workflow the sender knows.
fn has_taken_over(execution: &Execution, message: &Message) -> bool {
    let is_parent = |(id, first_run_id): (i64, &str)| {
        let child = execution.children.get(&id).filter(|_| execution.is_running());
        child.is_some_and(|child| message::first_run_id(execution, id, child) == first_run_id)
    };
    message.is_for_chain_of(execution) || message.sending_child().is_some_and(is_parent)
}

/// Proves that what was decided of a run, and of the one that follows it, can be in the log.
fn prove_turn(turn: &Turn<'_>) -> Result<(), Reject> {
    prove(&turn.records)?;
    prove(turn.successor.as_ref().map_or(&[][..], |new| &new.records[..]))
}

pub(super) fn current_turn<'a>(workflow: &Workflow, stamp: &'a Stamp<'a>) -> Option<Turn<'a>> {
    let run = workflow.runs.get(workflow.current.as_ref()?)?;
    if run.execution.deleted {
        return None;
    }
    Some(Turn::new(stamp, run.execution.clone(), run.volatile.clone()))
}

/// What may be lost with its leader, since it is then done again: the start of an activity, unless it must
/// happen at most once, and the note that a message has been heard.
fn is_soft(request: &Request, execution: &Execution) -> bool {
    match request {
        Request::TakeActivityTask(take) => {
            execution.activities.get(&take.scheduled_event_id).is_some_and(|activity| {
                mutant::is(Bug::OnceNotDurable)
                    || !decide::activity::must_be_durable_before_dispatch(activity)
            })
        }
        Request::Delivered { entity: Entity::ChildOfClosed(_) | Entity::Parent, .. } => true,
        _ => false,
    }
}

/// The run that a request names; empty means the current one.
pub(super) fn find_run(workflow: &mut Workflow, run_id: &str, world: &dyn World) -> Result<Arc<str>, Reject> {
    let workflow_id = workflow.key.workflow_id.clone();
    let wanted: Arc<str> = match (run_id.is_empty(), &workflow.current) {
        (false, _) => run_id.into(),
        (true, Some(current)) => current.clone(),
        (true, None) => return Err(Reject::workflow_not_found(&workflow_id)),
    };
    match workflow.load(&wanted, world) {
        Some(run) if !run.execution.deleted => Ok(wanted),
        _ if run_id.is_empty() => Err(Reject::workflow_not_found(&workflow_id)),
        _ => Err(Reject::NotFound(format!(
            "workflow execution not found for workflow ID {workflow_id:?} and run ID {run_id:?}"
        ))),
    }
}

fn named_run(request: &Request) -> &str {
    fn run_of(execution: &Option<everlog_proto::api::common::v1::WorkflowExecution>) -> &str {
        execution.as_ref().map_or("", |execution| &execution.run_id)
    }
    fn activity(reference: &ActivityRef) -> &str {
        match reference {
            ActivityRef::Token(token) => &token.run.run_id,
            ActivityRef::Id { run_id, .. } => run_id,
        }
    }
    match request {
        Request::Signal(request) => run_of(&request.workflow_execution),
        Request::Update { request, .. } => run_of(&request.workflow_execution),
        // A caller who names the first run of a chain means whichever run of it is current.
        Request::Cancel(request) if request.first_execution_run_id.is_empty() => {
            run_of(&request.workflow_execution)
        }
        Request::Terminate(request) if request.first_execution_run_id.is_empty() => {
            run_of(&request.workflow_execution)
        }
        Request::Delete { run_id }
        | Request::Query { run_id, .. }
        | Request::PollUpdate { run_id, .. }
        | Request::ResetSticky { run_id }
        | Request::Delivered { run_id, .. }
        | Request::NoPoller { run_id, .. } => run_id,
        Request::PauseActivity(request) => run_of(&request.execution),
        Request::UnpauseActivity(request) => run_of(&request.execution),
        Request::ResetActivity(request) => run_of(&request.execution),
        Request::UpdateActivityOptions(request) => run_of(&request.execution),
        Request::UpdateOptions(request) => run_of(&request.workflow_execution),
        Request::PauseWorkflow(request) => &request.run_id,
        Request::UnpauseWorkflow(request) => &request.run_id,
        Request::TakeWorkflowTask(take) => &take.run_id,
        Request::TakeActivityTask(take) => &take.run_id,
        Request::TakeQuery(take) => &take.run_id,
        Request::CompleteWorkflowTask { token, .. }
        | Request::FailWorkflowTask { token, .. }
        | Request::ReturnTask(token)
        | Request::AnswerQuery { token, .. } => &token.run.run_id,
        Request::CompleteActivity { reference, .. }
        | Request::FailActivity { reference, .. }
        | Request::CancelActivity { reference, .. }
        | Request::HeartbeatActivity { reference, .. } => activity(reference),
        _ => "",
    }
}
