//! The storage encoding: `[kind][version]`, followed by bincode.
//!
//! bincode stores fields by position, so each struct is followed by the fields that later releases
//! have added, with a number before each, and then by a zero. To add a field to any stored struct
//! or struct variant, append it like this:
//!
//! ```text
//! #[serde(rename = "+zone", default, skip_serializing_if = "codec::is_default")]
//! pub zone: String,
//! ```
//!
//! While the field has its default, the bytes are those of the previous release. That release
//! rejects any other value, so a leader must set one only from a new feature level on. API messages
//! are stored as protobuf bytes.

mod decoder;
mod encoder;

use std::{fmt, ops::Deref};

use bincode::{
    DefaultOptions, Options as _,
    config::{FixintEncoding, WithOtherIntEncoding},
};
use bytes::Bytes;
use everlog_proto::encode_ordered;
use prost::{Message, Name};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};

#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("record is empty or truncated")]
    Short,
    #[error("record has kind {found}, expected {expected}")]
    Kind { expected: u8, found: u8 },
    #[error("record of kind {kind} has unknown version {version}")]
    Version { kind: u8, version: u8 },
    #[error("record cannot be decoded: {0}")]
    Decode(#[from] bincode::Error),
}

/// The byte after the last field of a struct. Added fields are numbered from 1.
const END_OF_STRUCT: u8 = 0;

type Options = WithOtherIntEncoding<DefaultOptions, FixintEncoding>;

/// No size limit: sizes are checked before a value is written. A length that exceeds the input is
/// still detected as corruption.
fn options() -> Options {
    DefaultOptions::new().with_fixint_encoding()
}

#[inline]
pub(crate) fn is_added(field: &str) -> bool {
    matches!(field.as_bytes(), [b'+', ..])
}

/// Whether an added field is left out of the encoding.
pub fn is_default<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// Encodes `value`, prefixed with its kind and version.
pub fn encode<T: Serialize>(kind: u8, version: u8, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    bytes.extend([kind, version]);
    append(&mut bytes, value);
    bytes
}

pub fn append<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    encoder::write(bytes, value).expect("plain data always encodes into memory");
}

/// The encoded size of `value` in bytes.
pub fn size<T: Serialize>(value: &T) -> usize {
    encoder::size(value).unwrap_or(usize::MAX)
}

/// Checks that the encoding of `value` can be decoded again.
pub fn check_round_trip<T: Serialize + DeserializeOwned>(value: &T) -> Result<(), CodecError> {
    let mut bytes = Vec::with_capacity(encoder::size(value)?);
    encoder::write(&mut bytes, value)?;
    decoder::read::<T>(&bytes)?;
    Ok(())
}

/// Appends `value`, prefixed with its length.
pub fn append_framed<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    let at = bytes.len();
    bytes.extend([0; size_of::<u64>()]);

    let from = bytes.len();
    append(bytes, value);

    let length = (bytes.len() - from) as u64;
    bytes[at..from].copy_from_slice(&length.to_le_bytes());
}

/// Splits a frame written by [`append_framed`] off the front of `bytes`.
pub fn take_framed<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], CodecError> {
    let (length, rest) = bytes.split_first_chunk().ok_or(CodecError::Short)?;
    let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| CodecError::Short)?;
    let (framed, rest) = rest.split_at_checked(length).ok_or(CodecError::Short)?;
    *bytes = rest;
    Ok(framed)
}

/// Appends a section of a state, prefixed with its name and version. A section with the default
/// value is omitted.
pub(crate) fn append_part<T: Serialize + Default + PartialEq>(
    bytes: &mut Vec<u8>,
    name: u8,
    version: u8,
    part: &T,
) {
    if !is_default(part) {
        bytes.extend([name, version]);
        append_framed(bytes, part);
    }
}

/// Splits a section written by [`append_part`] off the front of `bytes`. Returns its name, version
/// and body.
pub(crate) fn take_part<'a>(bytes: &mut &'a [u8]) -> Result<(u8, u8, &'a [u8]), CodecError> {
    let ([name, version], rest) = bytes.split_first_chunk().ok_or(CodecError::Short)?;
    *bytes = rest;
    Ok((*name, *version, take_framed(bytes)?))
}

/// Splits a record into its version and body, after checking its kind.
pub fn open(kind: u8, bytes: &[u8]) -> Result<(u8, &[u8]), CodecError> {
    match bytes {
        [found, version, body @ ..] if *found == kind => Ok((*version, body)),
        [found, _, ..] => Err(CodecError::Kind { expected: kind, found: *found }),
        _ => Err(CodecError::Short),
    }
}

pub fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, CodecError> {
    Ok(decoder::read(body)?)
}

/// Decodes the content of an enum, if it is the variant at this position. For earlier layouts of one
/// variant.
pub(crate) fn decode_variant<T: DeserializeOwned>(position: u32, body: &[u8]) -> Option<T> {
    decode_body(body.strip_prefix(&position.to_le_bytes())?).ok()
}

/// Checks kind and version of a record that has only one version, and returns its body.
pub fn body(kind: u8, version: u8, bytes: &[u8]) -> Result<&[u8], CodecError> {
    match open(kind, bytes)? {
        (found, body) if found == version => Ok(body),
        (found, _) => Err(CodecError::Version { kind, version: found }),
    }
}

/// Decodes a record that has only one version.
pub fn decode<T: DeserializeOwned>(kind: u8, version: u8, bytes: &[u8]) -> Result<T, CodecError> {
    decode_body(body(kind, version, bytes)?)
}

/// An API message inside a bincode record, stored as deterministic protobuf: equal messages have
/// equal bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Proto<M>(pub M);

impl<M> Deref for Proto<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.0
    }
}

impl<M: Message + Name> Serialize for Proto<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&encode_ordered(&self.0))
    }
}

impl<'de, M: Message + Default> Deserialize<'de> for Proto<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor<M>(std::marker::PhantomData<M>);
        impl<M: Message + Default> serde::de::Visitor<'_> for Visitor<M> {
            type Value = Proto<M>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("protobuf bytes")
            }

            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Proto<M>, E> {
                M::decode(bytes).map(Proto).map_err(E::custom)
            }

            fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<Proto<M>, E> {
                // From a slice, prost would copy each payload twice.
                M::decode(Bytes::from(bytes)).map(Proto).map_err(E::custom)
            }
        }

        deserializer.deserialize_byte_buf(Visitor(std::marker::PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct First {
        id: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Third {
        id: u8,
        #[serde(rename = "+second", default, skip_serializing_if = "is_default")]
        second: u8,
        #[serde(rename = "+third", default, skip_serializing_if = "is_default")]
        third: u8,
    }

    #[test]
    fn an_added_field_changes_no_byte_until_it_is_set() {
        for (second, third) in [(0, 0), (5, 0), (0, 6), (5, 6)] {
            let new = (vec![Some(Third { id: 7, second, third })], 9_u8);
            let bytes = encode(0, 1, &new);
            assert_eq!(size(&new), bytes.len() - 2);
            assert_eq!(new, decode(0, 1, &bytes).unwrap());

            let old = (vec![Some(First { id: 7 })], 9_u8);
            let is_unset = (second, third) == (0, 0);
            assert_eq!(bytes == encode(0, 1, &old), is_unset);
            assert_eq!(decode(0, 1, &bytes).ok(), is_unset.then_some(old));
        }
    }

    #[test]
    fn malformed_input_is_an_error() {
        for bytes in
            [&[7][..], &[7, 1], &[7, 0, 0], &[7, 3, 1, 0], &[7, 2, 6, 1, 5, 0], &[7, 1, 5, 1, 5, 0]]
        {
            assert!(decode_body::<Third>(bytes).is_err(), "{bytes:?}");
        }
        assert!(
            decode_body::<String>(&[0xff; 9]).is_err()
                && decode_body::<Vec<u64>>(&[0xff; 9]).is_err()
        );
        assert!(decode_body::<Option<u8>>(&[2, 0]).is_err());
    }
}
