//! One run of a workflow, brought forward by its history.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use everlog_proto::api::common::v1::{Header, Payload, Payloads};
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_proto::api::history::v1::{HistoryEvent, WorkflowExecutionStartedEventAttributes};
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::update::v1::Request;
use serde_json::json;

use super::TaskError;
use super::check::{Divergence, check, describe};
use super::command::{Command, ContinueAsNew};
use super::history::{Closing, HistoryError, Opening, Step, unsupported};
use super::marker::{self, Marker};
use super::outcome::outcome;
use super::seq::{Seq, Series};
use super::state::{Ahead, LocalTask, Resolution, RunState};
use super::update::Update;
use super::waker::Alarm;
use crate::codec::{self, CodecError};
use crate::failure;
use crate::time::from_wire;
use crate::workflow::{Cx, Info};

/// How often a workflow may wake itself between two events.
const SELF_WAKES_MAX: u32 = 10_000;
/// What the server waits for the end of a workflow task if nothing else was agreed.
const TASK_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Header fields under this prefix carry messages that the run before had not received.
const UNREAD_PREFIX: &str = "everlog-unread/";
/// The header field of a run whose predecessor was asked to stop.
const CANCELLED_FIELD: &str = "everlog-unread/cancellation";
/// The queries that every workflow answers.
pub(crate) const STATE_QUERY: &str = "state";
const STACK_QUERY: &str = "__stack_trace";
/// The Web UI asks this one for the names that it offers.
const METADATA_QUERY: &str = "__temporal_workflow_metadata";

/// The future of a workflow, its types forgotten.
pub(crate) type WorkflowFuture = Pin<Box<dyn Future<Output = Result<Payloads, RunFailure>>>>;

/// A workflow that returned an error.
#[derive(Debug)]
pub(crate) struct RunFailure {
    pub(crate) failure: Failure,
    pub(crate) cancelled: bool,
}

/// A workflow that can be started.
pub(crate) struct Definition {
    pub(crate) name: &'static str,
    pub(crate) start: Box<Start>,
}

type Start = dyn Fn(Cx, Option<&Payloads>) -> Result<WorkflowFuture, CodecError> + Send + Sync;

pub(crate) struct Run {
    state: Rc<RunState>,
    definition: Arc<Definition>,
    /// `None` before the first event and after the last.
    future: Option<WorkflowFuture>,
    alarm: Arc<Alarm>,
    waker: Waker,
    outcome: Option<Outcome>,
    closed: bool,
    /// The run inherited a cancellation, and has waited for nothing since.
    is_born_cancelled: bool,
    /// The commands of the last step; the next events must show them.
    issued: Vec<Command>,
    last_event_id: i64,
    last_started_id: i64,
    task_timeout: Duration,
    before_poll: Option<Box<dyn Fn()>>,
    /// Updates that came with the task in hand.
    updates: Vec<Update>,
    /// The requests of updates whose events of acceptance do not repeat them, by id.
    admitted: BTreeMap<String, Request>,
    /// The replies to updates that were rejected.
    rejections: Vec<Message>,
    /// Whether the last task told the code nothing.
    told_nothing: bool,
    /// Whether the history already names this crate as the worker's software.
    pub(crate) sdk_recorded: bool,
}

#[derive(Debug)]
enum Outcome {
    Returned(Result<Payloads, RunFailure>),
    NextRun(ContinueAsNew),
}

/// What the engine knows of a run before its history.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) namespace: String,
    pub(crate) workflow_id: String,
    pub(crate) run_id: String,
}

/// The name of the workflow that a history is of.
pub(crate) fn workflow_name(events: &[HistoryEvent]) -> Result<String, HistoryError> {
    let first = events.first().ok_or(HistoryError::Empty)?;
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &first.attributes else {
        return Err(HistoryError::Beginning(first.event_id));
    };
    Ok(started.workflow_type.as_ref().map(|kind| kind.name.clone()).unwrap_or_default())
}

impl Run {
    /// A run whose history begins with `first`. Nothing of the workflow's code is called yet.
    pub(crate) fn new(
        definition: Arc<Definition>,
        identity: Identity,
        first: &HistoryEvent,
    ) -> Result<Self, TaskError> {
        let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = &first.attributes else {
            return Err(HistoryError::Beginning(first.event_id).into());
        };
        let info = Info::new(&identity, first, started);
        let state = RunState::new(info, kept(started));
        let is_born_cancelled =
            started.header.as_ref().is_some_and(|header| header.fields.contains_key(CANCELLED_FIELD));
        if is_born_cancelled {
            state.cancel();
        }
        for (name, input) in unread(started.header.as_ref()) {
            state.deliver(&name, input);
        }
        let alarm = Alarm::new();
        Ok(Self {
            state,
            definition,
            future: None,
            waker: Waker::from(Arc::clone(&alarm)),
            alarm,
            outcome: None,
            closed: false,
            is_born_cancelled,
            issued: Vec::new(),
            last_event_id: 0,
            last_started_id: 0,
            task_timeout: from_wire(started.workflow_task_timeout.as_ref()).unwrap_or(TASK_TIMEOUT_DEFAULT),
            before_poll: None,
            updates: Vec::new(),
            admitted: BTreeMap::new(),
            rejections: Vec::new(),
            told_nothing: false,
            sdk_recorded: false,
        })
    }

    /// Calls `told` whenever the workflow's code is about to run.
    pub(crate) fn before_poll(mut self, told: impl Fn() + 'static) -> Self {
        self.before_poll = Some(Box::new(told));
        self
    }

    /// Updates that come with the live step, after its events.
    pub(crate) fn expect(&mut self, updates: Vec<Update>) {
        self.updates = updates;
    }

    /// The replies to updates that were rejected in the live step.
    pub(crate) fn take_rejections(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.rejections)
    }

    /// Whether the last step may be forgotten: the server writes no events for a task that an update needed, if
    /// nothing came of it.
    pub(crate) fn may_be_forgotten(&self) -> bool {
        self.told_nothing && self.issued.is_empty()
    }

    /// The last event that was lived through.
    pub(crate) fn last_event_id(&self) -> i64 {
        self.last_event_id
    }

    /// The last workflow task that was lived through.
    pub(crate) fn last_started_id(&self) -> i64 {
        self.last_started_id
    }

    /// Lives through `steps`. The last of them is live if it has no closing.
    pub(crate) fn advance(&mut self, mut steps: VecDeque<Step>) -> Result<(), TaskError> {
        if self.alarm.is_foreign() {
            return Err(TaskError::ForeignWake { after: self.state.last_call() });
        }
        self.alarm.set_inside(true);
        let result = (|| {
            while let Some(step) = steps.pop_front() {
                match step {
                    Step::Opening(opening) => {
                        let closing = match steps.front() {
                            Some(Step::Closing(closing)) => Some(closing),
                            _ => None,
                        };
                        self.open(opening, closing)?;
                    }
                    Step::Closing(closing) => self.close(&closing)?,
                }
            }
            Ok(())
        })();
        self.alarm.set_inside(false);
        result
    }

    /// How long the server waits for the end of a workflow task.
    pub(crate) fn task_timeout(&self) -> Duration {
        self.task_timeout
    }

    /// The size of the history up to the last task, as the server counts it.
    pub(crate) fn history_bytes(&self) -> usize {
        usize::try_from(self.state.history().1).unwrap_or_default()
    }

    /// Whether the workflow has returned, or continues as a new run.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Local activities that the worker should start now.
    pub(crate) fn take_locals(&mut self) -> Vec<LocalTask> {
        if self.closed { Vec::new() } else { self.state.take_locals() }
    }

    /// Whether local activities run, so that the live step is not finished.
    pub(crate) fn has_locals(&self) -> bool {
        !self.closed && self.state.has_locals()
    }

    /// Takes the commands of the live step; the server will show them as events.
    pub(crate) fn take_commands(&mut self) -> Vec<Command> {
        self.issue();
        self.issued.clone()
    }

    /// Gives a local activity its outcome, in the live step.
    pub(crate) fn resolve_local(
        &mut self,
        seq: Seq,
        attempt: u32,
        result: Result<Option<Payloads>, Box<Failure>>,
    ) -> Result<(), TaskError> {
        self.alarm.set_inside(true);
        let result = self.apply_local(seq, attempt, result);
        self.alarm.set_inside(false);
        result
    }

    /// Answers a query from the state as it is.
    pub(crate) fn query(&self, name: &str, args: Option<&Payloads>) -> Result<Payloads, String> {
        if name == STACK_QUERY {
            let waits = self.state.waits();
            let text = if waits.is_empty() { "not waiting".into() } else { waits.join("\n") };
            return codec::encode_one(&text).map_err(|error| error.to_string());
        }
        if name == METADATA_QUERY {
            return self.metadata().map_err(|error| error.to_string());
        }
        let published = self.state.published();
        if let Some(handler) = self.state.query_handler(name) {
            return catch_unwind(AssertUnwindSafe(|| handler(args, published.as_ref()))).unwrap_or_else(
                |panic| Err(format!("the query panicked: {}", failure::panic_message(&*panic))),
            );
        }
        if name == STATE_QUERY {
            return match published {
                Some(payload) => Ok(Payloads { payloads: vec![payload] }),
                None => Err("the workflow has not published its state (yet)".into()),
            };
        }
        let mut known = self.state.query_names();
        known.push(STATE_QUERY.into());
        Err(format!("unknown query {name:?}; this workflow answers: {}", known.join(", ")))
    }

    /// The API's `WorkflowMetadata`.
    fn metadata(&self) -> Result<Payloads, CodecError> {
        let named =
            |names: Vec<String>| names.into_iter().map(|name| json!({ "name": name })).collect::<Vec<_>>();
        let mut queries = self.state.query_names();
        queries.extend([STATE_QUERY.into(), STACK_QUERY.into()]);
        let (signals, updates) = self.state.message_names();
        let definition = json!({
            "type": self.definition.name,
            "queryDefinitions": named(queries),
            "signalDefinitions": named(signals),
            "updateDefinitions": named(updates),
        });
        codec::protobuf::of_json("temporal.api.sdk.v1.WorkflowMetadata", &json!({ "definition": definition }))
    }

    fn open(&mut self, opening: Opening, closing: Option<&Closing>) -> Result<(), TaskError> {
        let replaying = closing.is_some();
        self.state.open(&opening, replaying, closing.map(look_ahead).unwrap_or_default());
        self.is_born_cancelled &= self.last_started_id == 0;
        self.last_started_id = opening.started_event_id;
        self.last_event_id = opening.started_event_id;
        for event in &opening.events {
            let concerns_code = self.apply(event)?;
            if concerns_code && !self.closed {
                self.poll()?;
            }
        }
        self.told_nothing = opening.events.is_empty();
        match closing {
            Some(closing) => closing.commands.iter().try_for_each(|event| self.update_again(event))?,
            None => {
                // A reset applies updates again by events, with or without a message.
                let sent = std::mem::take(&mut self.updates);
                let mut updates: Vec<_> = opening.events.iter().filter_map(Update::from_admission).collect();
                updates.retain(|update| sent.iter().all(|other| other.id != update.id));
                updates.into_iter().chain(sent).try_for_each(|update| self.update(update))?;
            }
        }
        for marker in closing.iter().flat_map(|closing| &closing.commands) {
            self.apply_local_marker(marker)?;
        }
        if replaying {
            self.issue();
        }
        Ok(())
    }

    fn close(&mut self, closing: &Closing) -> Result<(), TaskError> {
        let produced = std::mem::take(&mut self.issued);
        let begun = check(&produced, closing, &self.state.last_call()).map_err(TaskError::Divergence)?;
        self.state.learn_events(begun);
        self.last_event_id = closing.last_event_id();
        self.sdk_recorded |= closing.sdk_name == crate::SDK_NAME;
        Ok(())
    }

    /// Applies one event. Says whether the code may notice it.
    fn apply(&mut self, event: &HistoryEvent) -> Result<bool, TaskError> {
        let known = match &event.attributes {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) => {
                self.begin(started.input.as_ref())?;
                true
            }
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(signal)) => {
                self.state.reach_signal(&signal.signal_name, event.event_id);
                true
            }
            Some(Attributes::WorkflowExecutionCancelRequestedEventAttributes(_)) => {
                self.state.cancel();
                true
            }
            Some(Attributes::TimerFiredEventAttributes(fired)) => fired
                .timer_id
                .parse()
                .is_ok_and(|id| self.state.resolve(Series::Timer.at(id), Resolution::Fired)),
            Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(started)) => {
                self.state.child_started(started.initiated_event_id)
            }
            Some(Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(admitted)) => {
                if let Some(request) = &admitted.request {
                    let id = request.meta.as_ref().map(|meta| meta.update_id.clone()).unwrap_or_default();
                    self.admitted.insert(id, request.clone());
                }
                return Ok(false);
            }
            // Facts that the code is not told.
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
            // The answer to the request that a child stops: its end is what counts.
            Some(
                answer @ (Attributes::ExternalWorkflowExecutionCancelRequestedEventAttributes(_)
                | Attributes::RequestCancelExternalWorkflowExecutionFailedEventAttributes(_)),
            ) => {
                return Ok(outcome(answer).is_some_and(|(begun, came)| self.state.resolve_begun(begun, came)));
            }
            attributes => match attributes.as_ref().and_then(outcome) {
                Some((begun_event_id, resolution)) => self.state.resolve_begun(begun_event_id, resolution),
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
            produced: "nothing that this could be the outcome of".into(),
            after: self.state.last_call(),
        })))
    }

    /// Hands an update to the workflow, or rejects it.
    fn update(&mut self, mut update: Update) -> Result<(), TaskError> {
        if self.closed {
            return Ok(());
        }
        update.request = update.request.or_else(|| self.admitted.remove(&update.id));
        let (name, input) = update.input();
        let checked = self.state.update_check(&name).and_then(|check| {
            catch_unwind(AssertUnwindSafe(|| check(&input))).unwrap_or_else(|panic| {
                Err(format!("the check panicked: {}", failure::panic_message(&*panic)))
            })
        });
        match checked {
            Ok(()) => self.accept(update),
            Err(reason) => {
                self.rejections.push(update.rejected(&reason));
                Ok(())
            }
        }
    }

    /// Hands an update to the workflow that it accepted before.
    fn update_again(&mut self, event: &HistoryEvent) -> Result<(), TaskError> {
        let Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(accepted)) = &event.attributes
        else {
            return Ok(());
        };
        let mut update = Update::from_history(accepted);
        update.request = update.request.or_else(|| self.admitted.remove(&update.id));
        if self.closed { Ok(()) } else { self.accept(update) }
    }

    fn accept(&mut self, update: Update) -> Result<(), TaskError> {
        self.state.accept_update(update);
        self.poll()
    }

    /// Applies the outcome of a local activity from its marker. Within a step, these come after all
    /// events, as they did when the step was live.
    fn apply_local_marker(&mut self, event: &HistoryEvent) -> Result<(), TaskError> {
        let Some(Marker::Local { seq, attempt, result, .. }) = marker::read(event) else { return Ok(()) };
        let result = result.map(Option::<&_>::cloned).map_err(|failure| Box::new(failure.clone()));
        self.apply_local(seq, attempt, result)
    }

    fn apply_local(
        &mut self,
        seq: Seq,
        attempt: u32,
        result: Result<Option<Payloads>, Box<Failure>>,
    ) -> Result<(), TaskError> {
        // A local activity that the code has given up leaves no trace.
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
        let info = &self.state.info;
        let replaying = self.state.is_replaying();
        let span = tracing::info_span!("workflow", workflow = info.workflow_id, run = info.run_id, replaying)
            .entered();
        let polled = self.poll_until_idle();
        drop(span);
        polled
    }

    fn poll_until_idle(&mut self) -> Result<(), TaskError> {
        for _ in 0..SELF_WAKES_MAX {
            let Some(future) = &mut self.future else { return Ok(()) };
            self.before_poll.iter().for_each(|told| told());
            self.alarm.take_rung();
            self.state.shields.set(0);
            let mut context = Context::from_waker(&self.waker);
            let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut context)))
                .map_err(|panic| TaskError::Panicked(failure::panic_message(&*panic)))?;
            if let Some(divergence) = self.state.take_divergence() {
                return Err(TaskError::Divergence(divergence));
            }
            if let Poll::Ready(result) = polled {
                self.state.settle_last_given_up();
                self.outcome = Some(Outcome::Returned(result));
                self.put_away();
                return Ok(());
            }
            if let Some(next) = self.state.take_next_run() {
                if self.state.can_carry_unread() {
                    self.state.settle_last_given_up();
                    self.outcome = Some(Outcome::NextRun(next));
                    self.put_away();
                    return Ok(());
                }
                self.begin_again(next)?;
                continue;
            }
            self.state.settle_given_up();
            if self.alarm.take_rung() {
                continue;
            }
            if !self.state.is_waiting() {
                return Err(TaskError::ForeignAwait { after: self.state.last_call() });
            }
            return Ok(());
        }
        Err(TaskError::Spinning(SELF_WAKES_MAX))
    }

    /// More messages are unread than the next run could be given. So what it would do is done in this one, where they
    /// are.
    fn begin_again(&mut self, next: ContinueAsNew) -> Result<(), TaskError> {
        if next.workflow != self.definition.name {
            return Err(TaskError::Backlog(next.workflow));
        }
        if !self.state.is_replaying() {
            let workflow = &self.state.info.workflow_id;
            tracing::warn!(workflow, "too many messages are unread for a next run; this one begins again");
        }
        self.drop_future();
        self.begin(Some(&next.input))
    }

    /// Makes the workflow's future. Reading its input is code of the user as well, and may panic.
    fn begin(&mut self, input: Option<&Payloads>) -> Result<(), TaskError> {
        let cx = Cx::new(Rc::clone(&self.state));
        let begun = catch_unwind(AssertUnwindSafe(|| (self.definition.start)(cx, input)))
            .map_err(|panic| TaskError::Panicked(failure::panic_message(&*panic)))?;
        self.future = Some(begun?);
        Ok(())
    }

    /// Ends the step: what was produced is what the history has to show.
    fn issue(&mut self) {
        if matches!(self.outcome, Some(Outcome::Returned(_)))
            && !self.state.is_replaying()
            && let unread @ 1.. = self.state.take_unread().len()
        {
            tracing::warn!(
                workflow = self.state.info.workflow_id,
                unread,
                "a workflow ends with unread messages"
            );
        }
        match self.outcome.take() {
            Some(Outcome::Returned(Ok(result))) => self.state.push(Command::Complete(result)),
            Some(Outcome::Returned(Err(failed))) if failed.cancelled && self.state.is_cancelled() => {
                self.state.push(Command::CancelWorkflow);
            }
            Some(Outcome::Returned(Err(failed))) => self.state.push(Command::Fail(Box::new(failed.failure))),
            // Code that ignores errors would hand the cancellation from run to run, without a pause or an end.
            Some(Outcome::NextRun(_)) if self.is_born_cancelled => self.state.push(Command::CancelWorkflow),
            Some(Outcome::NextRun(mut next)) => {
                next.header.extend(carry(self.state.take_unread()));
                if self.state.is_cancelled() {
                    next.header.insert(CANCELLED_FIELD.to_owned(), Payload::default());
                }
                self.state.push(Command::ContinueAsNew(Box::new(next)));
            }
            None => {}
        }
        self.issued = self.state.take_commands();
    }

    /// Drops the workflow's future without a trace in its history.
    fn put_away(&mut self) {
        self.closed = true;
        self.state.set_closing();
        self.drop_future();
    }

    fn drop_future(&mut self) {
        let future = self.future.take();
        // A panic in a destructor must not take the other workflows of the thread along.
        if catch_unwind(AssertUnwindSafe(|| drop(future))).is_err() {
            tracing::error!(workflow = self.definition.name, "a destructor of a workflow panicked");
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.put_away();
    }
}

/// What the next run gets of this one.
fn kept(started: &WorkflowExecutionStartedEventAttributes) -> ContinueAsNew {
    let fields = |fields: Option<&HashMap<String, Payload>>| -> BTreeMap<_, _> {
        fields.into_iter().flatten().map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let mut header = fields(started.header.as_ref().map(|header| &header.fields));
    header.retain(|name, _| !name.starts_with(UNREAD_PREFIX));
    ContinueAsNew {
        header,
        memo: fields(started.memo.as_ref().map(|memo| &memo.fields)),
        search_attributes: fields(started.search_attributes.as_ref().map(|found| &found.indexed_fields)),
        retry: started.retry_policy.clone(),
        ..ContinueAsNew::default()
    }
}

fn look_ahead(closing: &Closing) -> Ahead {
    let mut ahead = Ahead { closing_event_id: closing.completed_event_id, ..Ahead::default() };
    for marker in closing.commands.iter().filter_map(marker::read) {
        match marker {
            Marker::Patch { id, .. } => ahead.patches.extend([id]),
            Marker::Value { seq, name, value } => ahead.values.extend([(seq, (name, value.clone()))]),
            Marker::Local { .. } => {}
        }
    }
    ahead
}

/// Messages as header fields of the next run. The order is in the key, since headers have none.
fn carry(unread: Vec<(String, Payloads)>) -> BTreeMap<String, Payload> {
    let mut fields = BTreeMap::new();
    for (position, (name, input)) in unread.into_iter().enumerate() {
        let parts = input.payloads.len();
        if parts == 0 {
            fields.insert(format!("{UNREAD_PREFIX}{position:06}/none/{name}"), Payload::default());
        }
        for (part, payload) in input.payloads.into_iter().enumerate() {
            fields.insert(format!("{UNREAD_PREFIX}{position:06}/{part:04}/{name}"), payload);
        }
    }
    fields
}

/// The messages that the run before had not received.
fn unread(header: Option<&Header>) -> Vec<(String, Payloads)> {
    let fields: BTreeMap<_, _> = header.iter().flat_map(|header| &header.fields).collect();
    let mut messages: BTreeMap<&str, (String, Payloads)> = BTreeMap::new();
    for (key, payload) in fields {
        let Some(rest) = key.strip_prefix(UNREAD_PREFIX) else { continue };
        let mut parts = rest.splitn(3, '/');
        let (Some(position), Some(part), Some(name)) = (parts.next(), parts.next(), parts.next()) else {
            continue;
        };
        let message = messages.entry(position).or_insert_with(|| (name.to_owned(), Payloads::default()));
        if part != "none" {
            message.1.payloads.push(payload.clone());
        }
    }
    messages.into_values().collect()
}
