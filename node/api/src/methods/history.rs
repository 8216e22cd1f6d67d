//! History reads: pages, long polls, and the close event.
//!
//! A page token is bound to the run of the first page, so a reader gets a single history even if
//! the workflow continues in a new run. Apart from the run it holds only event ids and the
//! direction, so it survives a change of leader, and the run's move to the archive.
//!
//! The Started event of a running workflow task is stored only when the task completes. Readers get
//! it synthesized, because in Temporal it is already in the history. The Scheduled and Started
//! events of a retried (transient) task are shown only to clients that replay: the worker received
//! them, and a replay without them would end too early.
//!
//! A worker that reads for a query gets no synthesized event. It would cache that, and if the event
//! is never stored, skip the one that takes its id.

use bytes::Bytes;
use everlog_admission::give_up_seats;
use everlog_common::time_skipping::Wait;
use everlog_engine::{
    cluster::Dataset,
    typed,
    workflow::{
        decide::{retry::run_timeout_failure, workflow_task::unwritten_events},
        reply::StateReply,
        request::Until,
    },
};
use everlog_proto::api::{
    common::v1::DataBlob,
    enums::v1::{EncodingType, EventType, HistoryEventFilterType},
    history::v1::{
        History, HistoryEvent, WorkflowExecutionContinuedAsNewEventAttributes,
        history_event::Attributes,
    },
    workflowservice::v1::{
        GetWorkflowExecutionHistoryRequest, GetWorkflowExecutionHistoryResponse,
        GetWorkflowExecutionHistoryReverseRequest, GetWorkflowExecutionHistoryReverseResponse,
    },
};
use everlog_state::workflow::execution::Execution;
use everlog_types::{id::ShardId, key::WorkflowKey};
use prost::Message;
use tonic::{Code, Status};

use crate::{
    admission::reads::{PAGE_BYTES, PAGE_COPIES, Source},
    backend::{ArchivedPage, HistoryRead, Order},
    call::{CallResult, LONG_POLL_MARGIN, Scope},
    checks::{validate, version::ON_CORE},
    methods::{
        archival,
        events::{Page, first_page, page_of, read_page, with_message},
        history_token::{BACKWARD, FORWARD, Origin, Token},
        workflow::{call_local, call_local_within},
    },
    replay::Technique,
    route::{Retry, RouteError, to_leader},
    status,
};

/// The field number of `history` in both responses.
const HISTORY: u32 = 1;
/// The pages of a history of up to this size are read without a reservation.
const SHORT_BYTES_MAX: usize = 256 << 10;

pub(crate) async fn forward(
    scope: Scope,
    request: GetWorkflowExecutionHistoryRequest,
) -> CallResult {
    let execution = validate::execution(request.execution.as_ref())?;
    let token = Token::from_request(&request.next_page_token, &execution.run_id, FORWARD)?;
    let run_id = token.as_ref().map_or(execution.run_id.as_str(), |token| &token.run_id).to_owned();
    let key = WorkflowKey::new(scope.namespace_id(), &execution.workflow_id);

    let read = &Read {
        scope: &scope,
        key: &key,
        run_id,
        token,
        rows_max: page_size_of(&scope, request.maximum_page_size),
        waits: request.wait_new_event,
        is_of_core_worker: is_of_core_worker(&scope, &request),
    };
    let close_only = request.history_event_filter_type() == HistoryEventFilterType::CloseEvent;

    let awaits_result = close_only && read.waits;
    let wait = || Wait::Run(key.run(&read.run_id));
    let _awaited = awaits_result.then(|| scope.call.shared.await_result(wait));

    let is_raw = scope.call.shared.api(&scope.namespace.name).raw_histories;
    let stored = to_leader(
        &scope.call,
        scope.namespace_id(),
        &execution.workflow_id,
        Retry::Safe,
        |shard| async move {
            let page =
                if close_only { read.close_event(shard).await } else { read.events(shard).await }?;
            Ok(if is_raw { with_raw_history(page)? } else { page })
        },
    )
    .await;

    // As in Temporal, only a run that is named by its id is looked for in the archive.
    let may_be_archived =
        !request.skip_archival && !read.run_id.is_empty() && !scope.call.forwarded;
    match stored {
        Err(status) if status.code() == Code::NotFound && may_be_archived => {
            Box::pin(read.archived(close_only)).await?.ok_or(status)
        }
        stored => stored,
    }
}

/// Whether a request looks like that of a worker on Temporal's Rust core, which names the run and
/// sets no option. The clients of those SDKs send the same headers.
fn is_of_core_worker(scope: &Scope, request: &GetWorkflowExecutionHistoryRequest) -> bool {
    ON_CORE.contains(&scope.call.client.name.as_str())
        && request.execution.as_ref().is_some_and(|execution| !execution.run_id.is_empty())
        && request.history_event_filter_type() == HistoryEventFilterType::Unspecified
        && request.maximum_page_size == 0
        && !request.wait_new_event
        && !request.skip_archival
}

/// Moves the events of a response to its `raw_history`.
fn with_raw_history(response: Bytes) -> Result<Bytes, Status> {
    let mut response = GetWorkflowExecutionHistoryResponse::decode(response)
        .map_err(|error| Status::data_loss(format!("cannot decode the history: {error}")))?;
    if let Some(history) = response.history.replace(History::default())
        && !history.events.is_empty()
    {
        let blob =
            DataBlob { encoding_type: EncodingType::Proto3.into(), data: history.encode_to_vec() };
        response.raw_history.push(blob);
    }
    Ok(response.encode_to_vec().into())
}

pub(crate) async fn reverse(
    scope: Scope,
    request: GetWorkflowExecutionHistoryReverseRequest,
) -> CallResult {
    let execution = validate::execution(request.execution.as_ref())?;
    let token = Token::from_request(&request.next_page_token, &execution.run_id, BACKWARD)?;
    let run_id = token.as_ref().map_or(execution.run_id.as_str(), |token| &token.run_id).to_owned();
    let key = WorkflowKey::new(scope.namespace_id(), &execution.workflow_id);

    let read = &Read {
        scope: &scope,
        key: &key,
        run_id,
        token,
        rows_max: page_size_of(&scope, request.maximum_page_size),
        waits: false,
        is_of_core_worker: false,
    };
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &execution.workflow_id,
        Retry::Safe,
        |shard| async move { read.events_reversed(shard).await },
    )
    .await
}

fn page_size_of(scope: &Scope, requested: i32) -> usize {
    let max = scope.call.shared.api(&scope.namespace.name).history_page_rows_max.max(1);
    match usize::try_from(requested) {
        Ok(0) | Err(_) => max,
        Ok(requested) => requested.min(max),
    }
}

/// A history read of one run. Routing may execute it more than once.
struct Read<'a> {
    scope: &'a Scope,
    key: &'a WorkflowKey,
    run_id: String,
    token: Option<Token>,
    rows_max: usize,
    waits: bool,
    is_of_core_worker: bool,
}

impl Read<'_> {
    /// Returns the run's close event, or its last event if it is paused. For an active run the page
    /// is empty, and a long poll gets a token to poll again.
    async fn close_event(&self, shard: ShardId) -> Result<Bytes, RouteError> {
        let state = if self.waits {
            self.watch(shard, Until::ClosedOrPaused).await?
        } else {
            self.state(shard).await?
        };
        let execution = &state.execution;

        if is_active(execution) {
            let next = self.token.as_ref().map_or(1, |token| token.next);
            let token = self.waits.then(|| Token::forward(execution.run_id(), next));
            return Ok(self.response(execution, token, Page::default()));
        }

        if let Some(event) = self.written_when_started(&state).last() {
            let mut page = Page::default();
            page.push(event);
            return Ok(self.response(execution, None, page));
        }

        let last = execution.history_length();
        let mut page = self.page(&state, last, last, Order::Forward).await?;
        if !execution.new_run_id.is_empty() {
            page = self.for_client(page);
        }
        Ok(self.response(execution, None, page))
    }

    /// Returns a page of events from the token's position. At the end of an active run, a long poll
    /// waits for new events.
    async fn events(&self, shard: ShardId) -> Result<Bytes, RouteError> {
        let from = self.token.as_ref().map_or(1, |token| token.next);
        let mut state = self.state_for_page(shard, from).await?;
        if let Some(end) = self.token.as_ref().and_then(|token| token.replay_end) {
            return self.replayed_events(&state, from, end).await;
        }

        let at_end = |state: &StateReply| from > state.execution.history_length();
        if self.waits && at_end(&state) && is_active(&state.execution) {
            state = self.watch(shard, Until::Events(from - 1)).await?;
        }

        let execution = &state.execution;
        let follows = self.waits && is_active(execution);
        let mut page = Page::default();
        let mut next = from;
        if !at_end(&state) {
            page = self.page(&state, from, execution.history_length(), Order::Forward).await?;
            next = page.span.map_or(from, |(_, last)| last + 1);
        }

        let complete = next > execution.history_length();
        let token = if complete && !follows {
            for event in &self.unwritten(&state) {
                page.push(event);
            }
            None
        } else {
            Some(Token::forward(execution.run_id(), next).with_origin(self.origin()))
        };
        Ok(self.response(execution, token, page))
    }

    /// Returns a page of the history that a replay sends to a worker.
    async fn replayed_events(
        &self,
        state: &StateReply,
        from: i64,
        end: i64,
    ) -> Result<Bytes, RouteError> {
        let execution = &state.execution;
        if !(from..=execution.history_length()).contains(&end) {
            return Err(Status::invalid_argument("Invalid NextPageToken.").into());
        }

        let mut page = self.page(state, from, end, Order::Forward).await?;
        let next = page.span.map_or(from, |(_, last)| last + 1);

        let token = if next > end {
            for event in &Technique::of(&self.scope.call.client.name).suffix(end) {
                page.push(event);
            }
            None
        } else {
            Some(Token::forward(execution.run_id(), next).of_replay(Some(end)))
        };
        Ok(self.response(execution, token, page))
    }

    /// Returns a page or the close event from the archive. `None` if the run is not there.
    async fn archived(&self, close_only: bool) -> Result<Option<Bytes>, Status> {
        let Scope { call, namespace, .. } = self.scope;
        let archive = archival::archive_of(&call.shared, &namespace.name);
        let Some(archive) = archive.filter(|_| namespace.archival_uri(Dataset::History).is_some())
        else {
            return Ok(None);
        };

        give_up_seats();
        self.scope.reserve(Source::Archive, PAGE_BYTES).await;
        let run = self.key.run(&self.run_id);
        let from = if close_only { i64::MAX } else { self.token.as_ref().map_or(1, |it| it.next) };
        let found = archive.history(namespace, &run, from).await.map_err(status::of_reject)?;
        let Some(ArchivedPage { events, history_length }) = found else { return Ok(None) };

        let from = if close_only { history_length } else { from };
        let mut page = page_of(&run, &[events.into()], from..=history_length, Order::Forward)?;
        if close_only {
            page = self.for_client(page);
        }

        let next = page.span.map(|(_, last)| last + 1).filter(|next| *next <= history_length);
        let next_page_token = next.map(|next| Token::forward(&self.run_id, next).encode());
        let response = GetWorkflowExecutionHistoryResponse {
            next_page_token: next_page_token.unwrap_or_default(),
            archived: true,
            ..Default::default()
        };
        Ok(Some(with_message(&response, HISTORY, Some(&page.history))))
    }

    /// Adapts a page with only the close event to the client. See [`as_continued`].
    fn for_client(&self, close: Page) -> Page {
        if self.scope.call.client.follows_next_run_id {
            return close;
        }

        let events = History::decode(close.history.as_slice()).unwrap_or_default().events;
        let Some(event) = events.into_iter().next().and_then(as_continued) else { return close };
        let mut page = Page::default();
        page.push(&event);
        page
    }

    async fn events_reversed(&self, shard: ShardId) -> Result<Bytes, RouteError> {
        let state = self.state(shard).await?;
        let execution = &state.execution;

        let mut history = Page::default();
        let newest = match &self.token {
            Some(token) => token.next.min(execution.history_length()),
            None => {
                let events = self.written_when_started(&state);
                for event in events.iter().rev() {
                    history.push(event);
                }
                execution.history_length()
            }
        };

        let page = self.page(&state, 1, newest, Order::Backward).await?;
        let next = page.span.map_or(0, |(_, last)| last - 1);
        history.history.extend(page.history);

        let next_page_token =
            if next > 0 { Token::backward(execution.run_id(), next).encode() } else { Vec::new() };
        let response =
            GetWorkflowExecutionHistoryReverseResponse { next_page_token, history: None };
        Ok(with_message(&response, HISTORY, Some(&history.history)))
    }

    fn response(&self, execution: &Execution, next: Option<Token>, page: Page) -> Bytes {
        let response = GetWorkflowExecutionHistoryResponse {
            next_page_token: next.map(|token| token.encode()).unwrap_or_default(),
            propagated_nexus_serialization_context: execution
                .start
                .propagated_nexus_serialization_context
                .clone(),
            ..Default::default()
        };
        with_message(&response, HISTORY, Some(&page.history))
    }

    fn origin(&self) -> Origin {
        self.token.as_ref().map_or(Origin::Read, |token| token.origin)
    }

    async fn page(
        &self,
        state: &StateReply,
        from: i64,
        to: i64,
        order: Order,
    ) -> Result<Page, RouteError> {
        let run = state.execution.key();
        // A worker that gets a sticky task for a run that it has evicted reads the history like any
        // client.
        let is_urgent = self.origin() != Origin::Read || state.started.is_some() || from == to;
        let read =
            HistoryRead { order, rows_max: self.rows_max, is_urgent, ..first_page(from, to) };
        // An urgent read must not wait for exports. Only the threads of the readers limit those.
        let bytes = read.bytes_max.min(state.execution.history_bytes as usize);
        if !is_urgent && bytes > SHORT_BYTES_MAX {
            self.scope.reserve(Source::History, PAGE_COPIES * bytes).await;
        }

        let page = read_page(&self.scope.call.shared, run, read).await?;
        if page.span.is_none() {
            return Err(Status::data_loss("no events in workflow history").into());
        }
        Ok(page)
    }

    /// Returns the synthesized events that this client gets after the last stored event.
    fn unwritten(&self, state: &StateReply) -> Vec<HistoryEvent> {
        let may_serve_query = match self.origin() {
            Origin::QueryTask => true,
            Origin::WorkflowTask => false,
            // After a cache miss, a worker reads in the same way for a sticky query and for a
            // sticky workflow task. Only the core caches the run after a query, and it takes a
            // task's own events from the task. No query task precedes the first completed task.
            Origin::Read => self.is_of_core_worker && state.execution.has_completed_task(),
        };
        if may_serve_query {
            return Vec::new();
        }

        if self.scope.call.client.replays() {
            return anonymous(state);
        }
        self.written_when_started(state)
    }

    /// Returns the Started event of a running first attempt, which all clients see before it is
    /// stored.
    fn written_when_started(&self, state: &StateReply) -> Vec<HistoryEvent> {
        match &state.execution.tasks.pending {
            Some(task) if task.written => {
                unwritten_events(&state.execution, None, state.started.as_ref())
            }
            _ => Vec::new(),
        }
    }

    async fn state(&self, shard: ShardId) -> Result<StateReply, RouteError> {
        let read = typed::workflow::read(self.run_id.clone());
        call_local(self.scope, shard, self.key, read).await
    }

    /// Like [`Self::state`]. If a worker fetches the page for its task, that does not time out
    /// meanwhile.
    async fn state_for_page(&self, shard: ShardId, from: i64) -> Result<StateReply, RouteError> {
        let continues = self.token.as_ref().is_some_and(|token| token.replay_end.is_none());
        if !continues || self.waits || !self.scope.call.client.replays() {
            return self.state(shard).await;
        }

        let is_of_task = self.origin() == Origin::WorkflowTask;
        let read = typed::workflow::read_for_replay(self.run_id.clone(), from, is_of_task);
        call_local(self.scope, shard, self.key, read).await
    }

    /// Waits until `until` holds or the long poll times out, and returns the run's state.
    async fn watch(&self, shard: ShardId, until: Until) -> Result<StateReply, RouteError> {
        let timeout_max =
            self.scope.call.shared.api(&self.scope.namespace.name).history_poll_timeout;
        let timeout = self.scope.call.long_poll_timeout(timeout_max);

        let watch = typed::workflow::watch(
            self.run_id.clone(),
            until,
            u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        );
        call_local_within(self.scope, shard, self.key, watch, timeout_max + LONG_POLL_MARGIN).await
    }
}

/// Returns whether a long poll should wait for more events. Temporal treats a paused run as closed
/// here.
fn is_active(execution: &Execution) -> bool {
    execution.is_running() && !execution.is_paused_manually()
}

/// Presents the close event of a run that a retry or a cron run follows as a continue-as-new.
/// Clients that do not declare `follows-next-run-id`, among them the Java and Go SDKs, move to the
/// next run only after such an event.
#[expect(deprecated, reason = "Temporal still sets the failure")]
fn as_continued(event: HistoryEvent) -> Option<HistoryEvent> {
    let (new_execution_run_id, last_completion_result, failure) = match event.attributes? {
        Attributes::WorkflowExecutionCompletedEventAttributes(a) => {
            (a.new_execution_run_id, a.result, None)
        }
        Attributes::WorkflowExecutionFailedEventAttributes(a) => {
            (a.new_execution_run_id, None, a.failure)
        }
        Attributes::WorkflowExecutionTimedOutEventAttributes(a) => {
            (a.new_execution_run_id, None, Some(run_timeout_failure()))
        }
        _ => return None,
    };
    if new_execution_run_id.is_empty() {
        return None;
    }

    let attributes = WorkflowExecutionContinuedAsNewEventAttributes {
        new_execution_run_id,
        last_completion_result,
        failure,
        ..Default::default()
    };
    Some(HistoryEvent {
        event_type: EventType::WorkflowExecutionContinuedAsNew as i32,
        attributes: Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(attributes)),
        ..event
    })
}

/// Returns the synthesized workflow task events. Those of a transient task omit the worker's
/// identity, as in Temporal.
fn anonymous(state: &StateReply) -> Vec<HistoryEvent> {
    let speculative = state.speculative.as_ref();
    let mut events = unwritten_events(&state.execution, speculative, state.started.as_ref());
    let is_transient = state.workflow_task().is_some_and(|task| !task.written);
    if !is_transient {
        return events;
    }

    for event in &mut events {
        if let Some(Attributes::WorkflowTaskStartedEventAttributes(started)) = &mut event.attributes
        {
            started.identity.clear();
        }
    }
    events
}
