//! The event log of a namespace: its retention setting, reads, and the encoding of cursors.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use everlog_engine::{
    entity::event_log::{
        Logged, is_logged,
        read::{Cursor, Found, PAGE_EVENTS_MAX, Page, Query, Start},
    },
    schedule::decide::action_result,
};
use everlog_proto::{
    api::{enums::v1::EventType, history::v1::HistoryEvent},
    events::v1::{
        Event, ReadEventsRequest, ReadEventsResponse, ScheduleAction, UpdateEventLogRequest,
        UpdateEventLogResponse,
    },
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{BlockId, NamespaceId},
    time::{duration, fault, proto_duration},
};
use prost::{
    Message as _,
    encoding::{decode_varint, encode_varint},
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    admission::reads::{PAGE_BYTES, Source},
    backend::CallError,
    call::{CallResult, Scope, encode},
};

const DEFAULT_RETENTION: Duration = Duration::from_hours(7 * 24);
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Maximum length of a filter. Every shard parses it for each read.
const FILTER_BYTES_MAX: usize = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A cursor's kind and version.
const CURSOR_PREFIX: [u8; 2] = [b'c', 1];

pub(crate) async fn update(scope: Scope, request: UpdateEventLogRequest) -> CallResult {
    let given = request.retention.as_ref();
    if let Some(fault) = fault(given) {
        return Err(Status::invalid_argument(format!("invalid retention: {fault}")));
    }
    let retention = match given {
        Some(_) => duration(given),
        None => current_retention(&scope).await?.unwrap_or(DEFAULT_RETENTION),
    };

    scope.call.shared.backend.event_log.set_retention(scope.namespace_id(), retention).await?;
    Ok(encode(&UpdateEventLogResponse { retention: Some(proto_duration(retention)) }))
}

/// `None` if the log is disabled.
async fn current_retention(scope: &Scope) -> Result<Option<Duration>, CallError> {
    let query = Query {
        namespace_id: scope.namespace_id().clone(),
        start: Start::Latest,
        filter: String::new(),
        event_types: Vec::new(),
        events_max: 1,
    };
    match scope.call.shared.backend.event_log.read(&query).await {
        Err(CallError::Reject(Reject::FailedPrecondition(_))) => Ok(None),
        page => Ok(Some(page?.retention)),
    }
}

pub(crate) async fn read(scope: Scope, request: ReadEventsRequest) -> CallResult {
    let backend = &scope.call.shared.backend;
    let log = LogId::new(&backend.metadata.info().cluster_id, scope.namespace_id());

    let mut event_types = request.event_types;
    event_types.sort_unstable();
    event_types.dedup();
    if let Some(other) =
        event_types.iter().find(|kind| !EventType::try_from(**kind).is_ok_and(is_logged))
    {
        let name = EventType::try_from(*other).unwrap_or_default().as_str_name();
        return Err(Status::invalid_argument(format!(
            "the event log has no events of the type {name}"
        )));
    }
    if request.filter.len() > FILTER_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the filter is longer than {FILTER_BYTES_MAX} bytes"
        )));
    }
    if !request.filter.is_empty() {
        super::visibility::check_filter_allowed(&scope)?;
    }

    let events_max = usize::try_from(request.page_size).ok().filter(|size| *size > 0);
    let mut query = Query {
        namespace_id: scope.namespace_id().clone(),
        start: log.start(&request.cursor)?,
        filter: request.filter,
        event_types,
        events_max: events_max.unwrap_or(PAGE_EVENTS_MAX).min(PAGE_EVENTS_MAX),
    };

    let until = Instant::now() + scope.call.long_poll_timeout(WAIT_MAX);
    loop {
        scope.reserve(Source::AllShards, PAGE_BYTES).await;
        let page = backend.event_log.read(&query).await?;
        if !request.wait || !page.events.is_empty() || Instant::now() >= until {
            return Ok(encode(&log.response(&scope.namespace.name, page)?));
        }

        scope.read_slot().release();
        if page.is_caught_up {
            sleep(POLL_INTERVAL).await;
        }
        query.start = Start::At(Cursor::of(&page.to));
    }
}

/// Identifies the log of one namespace in one cluster. A cluster restored from a backup has a
/// different id.
#[derive(Clone, Copy)]
struct LogId(u64);

impl LogId {
    fn new(cluster_id: &str, namespace_id: &NamespaceId) -> LogId {
        LogId(xxhash_rust::xxh3::xxh3_64(format!("{cluster_id}\0{namespace_id}").as_bytes()))
    }

    fn cursor(self, cursor: &Cursor) -> String {
        let mut bytes =
            [&CURSOR_PREFIX[..], &self.0.to_be_bytes(), &cursor.epochs.to_be_bytes()].concat();
        for number in cursor.numbers.values() {
            encode_varint(*number, &mut bytes);
        }
        bytes.extend(checksum(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn start(self, cursor: &str) -> Result<Start, Status> {
        match cursor {
            "" | "earliest" => Ok(Start::Earliest),
            "latest" => Ok(Start::Latest),
            _ => match parse(cursor) {
                Some((log, cursor)) if log == self.0 => Ok(Start::At(cursor)),
                Some(_) => Err(Status::failed_precondition(
                    "the cursor belongs to another cluster or namespace",
                )),
                None => Err(Status::invalid_argument("the cursor is invalid")),
            },
        }
    }

    fn response(self, namespace: &str, page: Page) -> Result<ReadEventsResponse, Status> {
        let mut positions = page.from;
        let mut events = Vec::new();
        for found in page.events {
            positions.insert(found.block, found.after());
            let Found { block, number, epoch, at, run, event, .. } = found;
            let mut shown = Event {
                id: format!("{:016x}-{}-{number}-{epoch:016x}", self.0, block.index()),
                time: Some(at.proto()),
                namespace: namespace.to_owned(),
                execution: Some(run.info()),
                cursor: self.cursor(&Cursor::of(&positions)),
                ..Event::default()
            };

            match event {
                Logged::History { bytes, .. } => {
                    let event = HistoryEvent::decode(&bytes[..]);
                    shown.history_event =
                        Some(event.map_err(|error| Status::internal(error.to_string()))?);
                }
                Logged::Large { .. } => return Err(Status::internal("a large event was not read")),
                Logged::ScheduleAction { schedule_id, action } => {
                    shown.schedule_action =
                        Some(ScheduleAction { schedule_id, result: Some(action_result(&action)) });
                }
            }
            events.push(shown);
        }

        Ok(ReadEventsResponse {
            events,
            cursor: self.cursor(&Cursor::of(&page.to)),
            caught_up: page.is_caught_up,
        })
    }
}

fn parse(cursor: &str) -> Option<(u64, Cursor)> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
    let (bytes, sum) = bytes.split_last_chunk::<4>()?;
    if checksum(bytes) != *sum {
        return None;
    }

    let (log, rest) = bytes.strip_prefix(&CURSOR_PREFIX)?.split_first_chunk()?;
    let (epochs, mut rest) = rest.split_first_chunk()?;

    let blocks = BlockId::all();
    let numbers =
        blocks.map(|block| Some((block, decode_varint(&mut rest).ok()?))).collect::<Option<_>>()?;
    Some((u64::from_be_bytes(*log), Cursor { numbers, epochs: u64::from_be_bytes(*epochs) }))
}

/// Detects corrupted cursors, which would otherwise skip events silently.
fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxhash_rust::xxh3::xxh3_64(bytes) as u32).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use everlog_engine::entity::event_log::read::Position;
    use tonic::Code;

    use super::*;

    fn sample() -> Cursor {
        let blocks = BlockId::all();
        Cursor::of(
            &blocks
                .map(|block| {
                    (block, Position { next: u64::from(block.first_slot().get()).pow(3), epoch: 7 })
                })
                .collect(),
        )
    }

    #[test]
    fn the_cursor_encoding_is_stable() {
        let cursor = LogId::new("cluster", &"ns".into()).cursor(&sample()).into_bytes();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/event-cursor-1.bin");
        assert_eq!(everlog_state::testing::golden_file(path, || cursor.clone()), cursor);
    }

    #[test]
    fn a_modified_or_foreign_cursor_is_rejected() {
        let log = LogId::new("cluster", &"ns".into());
        let cursor = log.cursor(&sample());
        assert_eq!(log.start(&cursor).unwrap(), Start::At(sample()));
        for other in [LogId::new("restored", &"ns".into()), LogId::new("cluster", &"other".into())]
        {
            assert_eq!(other.start(&cursor).unwrap_err().code(), Code::FailedPrecondition);
        }
        for at in 1..cursor.len() {
            let letter = if &cursor[at..=at] == "A" { "B" } else { "A" };
            for damaged in [&cursor[..at], &[&cursor[..at], letter, &cursor[at + 1..]].concat()] {
                assert_eq!(log.start(damaged).unwrap_err().code(), Code::InvalidArgument);
            }
        }
    }
}
