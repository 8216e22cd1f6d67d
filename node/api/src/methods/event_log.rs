//! The event log of a namespace: its switch, its pages, and cursors as callers see them.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use everlog_engine::{
    base::{
        key::{SLOTS, SLOTS_PER_BLOCK},
        time::{duration, fault},
    },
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
use prost::{
    Message as _,
    encoding::{decode_varint, encode_varint},
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    call::{Answer, Scope, encode},
    route::Failure,
};

const WAIT_MAX: Duration = Duration::from_secs(20);
/// A call that waits is answered so long before its deadline.
const DEADLINE_MARGIN: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A cursor's kind and version.
const CURSOR_PREFIX: [u8; 2] = [b'c', 1];

pub(crate) async fn update(scope: Scope, request: UpdateEventLogRequest) -> Answer {
    let retention = request.retention.as_ref();
    if let Some(fault) = fault(retention).or(retention.is_none().then_some("it is not set")) {
        return Err(Status::invalid_argument(format!("invalid retention: {fault}")));
    }
    let updated = scope.call.shared.backend.retain_events(scope.namespace_id(), duration(retention)).await;
    updated.map_err(|error| Failure::from(error).into_status())?;
    Ok(encode(&UpdateEventLogResponse {}))
}

pub(crate) async fn read(scope: Scope, request: ReadEventsRequest) -> Answer {
    let backend = &scope.call.shared.backend;
    let log = LogId::new(&backend.cluster().cluster_id, scope.namespace_id());
    let mut event_types = request.event_types;
    event_types.sort_unstable();
    event_types.dedup();
    if let Some(other) = event_types.iter().find(|kind| !EventType::try_from(**kind).is_ok_and(is_logged)) {
        let name = EventType::try_from(*other).unwrap_or_default().as_str_name();
        return Err(Status::invalid_argument(format!("the event log has no events of the type {name}")));
    }
    if !request.filter.is_empty() {
        super::visibility::check_filter_allowed(&scope)?;
    }
    let events_max = usize::try_from(request.page_size).ok().filter(|size| *size > 0);
    let mut query = Query {
        namespace_id: scope.namespace_id().to_owned(),
        start: log.start(&request.cursor)?,
        filter: request.filter,
        event_types,
        events_max: events_max.unwrap_or(PAGE_EVENTS_MAX).min(PAGE_EVENTS_MAX),
    };
    let timeout = scope.call.remaining().map_or(WAIT_MAX, |left| left.saturating_sub(DEADLINE_MARGIN));
    let until = Instant::now() + timeout.min(WAIT_MAX);
    loop {
        let page = backend.read_events(&query).await.map_err(|error| Failure::from(error).into_status())?;
        if !request.wait || !page.events.is_empty() || Instant::now() >= until {
            return Ok(encode(&log.response(&scope.namespace.name, page)?));
        }
        if page.is_caught_up {
            sleep(LOOK_EVERY).await;
        }
        query.start = Start::At(Cursor::of(&page.to));
    }
}

/// Names the log of one namespace in one cluster. A restore makes another cluster.
#[derive(Clone, Copy)]
struct LogId(u64);

impl LogId {
    fn new(cluster_id: &str, namespace_id: &str) -> LogId {
        LogId(xxhash_rust::xxh3::xxh3_64(format!("{cluster_id}\0{namespace_id}").as_bytes()))
    }

    fn cursor(self, cursor: &Cursor) -> String {
        let mut bytes = [&CURSOR_PREFIX[..], &self.0.to_be_bytes(), &cursor.epochs.to_be_bytes()].concat();
        cursor.numbers.values().for_each(|number| encode_varint(*number, &mut bytes));
        bytes.extend(checksum(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn start(self, cursor: &str) -> Result<Start, Status> {
        match cursor {
            "" | "earliest" => Ok(Start::Earliest),
            "latest" => Ok(Start::Latest),
            _ => match parse(cursor) {
                Some((log, cursor)) if log == self.0 => Ok(Start::At(cursor)),
                Some(_) => Err(Status::failed_precondition("the cursor is of another cluster or namespace")),
                None => Err(Status::invalid_argument("the cursor is damaged")),
            },
        }
    }

    fn response(self, namespace: &str, page: Page) -> Result<ReadEventsResponse, Status> {
        let (mut positions, mut events) = (page.from, Vec::new());
        for found in page.events {
            positions.insert(found.block, found.after());
            let Found { block, number, epoch, at, run, event, .. } = found;
            let mut shown = Event {
                id: format!("{:016x}-{}-{number}-{epoch:016x}", self.0, block / SLOTS_PER_BLOCK),
                time: Some(at.proto()),
                namespace: namespace.to_owned(),
                execution: Some(run.info()),
                cursor: self.cursor(&Cursor::of(&positions)),
                ..Event::default()
            };
            match event {
                Logged::History { bytes, .. } => {
                    let event = HistoryEvent::decode(&bytes[..]);
                    shown.history_event = Some(event.map_err(|error| Status::internal(error.to_string()))?);
                }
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
    let (bytes, _) = bytes.split_last_chunk::<4>().filter(|(bytes, sum)| checksum(bytes) == **sum)?;
    let (log, rest) = bytes.strip_prefix(&CURSOR_PREFIX)?.split_first_chunk()?;
    let (epochs, mut rest) = rest.split_first_chunk()?;
    let blocks = (0..SLOTS).step_by(SLOTS_PER_BLOCK.into());
    let numbers = blocks.map(|block| Some((block, decode_varint(&mut rest).ok()?))).collect::<Option<_>>()?;
    Some((u64::from_be_bytes(*log), Cursor { numbers, epochs: u64::from_be_bytes(*epochs) }))
}

/// A cursor with one wrong letter would skip events.
fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxhash_rust::xxh3::xxh3_64(bytes) as u32).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use everlog_engine::entity::event_log::read::Position;
    use tonic::Code;

    use super::*;

    fn sample() -> Cursor {
        let blocks = (0..SLOTS).step_by(SLOTS_PER_BLOCK.into());
        Cursor::of(
            &blocks.map(|block| (block, Position { next: u64::from(block).pow(3), epoch: 7 })).collect(),
        )
    }

    #[test]
    fn a_cursor_is_what_it_was() {
        let cursor = LogId::new("cluster", "ns").cursor(&sample()).into_bytes();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/event-cursor-1.bin");
        assert_eq!(everlog_engine::testing::golden_file(path, || cursor.clone()), cursor);
    }

    #[test]
    fn a_cursor_counts_unchanged_and_in_its_own_log_only() {
        let log = LogId::new("cluster", "ns");
        let cursor = log.cursor(&sample());
        assert_eq!(log.start(&cursor).unwrap(), Start::At(sample()));
        for other in [LogId::new("restored", "ns"), LogId::new("cluster", "other")] {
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
