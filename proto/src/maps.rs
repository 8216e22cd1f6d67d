//! Deterministic protobuf encoding.
//!
//! prost stores map fields in hash maps, so the encoding of a message differs between processes. Replicas must write
//! identical bytes, so this module sorts the encoded entries of each map.

use std::ops::Range;

use prost::{
    Name,
    encoding::{WireType, decode_key, decode_varint},
};

include!("../generated/maps.rs");

/// A message that contains maps, at any depth. Other messages are not in the table.
struct Message {
    name: &'static str,
    fields: &'static [Field],
}

/// A field that is a map, or leads to one.
struct Field {
    number: u32,
    is_map: bool,
    /// The table index of the field's message type.
    message: Option<usize>,
}

/// Encodes a message deterministically: equal messages give equal bytes, except inside an `Any`.
pub fn encode_ordered<M: prost::Message + Name>(message: &M) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    if let Ok(found) = MESSAGES.binary_search_by(|known| known.name.cmp(&M::full_name())) {
        order(&MESSAGES[found], &mut bytes);
    }
    bytes
}

/// Sorts the entries of all maps in place. The entries of one map are contiguous.
fn order(message: &Message, bytes: &mut [u8]) {
    let mut entries: Vec<Range<usize>> = Vec::new();
    let (mut of, mut at) = (0, 0);
    while let Some((number, body, end)) = next_field(bytes, at) {
        let field = message.fields.iter().find(|field| field.number == number);
        if let Some(inner) = field.and_then(|field| field.message) {
            order(&MESSAGES[inner], &mut bytes[body..end]);
        }
        if number != of {
            sort(bytes, &entries);
            entries.clear();
            of = number;
        }
        if field.is_some_and(|field| field.is_map) {
            entries.push(at..end);
        }
        at = end;
    }
    sort(bytes, &entries);
}

/// Parses the field at offset `at`: its number, and the start and end offsets of its body. `None` at the end.
pub(crate) fn next_field(bytes: &[u8], at: usize) -> Option<(u32, usize, usize)> {
    let mut rest = bytes.get(at..).filter(|rest| !rest.is_empty())?;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let length = match wire_type {
        WireType::Varint => {
            decode_varint(&mut rest).ok()?;
            0
        }
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::LengthDelimited => decode_varint(&mut rest).ok()? as usize,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    let body = bytes.len() - rest.len();
    let end = body.checked_add(length).filter(|end| *end <= bytes.len())?;
    Some((number, body, end))
}

/// Sorts adjacent entries by their bytes.
fn sort(bytes: &mut [u8], entries: &[Range<usize>]) {
    if entries.is_sorted_by_key(|entry| &bytes[entry.clone()]) {
        return;
    }
    let mut sorted: Vec<&[u8]> = entries.iter().map(|entry| &bytes[entry.clone()]).collect();
    sorted.sort_unstable();
    let sorted = sorted.concat();
    let from = entries[0].start;
    bytes[from..from + sorted.len()].copy_from_slice(&sorted);
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::api::{
        common::v1::{Memo, Payload, Payloads},
        failure::v1::{ApplicationFailureInfo, Failure, failure::FailureInfo},
        history::v1::{HistoryEvent, WorkflowExecutionStartedEventAttributes, history_event::Attributes},
        workflowservice::v1::StartBatchOperationRequest,
    };

    /// Each call creates maps with a different iteration order.
    fn event() -> HistoryEvent {
        let payload = |data: &str| Payload {
            metadata: (0..9).map(|key| (format!("key-{key}"), vec![key; usize::from(key)])).collect(),
            data: data.into(),
            ..Payload::default()
        };
        let details = Payloads { payloads: vec![payload("z"), payload("a")], ..Default::default() };
        let info = ApplicationFailureInfo { details: Some(details), ..Default::default() };
        let cause =
            Failure { failure_info: Some(FailureInfo::ApplicationFailureInfo(info)), ..Failure::default() };
        let started = WorkflowExecutionStartedEventAttributes {
            continued_failure: Some(Failure { cause: Some(Box::new(cause)), ..Failure::default() }),
            memo: Some(Memo { fields: (0..9).map(|n| (n.to_string(), payload("m"))).collect() }),
            ..Default::default()
        };
        HistoryEvent {
            event_id: 1,
            attributes: Some(Attributes::WorkflowExecutionStartedEventAttributes(started)),
            ..HistoryEvent::default()
        }
    }

    #[test]
    fn equal_messages_have_equal_bytes() {
        let bytes = encode_ordered(&event());
        for _ in 0..20 {
            assert_eq!(encode_ordered(&event()), bytes);
        }
        assert_eq!(HistoryEvent::decode(&*bytes).unwrap(), event(), "the same message, in its own order");
    }

    #[test]
    fn a_message_without_maps_stays_as_it_is() {
        let request = StartBatchOperationRequest { job_id: "b".into(), ..Default::default() };
        assert_eq!(encode_ordered(&request), request.encode_to_vec());
    }
}
