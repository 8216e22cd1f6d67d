//! Builds history pages from stored bytes.
//!
//! Events are stored in their wire format, and each row is an encoded `History` message.
//! Concatenated rows are therefore one longer `History`. So pages are sliced and joined without
//! decoding events; only each event's offset and id are read.

use std::ops::RangeInclusive;

use bytes::Bytes;
use everlog_engine::workflow::reply::WorkflowTaskReply;
use everlog_proto::{Fields, api::history::v1::HistoryEvent};
use everlog_state::base::token::{TaskToken, TokenTask};
use everlog_types::key::RunKey;
use prost::{
    DecodeError, Message,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::Status;

use crate::{
    backend::{HistoryRead, Order},
    call::Call,
    methods::history_token::{Origin, Token},
    replay::Technique,
    route::RouteError,
    shared::Shared,
};

/// `History.events`
const EVENTS: u32 = 1;
/// `HistoryEvent.event_id`
const EVENT_ID: u32 = 1;
/// `PollWorkflowTaskQueueResponse.history`
const POLL_HISTORY: u32 = 8;

/// The maximum number of rows per page. A row holds the events of one commit.
pub(crate) const PAGE_ROWS_MAX: usize = 256;
/// A page ends after the row that exceeds this size.
pub(crate) const PAGE_BYTES_MAX: usize = 4 << 20;

/// Consecutive events of a run, encoded as a `History` message.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) history: Vec<u8>,
    /// The ids of the first and last event, in read order. `None` if the page is empty.
    pub(crate) span: Option<(i64, i64)>,
}

impl Page {
    pub(crate) fn push(&mut self, event: &HistoryEvent) {
        encode_key(EVENTS, WireType::LengthDelimited, &mut self.history);
        encode_varint(event.encoded_len() as u64, &mut self.history);
        event.encode_raw(&mut self.history);
        let first = self.span.map_or(event.event_id, |(first, _)| first);
        self.span = Some((first, event.event_id));
    }

    fn push_raw(&mut self, event: &RawEvent<'_>) {
        self.history.extend_from_slice(event.bytes);
        let first = self.span.map_or(event.id, |(first, _)| first);
        self.span = Some((first, event.id));
    }
}

/// The bulk read of the first page of the events `from..=to`.
pub(crate) fn first_page(from: i64, to: i64) -> HistoryRead {
    HistoryRead {
        from,
        to,
        order: Order::Forward,
        rows_max: PAGE_ROWS_MAX,
        bytes_max: PAGE_BYTES_MAX,
        is_urgent: false,
    }
}

/// Reads up to one page of events.
pub(crate) async fn read_page(
    shared: &Shared,
    run: &RunKey,
    read: HistoryRead,
) -> Result<Page, RouteError> {
    let HistoryRead { from, to, order, .. } = read;
    let rows = shared.backend.shards.history(run, read).await?;
    Ok(page_of(run, &rows, from..=to, order)?)
}

/// The events of some history rows that are in a range.
pub(crate) fn page_of(
    run: &RunKey,
    rows: &[Bytes],
    ids: RangeInclusive<i64>,
    order: Order,
) -> Result<Page, Status> {
    let mut page =
        Page { history: Vec::with_capacity(rows.iter().map(Bytes::len).sum()), span: None };
    for row in rows {
        let mut events = RawEvent::all(row).map_err(|error| corrupt(run, &error))?;
        if matches!(order, Order::Backward) {
            events.reverse();
        }

        // The first and the last row may reach beyond the range.
        for event in events.iter().filter(|event| ids.contains(&event.id)) {
            page.push_raw(event);
        }
    }
    Ok(page)
}

fn corrupt(run: &RunKey, error: &DecodeError) -> Status {
    tracing::error!(?run, %error, "a history row is corrupt");
    Status::data_loss("history is corrupted")
}

/// Like [`workflow_task`], for one that no queue knows of: it comes with the response to a start or
/// to a completion.
pub(crate) async fn inline_workflow_task(
    call: &Call,
    task: Box<WorkflowTaskReply>,
) -> Result<Bytes, RouteError> {
    if let Some(delivery) = call.delivery() {
        delivery.add_task(&task.response.task_token);
    }
    workflow_task(call, task).await
}

/// Encodes a workflow task with its history. If the history exceeds one page, the response has a
/// token for `GetWorkflowExecutionHistory`.
pub(crate) async fn workflow_task(
    call: &Call,
    mut task: Box<WorkflowTaskReply>,
) -> Result<Bytes, RouteError> {
    let WorkflowTaskReply { response, history: span } = &mut *task;
    let is_replay = response.query.is_some()
        && TaskToken::decode(&response.task_token)
            .is_ok_and(|it| matches!(it.task, TokenTask::Replay { .. }));
    if is_replay {
        span.suffix = Technique::of(&call.client.name).prepare(response, span.to);
    }

    let shared = &call.shared;
    shared.signer().sign(&mut response.task_token);

    let mut page = Page::default();
    let mut next = span.from;
    if span.from <= span.to {
        let read = HistoryRead { is_urgent: !is_replay, ..first_page(span.from, span.to) };
        page = if span.rows.is_empty() {
            read_page(shared, &span.run, read).await?
        } else {
            page_of(&span.run, &span.rows, span.from..=span.to, read.order)?
        };
        let Some((_, last)) = page.span else {
            return Err(Status::data_loss("no events in workflow history").into());
        };
        next = last + 1;
    }

    if next > span.to {
        for event in &span.suffix {
            page.push(event);
        }
    } else {
        let origin = match response.query {
            _ if is_replay => Origin::Read,
            Some(_) => Origin::QueryTask,
            None => Origin::WorkflowTask,
        };
        let token = Token::forward(&span.run.run_id, next).with_origin(origin);
        response.next_page_token = token.of_replay(is_replay.then_some(span.to)).encode();
    }
    Ok(with_message(response, POLL_HISTORY, Some(&page.history)))
}

/// Encodes `message` and appends an already encoded message as field number `field`.
pub(crate) fn with_message(message: &impl Message, field: u32, encoded: Option<&[u8]>) -> Bytes {
    let mut bytes =
        Vec::with_capacity(message.encoded_len() + encoded.map_or(0, |bytes| bytes.len() + 12));
    // Encoding into a `Vec` cannot fail.
    message.encode_raw(&mut bytes);
    if let Some(encoded) = encoded {
        encode_key(field, WireType::LengthDelimited, &mut bytes);
        encode_varint(encoded.len() as u64, &mut bytes);
        bytes.extend_from_slice(encoded);
    }
    bytes.into()
}

/// One encoded event within a `History`, including its field key and length prefix.
struct RawEvent<'a> {
    id: i64,
    bytes: &'a [u8],
}

impl RawEvent<'_> {
    fn all(history: &[u8]) -> Result<Vec<RawEvent<'_>>, DecodeError> {
        let mut events = Vec::new();
        for field in Fields::of(history) {
            let field = field?;
            if let (EVENTS, Some(event)) = (field.number, field.delimited()) {
                events.push(RawEvent { id: event_id(event)?, bytes: field.bytes });
            }
        }
        Ok(events)
    }
}

/// Reads an encoded event's id. We write it first, but protobuf allows any field order.
fn event_id(event: &[u8]) -> Result<i64, DecodeError> {
    for field in Fields::of(event) {
        let field = field?;
        if field.number == EVENT_ID
            && let Some(id) = field.varint()
        {
            return Ok(id as i64);
        }
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::{
        history::v1::History, workflowservice::v1::PollWorkflowTaskQueueResponse,
    };

    use super::*;

    fn event(event_id: i64) -> HistoryEvent {
        HistoryEvent { event_id, task_id: 7, worker_may_ignore: true, ..HistoryEvent::default() }
    }

    #[test]
    fn events_are_found_without_decoding_them() {
        let history = History { events: [3, 4, 300].map(event).to_vec() };
        let bytes = history.encode_to_vec();
        let raw = RawEvent::all(&bytes).unwrap();
        assert_eq!(raw.iter().map(|event| event.id).collect::<Vec<_>>(), [3, 4, 300]);
        let joined: Vec<u8> = raw.iter().rev().flat_map(|event| event.bytes).copied().collect();
        assert_eq!(History::decode(joined.as_slice()).unwrap().events, [300, 4, 3].map(event));
        assert!(RawEvent::all(&bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn a_page_is_a_history() {
        let mut page = Page::default();
        page.push(&event(5));
        page.push(&event(6));
        assert_eq!(page.span, Some((5, 6)));
        let response = PollWorkflowTaskQueueResponse { task_token: vec![1], ..Default::default() };
        let bytes = with_message(&response, POLL_HISTORY, Some(&page.history));
        let decoded = PollWorkflowTaskQueueResponse::decode(bytes).unwrap();
        assert_eq!(decoded.task_token, [1]);
        assert_eq!(decoded.history.unwrap().events, [5, 6].map(event));
    }
}
