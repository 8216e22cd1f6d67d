//! The state machine of one workflow run: applies history events, polls the workflow's future,
//! collects its commands.

mod carry_over;
mod rewind;
mod updates;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use everlog_proto::api::common::v1::{Payload, Payloads};
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::update::v1::Request;
use serde_json::json;

use self::carry_over::{CANCELLED_FIELD, STREAM_FIELD, carry, inherited, unread};
use super::TaskError;
use super::check::{self, Divergence, check, describe};
use super::command::{Command, ContinueAsNew};
use super::history::{Closing, HistoryError, Opening, Step, unsupported};
use super::info::{Identity, Info};
use super::logs;
use super::marker::{self, Marker};
use super::meaning::Encoded;
use super::outcome::outcome;
use super::seq::{Seq, Series};
use super::state::{FIRST_EVENT_ID, LocalTask, LookAhead, Resolution, RunState};
use super::timers::Timers;
use super::update::Update;
use super::waker::WakeTracker;
use crate::codec::{self, CodecError};
use crate::error::Severity;
use crate::failure;
use crate::time::from_wire;

/// Maximum number of times a workflow may wake itself between two events.
const SELF_WAKES_MAX: u32 = 10_000;
/// The server's default workflow task timeout.
const TASK_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The query that returns the published state.
pub(crate) const STATE_QUERY: &str = "state";
/// The query that lists what the workflow waits for.
const STACK_QUERY: &str = "__stack_trace";
/// The Web UI uses this query to list signal, query and update names.
const METADATA_QUERY: &str = "__temporal_workflow_metadata";

/// The type-erased future of a workflow.
pub(crate) type WorkflowFuture = Pin<Box<dyn Future<Output = Result<Encoded, RunFailure>>>>;

/// A workflow that returned an error.
#[derive(Debug)]
pub(crate) struct RunFailure {
    pub(crate) failure: Failure,
    pub(crate) cancelled: bool,
}

/// A type-erased workflow definition.
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    pub(crate) is_pinned: Option<bool>,
    pub(crate) start: Box<Start>,
}

type Start =
    dyn Fn(Rc<RunState>, Option<&Payloads>) -> Result<WorkflowFuture, CodecError> + Send + Sync;

pub(crate) struct Run {
    state: Rc<RunState>,
    definition: Arc<Definition>,
    /// `None` before the first event, and once the workflow function has ended.
    future: Option<WorkflowFuture>,
    wakes: Arc<WakeTracker>,
    waker: Waker,
    outcome: Option<Outcome>,
    closed: bool,
    /// The run inherited a cancellation and is still in its first workflow task.
    inherited_cancel: bool,
    /// The commands of the last step, which the next events must match.
    issued: Vec<Command>,
    last_event_id: i64,
    last_started_id: i64,
    task_timeout: Duration,
    before_poll: Option<Box<dyn Fn()>>,
    /// Updates delivered with the task in flight.
    updates: Vec<Update>,
    /// Requests of admitted updates, by update id. Their accepted events do not repeat the request.
    admitted: BTreeMap<String, Request>,
    /// The current step has updates that a reset reapplies. Nobody would send them again, so the
    /// run stays open for them.
    reapplying: bool,
    /// Rejection messages for updates.
    rejections: Vec<Message>,
    /// Whether the last task delivered no events.
    had_no_events: bool,
    rewind: rewind::Rewind,
    timers: Timers,
    /// See [`check::Context::is_unchanged`].
    is_unchanged: bool,
    /// Whether the history already records this crate's SDK name.
    pub(crate) sdk_recorded: bool,
    /// The last SDK that the history names is another one.
    is_of_other_sdk: bool,
}

#[derive(Debug)]
enum Outcome {
    Returned(Result<Encoded, RunFailure>),
    NextRun(ContinueAsNew),
}

/// The workflow type name of a history.
pub(crate) fn workflow_name(events: &[HistoryEvent]) -> Result<String, HistoryError> {
    let first = events.first().ok_or(HistoryError::Empty)?;
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &first.attributes
    else {
        return Err(HistoryError::Beginning(first.event_id));
    };
    Ok(started.workflow_type.as_ref().map(|kind| kind.name.clone()).unwrap_or_default())
}

impl Run {
    /// Creates a run from its first event. No workflow code runs yet.
    pub(crate) fn new(
        definition: Arc<Definition>,
        identity: Identity,
        first: &HistoryEvent,
    ) -> Result<Self, TaskError> {
        let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &first.attributes
        else {
            return Err(HistoryError::Beginning(first.event_id).into());
        };

        let info = Info::new(&identity, first, started);
        let state = RunState::new(info, inherited(started));

        let field = |name| started.header.as_ref()?.fields.get(name);
        if let Some(carried) = field(STREAM_FIELD) {
            state.inherit_stream(carried)?;
        }
        let inherited_cancel = field(CANCELLED_FIELD).is_some();
        if inherited_cancel {
            state.cancel();
        }
        for (name, input) in unread(started.header.as_ref()) {
            state.deliver(&name, input);
        }

        let wakes = WakeTracker::new();
        Ok(Self {
            state,
            definition,
            future: None,
            waker: Waker::from(Arc::clone(&wakes)),
            wakes,
            outcome: None,
            closed: false,
            inherited_cancel,
            issued: Vec::new(),
            last_event_id: 0,
            last_started_id: 0,
            task_timeout: from_wire(started.workflow_task_timeout.as_ref())
                .unwrap_or(TASK_TIMEOUT_DEFAULT),
            before_poll: None,
            updates: Vec::new(),
            admitted: BTreeMap::new(),
            reapplying: false,
            rejections: Vec::new(),
            had_no_events: false,
            rewind: rewind::Rewind::Impossible,
            timers: Timers::default(),
            is_unchanged: false,
            sdk_recorded: false,
            is_of_other_sdk: false,
        })
    }

    /// Declares whether this very code has written the history.
    pub(crate) fn unchanged(mut self, is_unchanged: bool) -> Self {
        self.is_unchanged = is_unchanged;
        self
    }

    /// Sets the receiver of problems that do not fail the workflow task.
    pub(crate) fn on_problem(self, report: impl Fn(Severity, &str) + 'static) -> Self {
        self.state.on_problem.get_or_init(|| Box::new(report));
        self
    }

    /// Sets a hook that is called before each poll of the workflow.
    pub(crate) fn before_poll(mut self, hook: impl Fn() + 'static) -> Self {
        self.before_poll = Some(Box::new(hook));
        self
    }

    /// Sets the updates to deliver in the live step, after its events.
    pub(crate) fn expect(&mut self, updates: Vec<Update>) {
        self.updates = updates;
    }

    /// Takes the rejection messages for updates of the live step.
    pub(crate) fn take_rejections(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.rejections)
    }

    /// Whether the server may discard the last task: a speculative workflow task for an update
    /// leaves no events if it produced no commands.
    pub(crate) fn may_be_discarded(&self) -> bool {
        self.had_no_events && self.issued.is_empty()
    }

    /// The id of the last applied event.
    pub(crate) fn last_event_id(&self) -> i64 {
        self.last_event_id
    }

    /// The started event id of the last applied workflow task.
    pub(crate) fn last_started_id(&self) -> i64 {
        self.last_started_id
    }

    /// Applies `steps`. If the last workflow task has started but not completed, it runs live and
    /// is not replayed.
    pub(crate) fn advance(&mut self, steps: VecDeque<Step>) -> Result<(), TaskError> {
        if self.wakes.is_foreign() {
            return Err(TaskError::ForeignWake { after: self.state.last_call() });
        }

        self.wakes.set_inside(true);
        let result = self.apply_steps(steps);
        self.wakes.set_inside(false);
        result
    }

    fn apply_steps(&mut self, mut steps: VecDeque<Step>) -> Result<(), TaskError> {
        for step in &steps {
            if let Step::Closing(closing) = step {
                self.state.preview_draws(closing);
            }
        }

        while let Some(step) = steps.pop_front() {
            match step {
                Step::Opening(opening) => {
                    let closing = match steps.front() {
                        Some(Step::Closing(closing)) => Some(closing),
                        _ => None,
                    };
                    self.open(opening, closing)?;
                }
                Step::Closing(closing) => self.close(closing)?,
            }
        }
        self.report_suspects();
        Ok(())
    }

    pub(crate) fn is_pinned(&self) -> Option<bool> {
        self.definition.is_pinned
    }

    /// The workflow task timeout.
    pub(crate) fn task_timeout(&self) -> Duration {
        self.task_timeout
    }

    /// The time after the start of the live step at which a timer needs it to end.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        self.timers.next(self.state.now(), self.state.shortest_queued_timer())
    }

    /// The size of the history up to the last task, as the server counts it.
    pub(crate) fn history_bytes(&self) -> usize {
        usize::try_from(self.state.history().1).unwrap_or_default()
    }

    /// Whether the workflow has returned, or continues as a new run.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Takes the local activities that the worker should start now.
    pub(crate) fn take_locals(&mut self) -> Vec<LocalTask> {
        if self.closed { Vec::new() } else { self.state.take_locals() }
    }

    /// Whether local activities are pending, which keeps the live step open.
    pub(crate) fn has_locals(&self) -> bool {
        !self.closed && self.state.has_locals()
    }

    /// Takes the commands of the live step. They are later checked against the server's events.
    pub(crate) fn take_commands(&mut self) -> Vec<Command> {
        self.rejections.extend(self.state.serve_polls(self.closed));
        self.issue();
        self.issued.clone()
    }

    /// The flags to record with the live step.
    pub(crate) fn sdk_flags(&self) -> Vec<u32> {
        let mut flags = self.state.draw_flags();
        flags.extend(self.state.stream_flag());
        flags.extend(self.state.unknown_signal_flags());
        flags
    }

    /// Resolves a local activity in the live step.
    pub(crate) fn resolve_local(
        &mut self,
        seq: Seq,
        attempt: u32,
        result: Result<Option<Payloads>, Box<Failure>>,
    ) -> Result<(), TaskError> {
        self.wakes.set_inside(true);
        self.state.event_id.set(self.last_started_id);
        let result = self.apply_local(seq, attempt, result);
        self.wakes.set_inside(false);
        result.map(|()| self.report_suspects())
    }

    /// Answers a query from the current state.
    pub(crate) fn query(&self, name: &str, args: Option<&Payloads>) -> Result<Payloads, String> {
        if name == STACK_QUERY {
            let waits = self.state.waits();
            let text = if waits.is_empty() { "not waiting".into() } else { waits.join("\n") };
            return codec::encode_one(&text).map_err(|error| error.to_string());
        }
        if name == METADATA_QUERY {
            return self.metadata().map_err(|error| error.to_string());
        }

        if let Some(answer) = self.state.query_stream(name, args) {
            return answer.map_err(|error| error.to_string());
        }

        if let Some(handler) = self.state.query_handler(name) {
            return match catch_unwind(AssertUnwindSafe(|| handler(args))) {
                Ok(answer) => answer.map_err(|error| error.to_string()),
                Err(panic) => {
                    Err(format!("the query panicked: {}", failure::panic_message(&*panic)))
                }
            };
        }

        if name == STATE_QUERY {
            return Err("the workflow has not published its state (yet)".into());
        }
        let known = self.state.query_names();
        Err(format!("unknown query {name:?}; known queries: {}", known.join(", ")))
    }

    /// The API's `WorkflowMetadata`.
    fn metadata(&self) -> Result<Payloads, CodecError> {
        let named = |names: Vec<String>| {
            names.into_iter().map(|name| json!({ "name": name })).collect::<Vec<_>>()
        };
        let mut queries = self.state.query_names();
        queries.push(STACK_QUERY.into());
        let (signals, updates) = self.state.message_names();

        let definition = json!({
            "type": self.definition.name,
            "queryDefinitions": named(queries),
            "signalDefinitions": named(signals),
            "updateDefinitions": named(updates),
        });
        codec::protobuf::of_json(
            "temporal.api.sdk.v1.WorkflowMetadata",
            &json!({ "definition": definition }),
        )
    }

    /// Delivers a task's events, then its updates, and in a replay the results of its local
    /// activities. `closing` is `None` for the live task.
    fn open(&mut self, opening: Opening, closing: Option<&Closing>) -> Result<(), TaskError> {
        self.rewind = rewind::Rewind::Possible(self.position());
        self.timers.track(&opening.events);

        let replaying = closing.is_some();
        let mut ahead = LookAhead::default();
        if let Some(closing) = closing {
            self.note_sdk(closing);
            ahead = LookAhead { is_of_other_sdk: self.is_of_other_sdk, ..look_ahead(closing) };
        }
        self.state.open(&opening, replaying, ahead);

        self.inherited_cancel &= self.last_started_id == 0;
        self.last_started_id = opening.started_event_id;
        self.last_event_id = opening.started_event_id;
        self.reapplying =
            opening.events.iter().any(|event| Update::from_admission(event).is_some());

        for event in &opening.events {
            let concerns_code = self.apply(event)?;
            if concerns_code && !self.closed {
                self.poll()?;
            }
            if event.event_id == FIRST_EVENT_ID {
                self.state.check_carried_signals()?;
            }
        }
        self.had_no_events = opening.events.is_empty();

        match closing {
            Some(closing) => {
                for event in &closing.commands {
                    self.replay_update(event)?;
                }
            }
            None => self.deliver_updates(&opening)?,
        }

        // A continue-as-new may have waited for the reapplied updates.
        if std::mem::take(&mut self.reapplying) && !self.closed {
            self.poll()?;
        }

        if let Some(closing) = closing {
            for event in &closing.commands {
                self.apply_local_marker(event)?;
            }
            self.issue();
        }
        Ok(())
    }

    /// Checks the commands of the last task against the events that the server has recorded for
    /// them.
    fn close(&mut self, mut closing: Closing) -> Result<(), TaskError> {
        self.last_event_id = closing.last_event_id();
        let mut produced = std::mem::take(&mut self.issued);

        // First, because a changed random value also changes the commands that it is a part of.
        self.state.check_draws(&closing)?;
        self.state.check_stream(&mut produced, &mut closing)?;
        let context = check::Context {
            is_unchanged: self.is_unchanged,
            own_queue: &self.state.info.task_queue,
            after: &self.state.last_call(),
            uuids_in: &|payload| self.state.uuids_in(payload),
        };
        let begun = check(&produced, &closing.commands, self.last_event_id, &context)
            .map_err(TaskError::Divergence)?;

        self.state.record_events(begun, &closing.commands);
        self.timers.track(&closing.commands);
        self.note_sdk(&closing);
        Ok(())
    }

    /// A task names its SDK only if that differs from the previous task's.
    fn note_sdk(&mut self, closing: &Closing) {
        if !closing.sdk_name.is_empty() {
            self.sdk_recorded = closing.sdk_name == crate::SDK_NAME;
            self.is_of_other_sdk = !self.sdk_recorded;
        }
    }

    /// Warns of what may be an unsafe change of the code. An untyped sender can cause the same
    /// signs, and must not be able to block the run.
    fn report_suspects(&self) {
        let mut suspects = Vec::from_iter(self.state.take_suspects());
        if self.is_unchanged {
            return;
        }

        if self.state.is_replaying() {
            suspects.extend(self.state.unknown_signals().iter().map(|name| {
                format!(
                    "the signal {name:?} has no receiver yet. If its parameter was renamed, give that \
                     `#[name = {name:?}]`"
                )
            }));
        }
        for suspect in suspects {
            self.state.warn(&format!("continues, although {suspect}"));
        }
    }

    /// Applies one event. Returns whether it is visible to workflow code.
    fn apply(&mut self, event: &HistoryEvent) -> Result<bool, TaskError> {
        self.state.event_id.set(event.event_id);
        let known = match &event.attributes {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) => {
                self.begin(started.input.as_ref())?;
                true
            }
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(signal)) => {
                self.state.reach_signal(&signal.signal_name, event.event_id);
                self.state.append_batches();
                true
            }
            Some(Attributes::WorkflowExecutionCancelRequestedEventAttributes(_)) => {
                // The workflow has returned, but its detached calls will now not finish.
                if !self.closed
                    && let Some(Outcome::Returned(result @ Ok(_))) = &mut self.outcome
                {
                    *result =
                        Err(RunFailure { failure: failure::cancelled(None), cancelled: true });
                }
                self.state.cancel();
                true
            }
            Some(Attributes::TimerFiredEventAttributes(fired)) => match fired.timer_id.parse() {
                Ok(id) => self.state.resolve(Series::Timer.at(id), Resolution::Fired),
                Err(_) => false,
            },
            Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(started)) => {
                self.state.child_started(started.initiated_event_id)
            }
            Some(Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(admitted)) => {
                if let Some(request) = &admitted.request {
                    let id = request
                        .meta
                        .as_ref()
                        .map(|meta| meta.update_id.clone())
                        .unwrap_or_default();
                    self.admitted.insert(id, request.clone());
                }
                return Ok(false);
            }
            // Events that are not visible to workflow code.
            Some(
                Attributes::ActivityTaskStartedEventAttributes(_)
                | Attributes::NexusOperationStartedEventAttributes(_)
                | Attributes::NexusOperationCancelRequestCompletedEventAttributes(_)
                | Attributes::NexusOperationCancelRequestFailedEventAttributes(_)
                | Attributes::WorkflowExecutionTerminatedEventAttributes(_)
                | Attributes::WorkflowExecutionTimedOutEventAttributes(_)
                | Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(_)
                | Attributes::WorkflowPropertiesModifiedExternallyEventAttributes(_)
                | Attributes::ActivityPropertiesModifiedExternallyEventAttributes(_)
                | Attributes::WorkflowExecutionPausedEventAttributes(_)
                | Attributes::WorkflowExecutionUnpausedEventAttributes(_),
            ) => return Ok(false),
            // The response to a child's cancel request resolves no future: only the child's close
            // event does.
            Some(
                answer @ (Attributes::ExternalWorkflowExecutionCancelRequestedEventAttributes(_)
                | Attributes::RequestCancelExternalWorkflowExecutionFailedEventAttributes(
                    _,
                )),
            ) => {
                let (begun_event_id, resolution) =
                    outcome(answer).expect("both events have an outcome");
                return Ok(self.state.resolve_begun(begun_event_id, resolution));
            }
            attributes => match attributes.as_ref().and_then(outcome) {
                Some((begun_event_id, resolution)) => {
                    self.state.resolve_begun(begun_event_id, resolution)
                }
                None if event.worker_may_ignore => return Ok(false),
                None => return Err(unsupported(event).into()),
            },
        };

        if known || self.closed {
            return Ok(known);
        }
        Err(TaskError::Divergence(Box::new(Divergence {
            event_id: event.event_id,
            recorded: describe(event),
            produced: "no command that this event could resolve".into(),
            advice: None,
            after: self.state.last_call(),
        })))
    }

    /// Applies the outcome of a local activity from its marker. Within a step, these come after all
    /// events, as they did when the step was live.
    fn apply_local_marker(&mut self, event: &HistoryEvent) -> Result<(), TaskError> {
        let Some(Marker::Local { seq, attempt, result, .. }) = marker::read(event) else {
            return Ok(());
        };
        self.state.event_id.set(event.event_id);
        let result = result.map(Option::<&_>::cloned).map_err(|failure| Box::new(failure.clone()));
        self.apply_local(seq, attempt, result)
    }

    fn apply_local(
        &mut self,
        seq: Seq,
        attempt: u32,
        result: Result<Option<Payloads>, Box<Failure>>,
    ) -> Result<(), TaskError> {
        // An abandoned local activity records no marker.
        let Some(call) = self.state.local_call(seq) else { return Ok(()) };
        let resolution = match &result {
            Ok(data) => Resolution::Completed(data.clone()),
            Err(failure) => Resolution::Failed(Some(failure.clone())),
        };

        self.state.push(Command::LocalResult { seq, call: Box::new(call), attempt, result });
        self.state.resolve(seq, resolution);
        if self.closed { Ok(()) } else { self.poll() }
    }

    fn poll(&mut self) -> Result<(), TaskError> {
        debug_assert!(!self.closed, "no code of a closed run is polled");
        self.rewind = rewind::Rewind::Impossible;

        let info = &self.state.info;
        let replaying = self.state.is_replaying();
        let span = tracing::info_span!(
            "workflow",
            workflow = info.workflow_id,
            run = info.run_id,
            replaying
        )
        .entered();
        let mut poll = || Rc::clone(&self.state).enter(|| self.poll_until_idle());
        let polled = if replaying { logs::muted(poll) } else { poll() };
        drop(span);
        polled
    }

    /// Polls the workflow until it has closed, or only an event can resume it.
    fn poll_until_idle(&mut self) -> Result<(), TaskError> {
        self.state.invalidate_conditions();
        for _ in 0..SELF_WAKES_MAX {
            if self.outcome.is_some() || self.state.has_next_run() {
                // Dropping the future may begin compensations, so that comes before the decision to
                // close.
                if !self.must_stay_open() {
                    Rc::clone(&self.state).closing(|| self.drop_future());
                }
                if self.must_stay_open() {
                    self.state.emit_cancels();
                    // Without a future there are no receivers, but a restart would create them
                    // again.
                    if self.future.is_some() || self.outcome.is_some() {
                        self.state.fail_orphaned_updates();
                    }
                    return Ok(());
                }
                self.finish()?;
            }

            let Some(future) = &mut self.future else { return Ok(()) };
            if let Some(hook) = &self.before_poll {
                hook();
            }
            self.wakes.take_woken();
            self.state.shields.set(0);
            let mut context = Context::from_waker(&self.waker);
            let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut context)));

            // First, because a panic may be its consequence.
            self.state.check_task()?;
            let polled =
                polled.map_err(|panic| TaskError::Panicked(failure::panic_message(&*panic)))?;

            if let Poll::Ready(result) = polled {
                self.outcome = Some(Outcome::Returned(result));
                self.state.take_next_run();
                self.drop_future();
                continue;
            }
            if self.state.has_next_run() {
                continue;
            }

            self.state.emit_cancels();
            self.state.fail_orphaned_updates();
            if self.wakes.take_woken() {
                continue;
            }

            // All other code is idle. Conditions go first, and then the receivers that have yielded
            // to them.
            self.state.wake_conditions();
            if self.wakes.take_woken() {
                continue;
            }
            if !self.state.resume_receivers() {
                return self.check_waits();
            }
        }
        Err(TaskError::Spinning(SELF_WAKES_MAX))
    }

    /// Whether a workflow that has returned, or has asked to continue as new, has to wait before it
    /// closes.
    fn must_stay_open(&self) -> bool {
        self.state.has_detached() || (self.reapplying && self.outcome.is_none())
    }

    /// Fails if no event can resume the idle workflow.
    fn check_waits(&self) -> Result<(), TaskError> {
        if self.state.is_waiting() {
            return Ok(());
        }
        if !self.state.has_conditions() {
            return Err(TaskError::ForeignAwait { after: self.state.last_call() });
        }
        match self.state.update_in_progress() {
            Some(name) => Err(TaskError::Unanswered(name)),
            None => Ok(()),
        }
    }

    /// Closes the run after the workflow has returned or has asked to continue as new. If the next
    /// run could not receive all waiting messages, calls the workflow function again in this run
    /// instead.
    fn finish(&mut self) -> Result<(), TaskError> {
        if let Some(mut next) = self.state.take_next_run() {
            let can_carry = self.state.can_carry_unread();
            // A cancelled workflow would not receive its updates.
            let has_updates = self.state.has_queued_updates() && !self.state.is_cancelled();
            if next.workflow == self.definition.name && (has_updates || !can_carry) {
                let input = std::mem::take(&mut next.input);
                self.state.closing(|| self.destroy(self.state.take_queries()));
                self.state.restart(next);
                return self.begin(Some(&input));
            }

            if !can_carry {
                return Err(TaskError::Backlog(next.workflow));
            }
            self.outcome = Some(Outcome::NextRun(next));
        }

        debug_assert!(self.outcome.is_some(), "a run closes with an outcome");
        self.state.emit_final_cancels();
        self.shut_down();
        self.state.fail_orphaned_updates();
        Ok(())
    }

    /// Creates the workflow's future. Decoding the input runs user code, which may panic.
    fn begin(&mut self, input: Option<&Payloads>) -> Result<(), TaskError> {
        let state = Rc::clone(&self.state);
        let what = || "the workflow's input".to_owned();
        let start =
            || self.state.decode(FIRST_EVENT_ID, what, || (self.definition.start)(state, input));
        self.future = catch_unwind(AssertUnwindSafe(start))
            .map_err(|panic| TaskError::Panicked(failure::panic_message(&*panic)))?;
        self.state.check_task()
    }

    /// Finishes the step and records the commands that the history must match.
    fn issue(&mut self) {
        // A workflow that has returned stays open for its detached calls and compensations.
        let outcome = if self.closed { self.outcome.take() } else { None };
        if matches!(outcome, Some(Outcome::Returned(_)))
            && !self.state.is_replaying()
            && let unread @ [(name, _), ..] = self.state.take_unread().as_slice()
        {
            self.state.warn(&format!(
                "closed with {} unread signals, such as {name:?}. Take them with `try_recv`",
                unread.len()
            ));
        }

        match outcome {
            Some(Outcome::Returned(Ok(result))) => self.state.push(Command::Complete(result)),
            Some(Outcome::Returned(Err(failed)))
                if failed.cancelled && self.state.is_cancelled() =>
            {
                self.state.push(Command::CancelWorkflow);
            }
            Some(Outcome::Returned(Err(failed))) => {
                self.state.push(Command::Fail(Box::new(failed.failure)))
            }
            // Otherwise code that ignores errors would pass the cancellation from run to run in an
            // endless busy loop.
            Some(Outcome::NextRun(_)) if self.inherited_cancel => {
                self.state.push(Command::CancelWorkflow)
            }
            Some(Outcome::NextRun(mut next)) => {
                self.state.discard_excess_signals();
                next.header.extend(carry(self.state.take_unread()));
                if let Some(carried) = self.state.carry_stream() {
                    next.header.insert(STREAM_FIELD.to_owned(), carried);
                }
                if self.state.is_cancelled() {
                    next.header.insert(CANCELLED_FIELD.to_owned(), Payload::default());
                }
                self.state.push(Command::ContinueAsNew(Box::new(next)));
            }
            None => {}
        }

        self.issued = self.state.take_commands();
    }

    /// Drops the workflow's future without producing cancel commands.
    fn shut_down(&mut self) {
        self.closed = true;
        self.state.set_closing();
        self.drop_future();
    }

    /// Drops the workflow's future, and the validators, which may share a `State` with it.
    fn drop_future(&mut self) {
        let future = self.future.take();
        self.destroy(future);
        self.destroy(self.state.take_validators());
    }

    /// Drops values of workflow code. A panic in a destructor must not affect the other workflows
    /// on this thread.
    fn destroy<T>(&self, values: T) {
        if catch_unwind(AssertUnwindSafe(|| drop(values))).is_err() {
            tracing::error!(workflow = self.definition.name, "a destructor of a workflow panicked");
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.shut_down();
        // A future in the `State` of a query refers to the run's state, and would keep it
        // allocated.
        self.destroy(self.state.take_queries());
    }
}

fn look_ahead(closing: &Closing) -> LookAhead {
    let mut ahead =
        LookAhead { closing_event_id: closing.completed_event_id, ..LookAhead::default() };
    ahead.sdk_flags.clone_from(&closing.sdk_flags);

    for event in &closing.commands {
        let Some(marker) = marker::read(event) else { continue };
        match marker {
            Marker::Patch { id, .. } => {
                ahead.patches.insert(id);
            }
            Marker::Value { seq, name, value } => {
                ahead.values.insert(seq, (name, event.event_id, value.clone()));
            }
            Marker::SkippedSignal { number, .. } => {
                ahead.skipped_signals.insert(number);
            }
            Marker::Local { .. } => {}
        }
    }
    ahead
}
