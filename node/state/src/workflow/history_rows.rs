//! The rows of a history. Each is an encoded `History` message, under the id of its first event.

use bytes::Bytes;
use everlog_proto::{Fields, api::enums::v1::EventType};
use everlog_types::key::RunKey;
use prost::{
    Message,
    encoding::{WireType, check_wire_type},
};

use crate::{
    base::{
        event::is_close,
        rows::{self, Rows},
    },
    workflow::record::{EncodedEvent, Event, Record},
};

/// A history row is read whole, even for one event, so it ends with the event that exceeds this
/// size.
const HISTORY_ROW_BYTES_MAX: usize = 64 << 10;

/// Writes the events of some records. They must be those of the entry that is being applied, so
/// that a repair can [derive](crate::entity::entry::derive_history) the same rows.
pub fn append(rows: &mut impl Rows, run: &RunKey, records: &[Record]) {
    for_each_row(run, records, |key, value| rows.put_new(key, value));
}

/// Passes the key and the value of each row that [`append`] writes.
pub(crate) fn for_each_row(
    run: &RunKey,
    records: &[Record],
    mut visit: impl FnMut(Vec<u8>, Vec<u8>),
) {
    let events: Vec<_> = records.iter().flat_map(Record::events).collect();
    for events in in_rows(&events) {
        visit(rows::history_key(run, events[0].id), history_bytes(events));
    }
}

/// Splits the events of one change into rows.
pub fn in_rows<'a>(
    events: &'a [EncodedEvent<&'a Bytes>],
) -> impl Iterator<Item = &'a [EncodedEvent<&'a Bytes>]> {
    let mut bytes = 0;
    events.chunk_by(move |before, _| {
        bytes += before.bytes.len();
        let fits = bytes < HISTORY_ROW_BYTES_MAX;
        if !fits {
            bytes = 0;
        }
        fits
    })
}

/// Encodes events as the API's `History` message. Concatenated rows are again a valid `History`.
fn history_bytes(events: &[EncodedEvent<&Bytes>]) -> Vec<u8> {
    const EVENTS_FIELD: u8 = 1 << 3 | 2;
    let mut bytes = Vec::with_capacity(events.iter().map(|event| event.bytes.len() + 6).sum());
    for event in events {
        bytes.push(EVENTS_FIELD);
        prost::encoding::encode_varint(event.bytes.len() as u64, &mut bytes);
        bytes.extend_from_slice(event.bytes);
    }
    bytes
}

/// Decodes concatenated history rows.
pub fn decode_history(
    bytes: &[u8],
) -> Result<everlog_proto::api::history::v1::History, prost::DecodeError> {
    everlog_proto::api::history::v1::History::decode(bytes)
}

/// Decodes the events of a history row from id `from` on, keeping their original bytes.
pub fn events_of(row: &[u8], from: i64) -> Result<Vec<Event>, prost::DecodeError> {
    let mut events = Vec::new();
    for field in Fields::of(row) {
        let field = field?;
        check_wire_type(WireType::LengthDelimited, field.wire_type)?;
        let event = Event::of_bytes(Bytes::copy_from_slice(field.value))?;
        if event.event.event_id >= from {
            events.push(event);
        }
    }
    Ok(events)
}

/// Two fields of a `HistoryEvent`.
#[derive(Message)]
struct EventHead {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(enumeration = "EventType", tag = "3")]
    event_type: i32,
}

/// A `History` whose repeated field is read as a single one, so that its last event wins.
#[derive(Message)]
struct LastEvent {
    #[prost(message, optional, tag = "1")]
    event: Option<EventHead>,
}

fn last_event(row: &[u8]) -> Option<EventHead> {
    LastEvent::decode(row).ok()?.event
}

/// The id of the last event of a row. Decodes no payload.
pub fn last_event_id(row: &[u8]) -> Option<i64> {
    last_event(row).map(|event| event.id)
}

/// Whether a row begins or closes its history.
pub fn is_boundary(key: &[u8], row: &[u8]) -> bool {
    rows::history_first_event(key) == Some(1)
        || last_event(row).is_some_and(|event| is_close(event.event_type()))
}
