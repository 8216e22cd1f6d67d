//! An iterator over the fields of an encoded message, which decodes none of them.

use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

/// One occurrence of a field in an encoded message.
#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    /// The number of the field in its message.
    pub number: u32,
    /// The encoding of the value.
    pub wire_type: WireType,
    /// The bytes after the key and the length prefix.
    pub value: &'a [u8],
    /// The whole field, from its key on.
    pub bytes: &'a [u8],
}

impl<'a> Field<'a> {
    /// Returns the value of a length-delimited field: a string, bytes, a message or a packed list.
    #[inline]
    pub fn delimited(&self) -> Option<&'a [u8]> {
        (self.wire_type == WireType::LengthDelimited).then_some(self.value)
    }

    /// Returns the value of a varint field.
    #[inline]
    pub fn varint(&self) -> Option<u64> {
        let mut value = (self.wire_type == WireType::Varint).then_some(self.value)?;
        decode_varint(&mut value).ok()
    }
}

/// The fields of an encoded message, in their order on the wire. A malformed field yields the
/// decoder's error, and ends the iteration.
#[derive(Clone, Debug)]
pub struct Fields<'a> {
    rest: &'a [u8],
    enters_groups: bool,
}

impl<'a> Fields<'a> {
    /// Iterates over a message. A group is one field.
    #[inline]
    pub fn of(message: &'a [u8]) -> Fields<'a> {
        Fields { rest: message, enters_groups: false }
    }

    /// Yields the start of a group, its fields and its end separately, and does not check that
    /// they match.
    #[inline]
    pub fn entering_groups(self) -> Fields<'a> {
        Fields { enters_groups: true, ..self }
    }

    /// The bytes after the last field that was yielded.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[inline]
    fn take_field(&mut self) -> Result<Field<'a>, DecodeError> {
        let start = std::mem::take(&mut self.rest);
        let mut rest = start;
        let (number, wire_type) = decode_key(&mut rest)?;

        let mut value = rest;
        match wire_type {
            WireType::Varint => _ = decode_varint(&mut rest)?,
            WireType::LengthDelimited
                if let Ok(length) = usize::try_from(decode_varint(&mut value)?)
                    && let Some(after) = value.get(length..) =>
            {
                rest = after;
            }
            WireType::StartGroup | WireType::EndGroup if self.enters_groups => {}
            // This also reports a length beyond the end of the message.
            _ => skip_field(wire_type, number, &mut rest, DecodeContext::default())?,
        }

        self.rest = rest;
        let consumed = |from: &'a [u8]| &from[..from.len() - rest.len()];
        Ok(Field { number, wire_type, value: consumed(value), bytes: consumed(start) })
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<Field<'a>, DecodeError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() { None } else { Some(self.take_field()) }
    }
}
