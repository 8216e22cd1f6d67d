//! Measures the nesting depth of a protobuf message without decoding it.
//!
//! Protobuf decoders have a recursion limit: 100 levels in our replicas and in the core of most
//! SDKs. Encoders have none, so without this check we could write a message that cannot be read
//! back.

use everlog_proto::Fields;
use prost::encoding::WireType;

/// The recursion limit of protobuf decoders.
pub const LEVELS_MAX: usize = 100;

/// Type information that distinguishes nested messages from other length-delimited fields.
pub trait Schema: Sized {
    /// Returns a lookup from a field number of `message` to that field's message type, if it has
    /// one.
    fn fields(&self, message: &[u8]) -> impl Fn(u32) -> Option<Self>;
}

/// No type information: every length-delimited field counts as a message. The measured depth is an
/// upper bound.
pub struct Unknown;

impl Schema for Unknown {
    fn fields(&self, _message: &[u8]) -> impl Fn(u32) -> Option<Unknown> {
        |_| Some(Unknown)
    }
}

/// Whether `message` nests more than `levels` messages deep. False for malformed input, which the
/// decoder rejects anyway.
pub fn is_deeper<S: Schema>(message: &[u8], levels: usize, schema: &S) -> bool {
    // A level takes two bytes at least: a key and a length.
    if message.len() < 2 * (levels + 1) {
        return false;
    }

    let fields = schema.fields(message);
    // The API has no groups, but a decoder that skips unknown groups recurses into them.
    let mut groups = 0;
    for field in Fields::of(message).entering_groups() {
        let Ok(field) = field else { return false };
        match field.wire_type {
            WireType::StartGroup => groups += 1,
            WireType::EndGroup => groups -= usize::from(groups > 0),
            _ => {}
        }

        if groups > levels {
            return true;
        }
        if let Some(value) = field.delimited()
            && groups == 0
            && let Some(schema) = fields(field.number)
            && (levels == 0 || is_deeper(value, levels - 1, &schema))
        {
            return true;
        }
    }
    false
}
