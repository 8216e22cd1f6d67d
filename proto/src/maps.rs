//! Deterministic protobuf encoding.
//!
//! prost stores map fields in hash maps, so the encoding of a message differs between processes.
//! Replicas must write identical bytes, so this module sorts the encoded entries of each map.

use std::ops::Range;

use prost::Name;

use crate::Fields;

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
    let mut of = 0;
    let mut at = 0;
    // The iterator starts again at each field, because the bytes change in between.
    while let Some(Ok(encoded)) = Fields::of(&bytes[at..]).next() {
        let (number, end) = (encoded.number, at + encoded.bytes.len());
        let body = end - encoded.value.len();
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
