//! Routes each request to a run of the workflow, and collects the decisions of one tick into a
//! batch.

mod import;
mod reset;

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use everlog_proto::api::{taskqueue::v1::TaskQueue, workflow::v1::VersioningOverride};
use everlog_state::{
    base::{reject::Reject, shared::Shared},
    entity::entry::Part,
    workflow::{
        apply::apply,
        execution::Execution,
        record::{Change, InternalRecord, Record},
    },
};
use everlog_types::{
    key::RunKey,
    mutant::{self, Mutant},
    time::Time,
};

use super::{
    super::{Call, CallReply, StateReader, actors::Batch, proposer::validate},
    Run, Watcher, Workflow, dedup,
};
use crate::{
    base::context::DecisionContext,
    derived::size,
    workflow::{
        clock_rollback,
        decide::{
            self, Before, child, deliver,
            start::{self, StartDecided},
            update::{self, WithStart},
        },
        leader_state::LeaderState,
        message::{self, Body, Message, MessageKey, Outcome},
        reply::Reply,
        request::{ActivityRef, HistoryPrefix, Request, ResetDraft},
        transaction::{NewRun, Transaction},
        versioning::validate::{check_fields, check_queue, pins_current_version},
    },
};

/// The changes of one batch.
#[derive(Debug, Default)]
pub(in super::super) struct RunChanges {
    /// One for each run.
    list: Vec<Change>,
    /// The state of each run at the start of this batch.
    bases: BTreeMap<Arc<str>, Base>,
    /// The histories that came with the latest [`Request::Prefetched`].
    pub(super) prefetched: Vec<HistoryPrefix>,
    pub(super) draft: Option<Box<ResetDraft>>,
}

impl RunChanges {
    fn get(&self, run_id: &str) -> Option<&Change> {
        self.list.iter().find(|change| *change.run.run_id == *run_id)
    }

    /// The change for a run, created against `version` if there is none yet.
    fn entry(&mut self, run: &RunKey, version: u64) -> &mut Change {
        let position = self.list.iter().position(|change| change.run.run_id == run.run_id);
        let position = position.unwrap_or_else(|| {
            self.list.push(Change {
                run: run.clone(),
                version,
                records: Vec::new(),
                prepared: None,
            });
            self.list.len() - 1
        });
        &mut self.list[position]
    }
}

/// The state of a run before the batch's first request to it.
#[derive(Debug)]
struct Base {
    execution: Shared<Execution>,
    /// The number of the run's batched and soft records that `execution` already includes.
    applied: usize,
}

/// A placeholder for a state that has been moved into a decision.
static PLACEHOLDER: LazyLock<Shared<Execution>> = LazyLock::new(|| Execution::default().into());

/// Whether a reply needs no read index. A dispatched task is fenced by its token, so a stale leader
/// does no harm.
fn needs_no_read_index(reply: &Reply) -> bool {
    matches!(reply, Reply::WorkflowTask(_) | Reply::ActivityTask(..) | Reply::TaskGone)
}

/// Converts rejections that wrote records, which are replies inside the engine, into errors for the
/// caller.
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
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) {
        let had = self.weight.records();
        let outcome = self.decide(workflow, call, request, ctx, reader).transpose();
        if request.is_waited_for() && self.weight.records() > had {
            self.kinds.push(request.kind());
        }

        let (Some(call), Some(outcome)) = (call, outcome) else { return };
        let answer: CallReply = (call, for_caller(outcome));
        let is_immediate =
            self.changes.list.is_empty() && answer.1.as_ref().is_ok_and(needs_no_read_index);
        if is_immediate { self.immediate.push(answer) } else { self.replies.push(answer) }
    }

    fn decide(
        &mut self,
        workflow: &mut Workflow,
        call: Option<Call>,
        request: &Request,
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) -> Result<Option<Reply>, Reject> {
        self.recover(workflow, ctx);

        if let Request::Batched { request, since, since_run_id } = request {
            let run_id = find_run(workflow, named_run(request), reader)?;
            if dedup::is_done_by_batch(workflow, &run_id, request, (*since, since_run_id), reader)?
            {
                return Ok(Some(Reply::Done));
            }
            return self.decide(workflow, call, request, ctx, reader);
        }
        if let Some(reply) = dedup::answer(workflow, request, named_run(request), ctx.now, reader) {
            return Ok(Some(reply));
        }

        check_overrides(workflow, request, reader)?;
        match request {
            Request::Start(start) => {
                let current = current_transaction(workflow, ctx);
                let decided = start::start(ctx, &workflow.key, current, start)?;
                self.take_start(workflow, decided).map(Some)
            }
            Request::SignalWithStart(start) => {
                let current = current_transaction(workflow, ctx);
                let decided = start::signal_with_start(ctx, &workflow.key, current, start)?;
                self.take_start(workflow, decided).map(Some)
            }
            Request::UpdateWithStart { start, update, timeout_ms } => {
                let current = current_transaction(workflow, ctx);
                let call = call.unwrap_or_default();
                let key = &workflow.key;
                match update::with_start(ctx, key, current, call, start, update, *timeout_ms)? {
                    WithStart::Done(reply) => return Ok(Some(Reply::Update(Box::new(reply)))),
                    WithStart::Existing(tx) => {
                        validate_decision(&tx)?;
                        self.accept(workflow, *tx, false);
                    }
                    WithStart::New(decided, answers) => {
                        self.take_start(workflow, *decided)?;
                        self.replies.extend(answers);
                    }
                }
                Ok(None)
            }
            Request::Reset { request, to } => {
                self.reset(workflow, request, to.as_ref(), ctx, reader)
            }
            Request::Import(import) => self.import(workflow, import, ctx, reader).map(Some),
            Request::Discard { run_id } => self.discard(workflow, run_id, ctx, reader).map(Some),
            Request::Read { run_id } => {
                let run_id = find_run(workflow, run_id, reader)?;
                Ok(workflow.state(&run_id).map(Reply::State))
            }
            Request::ReadForReplay { run_id, event_id, is_of_task } => {
                let run_id = find_run(workflow, run_id, reader)?;
                if let Some(run) = workflow.runs.get_mut(&run_id)
                    && let Some(task) = &mut run.leader_state.started
                {
                    task.note_fetch(*event_id, *is_of_task, run.execution.run_time(ctx.now));
                }
                Ok(workflow.state(&run_id).map(Reply::State))
            }
            Request::Watch { run_id, until, timeout_ms } => {
                let run_id = find_run(workflow, run_id, reader)?;
                let deadline = ctx.now + std::time::Duration::from_millis(*timeout_ms);
                let call = call.unwrap_or_default();
                let watcher =
                    Watcher { call, run_id: run_id.clone(), until: until.clone(), deadline };
                if workflow.is_seen(&watcher) {
                    return Ok(workflow.state(&run_id).map(Reply::State));
                }
                workflow.watchers.push(watcher);
                Ok(None)
            }
            Request::Message(message) => self.deliver(workflow, call, message, ctx, reader),
            Request::Wake | Request::Flush => {
                let due_by = if matches!(request, Request::Flush) { Time::NEVER } else { ctx.now };
                // Wake all runs in memory: an old one may be kept for a query or for its retention.
                for run_id in workflow.runs.keys().cloned().collect::<Vec<_>>() {
                    self.decide_run(workflow, &run_id, call.unwrap_or_default(), request, ctx)?;
                    self.flush_soft(workflow, &run_id, due_by);
                }
                Ok(Some(Reply::Done))
            }
            _ => {
                let run_id = find_run(workflow, named_run(request), reader)?;
                self.decide_run(workflow, &run_id, call.unwrap_or_default(), request, ctx)
            }
        }
    }

    fn decide_run(
        &mut self,
        workflow: &mut Workflow,
        run_id: &Arc<str>,
        call: Call,
        request: &Request,
        ctx: &DecisionContext<'_>,
    ) -> Result<Option<Reply>, Reject> {
        let Some(run) = workflow.runs.get_mut(run_id) else {
            return Err(Reject::execution_not_found());
        };
        let may_be_soft = is_soft(request, &run.execution);
        let before = Before::capture(&run.execution, &run.leader_state);

        let mut tx = self.transaction(run_id, run, ctx);
        tx.is_watched = tx.execution.is_running() && !workflow.watchers.is_empty();
        match decide::decide(&mut tx, call, request) {
            Ok(_) if let Some(reason) = decide::exceeded_limit(&tx, &before) => {
                // The decision is discarded, and the run is terminated instead.
                run.execution =
                    if tx.records.is_empty() { tx.execution } else { self.replay(run_id, run) };
                let mut tx = self.transaction(run_id, run, ctx);
                let reply = decide::terminate_over_limit(&mut tx, reason);
                self.accept(workflow, tx, false);
                Ok(Some(reply))
            }
            Ok(reply) => {
                decide::finish_transaction(&mut tx);
                if let Err(reject) = validate_decision(&tx) {
                    run.execution = self.replay(run_id, run);
                    return Err(reject);
                }

                let soft = tx.best_effort
                    || (may_be_soft
                        && matches!(
                            reply,
                            Some(Reply::ActivityTask(..) | Reply::OutcomeRecorded(_))
                        ));
                self.accept(workflow, tx, soft);
                debug_assert!(
                    self.is_replayed(workflow, run_id),
                    "replaying a batch's records gives its states"
                );
                Ok(reply)
            }
            Err(reject) => {
                // A handler must reject before it adds records. If a buggy one did not, discard its
                // changes, which are in no entry.
                let as_it_was =
                    if tx.records.is_empty() { tx.execution } else { self.replay(run_id, run) };
                run.execution = as_it_was;
                Err(reject)
            }
        }
    }

    /// Starts a decision on a scratch copy of the state. Only the first decision of a batch copies;
    /// later ones reuse that copy, so that a thousand requests do not copy a growing state a
    /// thousand times.
    fn transaction<'a>(
        &mut self,
        run_id: &Arc<str>,
        run: &mut Run,
        ctx: &'a DecisionContext<'a>,
    ) -> Transaction<'a> {
        if !self.changes.bases.contains_key(run_id) {
            let applied =
                self.changes.get(run_id).map_or(0, |change| change.records.len()) + run.soft.len();
            self.changes
                .bases
                .insert(run_id.clone(), Base { execution: run.execution.clone(), applied });
        }

        let scratch = std::mem::replace(&mut run.execution, PLACEHOLDER.clone());
        Transaction::new(ctx, scratch, run.leader_state.clone())
    }

    /// Rebuilds the state from the base and the batch's records so far.
    fn replay(&self, run_id: &str, run: &Run) -> Shared<Execution> {
        let Some(base) = self.changes.bases.get(run_id) else { return run.execution.clone() };
        let mut execution = base.execution.clone();
        let change = self.changes.get(run_id);
        let kept = change.map_or(&[][..], |change| &change.records);
        for record in kept.iter().chain(&run.soft).skip(base.applied) {
            apply(&mut execution, record);
        }

        if change.is_some_and(|change| change.version == execution.version) {
            execution.version += 1;
            execution.state_transitions += 1;
        }
        execution
    }

    fn is_replayed(&self, workflow: &Workflow, run_id: &str) -> bool {
        workflow.runs.get(run_id).is_none_or(|run| self.replay(run_id, run) == run.execution)
    }

    /// Finishes the batch: appends the soft records to each change and attaches the resulting
    /// state.
    pub(super) fn seal(&mut self, workflow: &mut Workflow) -> Option<Part> {
        for change in &mut self.changes.list {
            let run =
                workflow.runs.get_mut(&change.run.run_id).expect("a changed run stays in memory");
            self.weight.add(&run.soft);
            change.records.append(&mut run.soft);
            run.soft_since = None;
            change.prepared = Some(run.execution.arc());
        }

        if mutant::is(Mutant::ReplyBeforeCommit)
            || (mutant::is(Mutant::ReadWithoutBarrier) && self.changes.list.is_empty())
        {
            self.immediate.append(&mut self.replies);
        }

        let changes = std::mem::take(&mut self.changes.list);
        (!changes.is_empty()).then_some(Part::Workflow(changes))
    }

    /// Handles a message from another entity, after checking whether it is a duplicate.
    fn deliver(
        &mut self,
        workflow: &mut Workflow,
        call: Option<Call>,
        message: &Message,
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) -> Result<Option<Reply>, Reject> {
        let outcome = |outcome| Ok(Some(Reply::Message(outcome)));
        if let Body::StartChild(start) = &message.body {
            let is_there = workflow.load(&start.run_id, reader).is_some();
            if is_there && !mutant::is(Mutant::ChildStartedTwice) {
                return outcome(Outcome::Started { run_id: start.run_id.clone() });
            }
            if let Some(given) = &start.request.versioning_override
                && check_new_override(workflow, given, start.request.task_queue.as_ref(), reader)
                    .is_err()
            {
                return outcome(Outcome::Failed { cause: child::INVALID_OVERRIDE });
            }

            let current = current_transaction(workflow, ctx);
            return match start::start_child(ctx, &workflow.key, current, message, start) {
                Ok(decided) => self.take_start(workflow, decided).map(Some),
                Err(reject) => {
                    deliver::permanent_outcome(message, &reject).map_or(Err(reject), outcome)
                }
            };
        }

        if let Body::HasChildClosed { first_run_id } = &message.body {
            return outcome(reset::end_of_chain(
                workflow,
                first_run_id,
                &self.changes.prefetched,
                reader,
            )?);
        }

        let is_external = matches!(message.body, Body::Signal { .. } | Body::Cancel { .. });
        if is_external && message.from.workflow == workflow.key {
            return outcome(deliver::unreachable(message));
        }

        let current = workflow.current.as_ref().and_then(|current| workflow.runs.get(current));
        let is_for_current = current.is_some_and(|run| has_taken_over(&run.execution, message));
        let run_id =
            match find_run(workflow, if is_for_current { "" } else { &message.to_run }, reader) {
                Ok(run_id)
                    if message.sending_child().is_some()
                        || matches!(message.body, Body::NexusCompletion(_)) =>
                {
                    reset::successor(workflow, run_id, reader)
                }
                Ok(run_id) => run_id,
                Err(Reject::NotFound(_)) => return outcome(deliver::unreachable(message)),
                Err(reject) => return Err(reject),
            };

        if dedup::is_duplicate(workflow, &run_id, message, reader) {
            return outcome(Outcome::Done);
        }
        let request = Request::Message(Box::new(message.clone()));
        self.decide_run(workflow, &run_id, call.unwrap_or_default(), &request, ctx)
    }

    /// Adds the run's soft records to the batch if they are due by this time.
    fn flush_soft(&mut self, workflow: &mut Workflow, run_id: &Arc<str>, due_by: Time) {
        let Some(run) = workflow.runs.get_mut(run_id) else { return };
        if run.soft_until().is_some_and(|until| until <= due_by) {
            let execution = run.execution.clone();
            let leader_state = run.leader_state.clone();
            self.keep(workflow, execution, leader_state, Vec::new());
        }
    }

    /// Repairs what a former leader left: a timestamp in the future, and events that an older build
    /// has buffered without a record of the started task, which are flushed.
    fn recover(&mut self, workflow: &mut Workflow, ctx: &DecisionContext<'_>) {
        // A task from the future ends first, because its events would undo the repair.
        let current = workflow.current.as_ref().and_then(|current| workflow.runs.get(current));
        let is_task_ahead = current.is_some_and(|run| {
            let now = run.execution.run_time(ctx.now);
            let started = run.leader_state.started.as_ref();
            started.is_some_and(|task| clock_rollback::is_ahead(task.time, now))
        });
        if is_task_ahead && let Some(mut tx) = current_transaction(workflow, ctx) {
            decide::workflow_task::wake(&mut tx);
            decide::workflow_task::schedule_if_needed(&mut tx);
            decide::workflow_task::record_start(&mut tx);
            self.accept(workflow, tx, false);
        }

        let current = workflow.current.as_ref().and_then(|current| workflow.runs.get(current));
        let is_ahead = current.is_some_and(|run| {
            clock_rollback::is_ahead(run.execution.wall_time(run.execution.latest), ctx.now)
        });
        if is_ahead && let Some(mut tx) = current_transaction(workflow, ctx) {
            tx.record(InternalRecord::ClockRolledBack(tx.now()));
            self.accept(workflow, tx, false);
        }

        let Some(run) = workflow.current.as_ref().and_then(|current| workflow.runs.get(current))
        else {
            return;
        };
        let is_left_over =
            !run.execution.tasks.buffered.is_empty() && run.leader_state.started.is_none();
        if is_left_over && let Some(mut tx) = current_transaction(workflow, ctx) {
            tx.flush_buffer();
            decide::workflow_task::schedule_if_needed(&mut tx);
            self.accept(workflow, tx, false);
        }
    }

    fn take_start(
        &mut self,
        workflow: &mut Workflow,
        decided: StartDecided<'_>,
    ) -> Result<Reply, Reject> {
        let StartDecided { mut current, new, reply } = decided;

        // Both runs are validated before either is accepted, so that a rejection changes nothing.
        if let Some(tx) = &mut current {
            decide::finish_transaction(tx);
            validate_decision(tx)?;
        }
        validate(new.as_ref().map_or(&[][..], |new| &new.records[..]))?;

        if let Some(tx) = current {
            self.accept(workflow, tx, false);
        }
        if let Some(new) = new {
            self.begin(workflow, new);
        }
        Ok(reply)
    }

    /// Accepts a decision: keeps its state, records and replies.
    fn accept(&mut self, workflow: &mut Workflow, tx: Transaction<'_>, soft: bool) {
        let Transaction { execution, leader_state, records, answers, successor, ctx, .. } = tx;
        self.replies.extend(answers);

        if records.is_empty() || soft {
            let run_id = execution.key().run_id.clone();
            debug_assert!(workflow.runs.contains_key(&run_id), "a deciding run is in memory");
            if let Some(run) = workflow.runs.get_mut(&run_id) {
                run.leader_state = leader_state;
                run.execution = execution;
                if !records.is_empty() {
                    run.soft.extend(records);
                    run.soft_since.get_or_insert(ctx.now);
                }
            }
        } else {
            self.keep(workflow, execution, leader_state, records);
        }

        if let Some(new) = successor {
            self.begin(workflow, *new);
        }
    }

    fn begin(&mut self, workflow: &mut Workflow, mut new: NewRun) {
        let run_id = new.execution.key().run_id.clone();
        // The old run closes in this entry, and then need not stay in memory.
        if let Some(previous) = workflow.current.replace(run_id.clone()) {
            let follows = Record::Internal(InternalRecord::Follows(previous.to_string()));
            apply(&mut new.execution, &follows);
            new.records.push(follows);
        }

        workflow.runs.insert(run_id, Run::new(PLACEHOLDER.clone(), LeaderState::default()));
        self.keep(workflow, new.execution, new.leader_state, new.records);
    }

    /// Adds records to the run's change in this batch, and makes `execution` the state for the next
    /// decision.
    fn keep(
        &mut self,
        workflow: &mut Workflow,
        mut execution: Shared<Execution>,
        leader_state: LeaderState,
        records: Vec<Record>,
    ) {
        let key = execution.key().clone();
        debug_assert!(workflow.runs.contains_key(&key.run_id), "a deciding run is in memory");
        let Some(run) = workflow.runs.get_mut(&key.run_id) else { return };
        let before =
            self.changes.bases.get(&key.run_id).map_or(&run.execution, |base| &base.execution);
        self.weigh_run(&key.run_id, size::output_bytes(before, &execution));

        let change = self.changes.entry(&key, execution.version);
        let added = change.records.len();
        change.records.append(&mut run.soft);
        run.soft_since = None;
        change.records.extend(records);
        self.weight.add(&change.records[added..]);

        // The version advances once for each batch.
        if execution.version == change.version {
            execution.version += 1;
            execution.state_transitions += 1;
        }
        run.execution = execution;
        run.leader_state = leader_state;
    }
}

/// Whether a message between parent and child, or the completion of a Nexus operation, belongs to
/// this run, whichever run id the sender used.
fn has_taken_over(execution: &Execution, message: &Message) -> bool {
    if let Body::NexusCompletion(completion) = &message.body {
        let has = |id, request_id| execution.nexus.operation(id, request_id).is_some();
        return completion
            .operation
            .as_ref()
            .is_some_and(|of| has(of.scheduled_event_id, of.request_id.as_str()));
    }

    let is_parent = |(id, first_run_id): (i64, &str)| {
        let child = execution.children.get(&id);
        execution.is_running()
            && child
                .is_some_and(|child| message::first_run_id(execution, id, child) == first_run_id)
    };
    message.is_for_chain_of(execution) || message.sending_child().is_some_and(is_parent)
}

/// Validates the versioning overrides of a request, whether it comes from a client, a batch or a
/// schedule.
fn check_overrides(
    workflow: &mut Workflow,
    request: &Request,
    reader: &dyn StateReader,
) -> Result<(), Reject> {
    for given in request.versioning_overrides() {
        let of_new_run =
            |queue: Option<&TaskQueue>| check_new_override(workflow, given, queue, reader);
        let (execution, is_reset) = match request.inner() {
            Request::Start(start) => return of_new_run(start.task_queue.as_ref()),
            Request::SignalWithStart(start) => return of_new_run(start.task_queue.as_ref()),
            Request::UpdateWithStart { start, .. } => {
                return of_new_run(start.task_queue.as_ref())
                    .map_err(|reject| Reject::StartRejected(Box::new(reject)));
            }
            Request::UpdateOptions(update) if !pins_current_version(given) => {
                (&update.workflow_execution, false)
            }
            Request::Reset { request, .. } => (&request.workflow_execution, true),
            // A child's override is checked once its start is known not to be a duplicate.
            _ => return Ok(()),
        };

        check_fields(given).map_err(Reject::InvalidArgument)?;
        let run_id = find_run(workflow, execution.as_ref().map_or("", |it| &it.run_id), reader)?;
        if let Some(run) =
            workflow.runs.get(&run_id).filter(|run| is_reset || run.execution.is_running())
        {
            check_queue(given, run.execution.task_queue(), |version, queue| {
                reader.has_queue(&workflow.key.namespace_id, version, queue)
            })?;
        }
    }
    Ok(())
}

/// Validates the override with which a run is to start on a task queue.
fn check_new_override(
    workflow: &Workflow,
    given: &VersioningOverride,
    queue: Option<&TaskQueue>,
    reader: &dyn StateReader,
) -> Result<(), Reject> {
    check_fields(given).map_err(Reject::InvalidArgument)?;
    let queue = queue.map_or("", |queue| &queue.name);
    check_queue(given, queue, |version, queue| {
        reader.has_queue(&workflow.key.namespace_id, version, queue)
    })
}

/// Validates the records of a decision, including those of a successor run.
fn validate_decision(tx: &Transaction<'_>) -> Result<(), Reject> {
    validate(&tx.records)?;
    validate(tx.successor.as_ref().map_or(&[][..], |new| &new.records[..]))
}

fn current_transaction<'a>(
    workflow: &Workflow,
    ctx: &'a DecisionContext<'a>,
) -> Option<Transaction<'a>> {
    let run = workflow.runs.get(workflow.current.as_ref()?)?;
    if run.execution.deleted {
        return None;
    }
    Some(Transaction::new(ctx, run.execution.clone(), run.leader_state.clone()))
}

/// Whether a request's records are soft: they may be lost with the leader, because the work is then
/// repeated. This holds for the start of an attempt, unless it must not run twice, and for the
/// acknowledgement of some messages.
fn is_soft(request: &Request, execution: &Execution) -> bool {
    match request {
        Request::StartActivityTask(take) => {
            execution.activities.get(&take.scheduled_event_id).is_some_and(|activity| {
                mutant::is(Mutant::OnceNotDurable)
                    || !decide::activity::must_be_durable_before_dispatch(activity)
            })
        }
        Request::Delivered { key: MessageKey::ChildOfClosed(_) | MessageKey::Parent, .. } => true,
        _ => false,
    }
}

/// Loads the run that a request names. An empty id means the current run.
fn find_run(
    workflow: &mut Workflow,
    run_id: &str,
    reader: &dyn StateReader,
) -> Result<Arc<str>, Reject> {
    let workflow_id = workflow.key.workflow_id.clone();
    let wanted: Arc<str> = match &workflow.current {
        Some(current) if run_id.is_empty() || **current == *run_id => current.clone(),
        None if run_id.is_empty() => return Err(Reject::workflow_not_found(&workflow_id)),
        _ => run_id.into(),
    };

    match workflow.load(&wanted, reader) {
        Some(run) if !run.execution.deleted => Ok(wanted),
        _ if run_id.is_empty() => Err(Reject::workflow_not_found(&workflow_id)),
        _ => Err(Reject::run_not_found(&workflow_id, run_id)),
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
        // With a first execution run id, the request targets the current run of that chain.
        Request::Cancel(request) if request.first_execution_run_id.is_empty() => {
            run_of(&request.workflow_execution)
        }
        Request::Terminate(request) if request.first_execution_run_id.is_empty() => {
            run_of(&request.workflow_execution)
        }
        Request::Delete { run_id }
        | Request::Purge { run_id }
        | Request::Expire { run_id }
        | Request::EndArchival { run_id, .. }
        | Request::EndArchivedDeletion { run_id }
        | Request::Query { run_id, .. }
        | Request::Replay { run_id, .. }
        | Request::PollUpdate { run_id, .. }
        | Request::ResetSticky { run_id }
        | Request::Delivered { run_id, .. }
        | Request::NoPoller { run_id, .. } => run_id,
        Request::PauseActivity(request) => run_of(&request.execution),
        Request::UnpauseActivity(request) => run_of(&request.execution),
        Request::ResetActivity(request) => run_of(&request.execution),
        Request::UpdateActivityOptions(request) => run_of(&request.execution),
        Request::UpdateOptions(request) => run_of(&request.workflow_execution),
        Request::Once { request, .. } => named_run(request),
        Request::Reset { request, .. } => run_of(&request.workflow_execution),
        Request::PauseWorkflow(request) => &request.run_id,
        Request::UnpauseWorkflow(request) => &request.run_id,
        Request::EndLease(request, _) => &request.run_id,
        Request::StartWorkflowTask(take) => &take.run_id,
        Request::StartActivityTask(take) => &take.run_id,
        Request::StartQueryTask(take) => &take.run_id,
        Request::CompleteWorkflowTask { token, .. }
        | Request::CompletionTooLarge { token, .. }
        | Request::FailWorkflowTask { token, .. }
        | Request::ReturnTask(token)
        | Request::AnswerQuery { token, .. } => &token.run.run_id,
        Request::CompleteActivity { reference, .. }
        | Request::FailActivity { reference, .. }
        | Request::CancelActivity { reference, .. }
        | Request::HeartbeatActivity { reference, .. } => activity(reference),
        Request::Cancel(..)
        | Request::Terminate(..)
        | Request::Start(..)
        | Request::SignalWithStart(..)
        | Request::Read { .. }
        | Request::ReadForReplay { .. }
        | Request::Watch { .. }
        | Request::Import(..)
        | Request::Discard { .. }
        | Request::UpdateWithStart { .. }
        | Request::Message(..)
        | Request::Wake
        | Request::Flush
        | Request::Prefetched { .. }
        | Request::Batched { .. } => "",
    }
}
