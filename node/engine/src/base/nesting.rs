//! How deep messages are nested inside each other, told from their bytes alone.
//!
//! Whoever reads protobuf stops somewhere: replicas, and the core of most SDKs, at 100 messages inside each
//! other. A message that was made here can be written whatever its depth, and is then read by nobody.

use prost::encoding::{WireType, decode_key, decode_varint};

/// Messages inside each other that can be read.
pub const LEVELS_MAX: usize = 100;

/// What the fields of a message are.
pub trait Schema: Sized {
    /// Looks at a message of this type. The answer tells the type of the message in a field, if one is there.
    fn fields(&self, message: &[u8]) -> impl Fn(u32) -> Option<Self>;
}

/// Nobody knows. All that may be a message counts as one, so what is found is too much, and never too little.
pub struct Unknown;

impl Schema for Unknown {
    fn fields(&self, _message: &[u8]) -> impl Fn(u32) -> Option<Unknown> {
        |_| Some(Unknown)
    }
}

/// Whether more than so many levels of messages are in a message. What is malformed has no levels: its decoder
/// rejects it.
pub fn is_deeper<S: Schema>(mut message: &[u8], levels: usize, schema: &S) -> bool {
    // A level takes two bytes at least: a key and a length.
    if message.len() < 2 * (levels + 1) {
        return false;
    }
    let fields = schema.fields(message);
    // Groups are unknown to the API, and whoever skips them goes as deep.
    let mut groups = 0;
    while !message.is_empty() {
        let Ok((field, wire_type)) = decode_key(&mut message) else { return false };
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut message).map(|_| 0),
            WireType::SixtyFourBit => Ok(8),
            WireType::ThirtyTwoBit => Ok(4),
            WireType::LengthDelimited => decode_varint(&mut message),
            WireType::StartGroup => {
                groups += 1;
                Ok(0)
            }
            WireType::EndGroup => {
                groups -= usize::from(groups > 0);
                Ok(0)
            }
        };
        let length = length.ok().and_then(|length| usize::try_from(length).ok());
        let Some((value, rest)) = length.and_then(|length| message.split_at_checked(length)) else {
            return false;
        };
        message = rest;
        if groups > levels {
            return true;
        }
        if wire_type == WireType::LengthDelimited
            && groups == 0
            && let Some(schema) = fields(field)
            && (levels == 0 || is_deeper(value, levels - 1, &schema))
        {
            return true;
        }
    }
    false
}
