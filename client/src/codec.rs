//! Payload conversion and payload codecs.
//!
//! Values are encoded as JSON with the metadata `encoding: json/plain`, the default of all official
//! SDKs. A Rust workflow can therefore call a Python activity, and the Web UI can display both.
//! `()` and `None` are encoded as `binary/null`, as in those SDKs. A value wrapped in [`Protobuf`]
//! is encoded as `binary/protobuf`.
//!
//! A `Vec<u8>`, a `[u8]` and any type that serializes as bytes are encoded as `binary/plain`, which
//! other languages read as their byte strings. Inside another value they are JSON arrays of
//! numbers.

mod arguments;
mod chain;
#[cfg(feature = "compression")]
mod compression;
#[cfg(feature = "encryption")]
mod encryption;
mod lossless;
pub(crate) mod outline;
pub(crate) mod parameters;
pub(crate) mod protobuf;
pub(crate) mod renames;
mod shape;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::SystemTime;

use everlog_proto::api::common::v1::Header;
pub use everlog_proto::api::common::v1::{Payload, Payloads};
use everlog_proto::conventions::LEFT_OPEN;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use arguments::{Argument, decode_args, encode_args};
pub(crate) use chain::{CODEC_RETRY_MIN, Codecs, in_clear, retry_codecs};
#[cfg(feature = "compression")]
pub use compression::Compression;
#[cfg(feature = "encryption")]
pub use encryption::Encryption;
pub use protobuf::Protobuf;

const ENCODING: &str = "encoding";
const JSON: &[u8] = b"json/plain";
const JSON_PROTOBUF: &[u8] = b"json/protobuf";
const BYTES: &[u8] = b"binary/plain";
const NULL: &[u8] = b"binary/null";
/// Metadata key that exempts a payload from codecs.
const CLEAR: &str = "everlog-clear";
/// Metadata key of a value whose type the compiler has checked. It names the workflow of a signal,
/// an update, or an error type.
const CHECKED_FOR: &str = "everlog-type";
/// Metadata key of an argument: the name of the parameter for which it was encoded.
const PARAMETER: &str = "everlog-parameter";

/// An error converting between a value and a payload.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CodecError {
    /// Serialization failed.
    #[error("cannot encode a value of type {type_name}: {reason}")]
    Encode {
        /// The Rust type.
        type_name: &'static str,
        /// The serde error message.
        reason: String,
    },
    /// The payload does not hold a value of the expected type.
    #[error("cannot decode a value of type {type_name}: {reason}")]
    Decode {
        /// The Rust type.
        type_name: &'static str,
        /// The serde error message.
        reason: String,
    },
    /// The arguments were encoded for parameters that have since moved.
    #[error("{0}")]
    Arguments(String),
    /// The payload has an unsupported encoding.
    #[error("cannot read a payload with the encoding {0:?}")]
    Encoding(String),
    /// A [`PayloadCodec`] failed.
    #[error("a payload codec failed: {0}")]
    Payload(String),
}

impl CodecError {
    fn decoding<T>(reason: impl std::fmt::Display) -> Self {
        Self::Decode { type_name: std::any::type_name::<T>(), reason: reason.to_string() }
    }
}

/// Transforms payloads sent to the cluster and reverses that for payloads received, for example to
/// encrypt or compress them. See [`Connect::codec`](crate::client::Connect::codec).
///
/// A codec applies to all user data: arguments, results, signals, updates, queries, heartbeat
/// details, memos and failure messages. Ids, type names and search attributes are not encoded,
/// because the server must read them.
///
/// A codec that fails is called again for about a second, and for ten seconds if it encodes the
/// outcome of an activity. If it still fails, so does the call or the activity's attempt.
pub trait PayloadCodec: Send + Sync + 'static {
    /// Encodes a payload for the server. The `encoding` metadata of the result should identify the
    /// codec.
    fn encode(&self, payload: Payload) -> Result<Payload, CodecError>;

    /// Decodes a payload. Must return payloads that it did not encode unchanged: they may predate
    /// the codec.
    fn decode(&self, payload: Payload) -> Result<Payload, CodecError>;
}

/// Serializes a protobuf message, such as a payload or a history.
#[doc = example!(r#"std::fs::write("order.history", codec::to_bytes(&handle.history().await?))?;"#)]
pub fn to_bytes(message: &impl prost::Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// Deserializes the output of [`to_bytes`].
#[doc = example!(r#"let history: History = codec::from_bytes(&std::fs::read("order.history")?)?;"#)]
pub fn from_bytes<M: prost::Message + Default>(bytes: &[u8]) -> Result<M, CodecError> {
    Ok(M::decode(bytes)?)
}

/// Encodes one value.
///
/// # Errors
/// Also for a value that JSON cannot preserve: `NaN`, an infinity, `Some(())` or `Some(None)`, at
/// any depth. Likewise for a value that is nested too deeply to be decoded.
#[doc = example!(r#"assert_eq!(codec::encode(&[1, 2])?.data, b"[1,2]");"#)]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Payload, CodecError> {
    outline::note(value);
    if let Some(bytes) = shape::bytes(value) {
        return Ok(payload(BYTES, bytes));
    }

    let type_name = std::any::type_name::<T>();
    let data = serde_json::to_vec(value)
        .map_err(|error| CodecError::Encode { type_name, reason: error.to_string() })?;
    lossless::check_depth(&data).map_err(|reason| CodecError::Encode { type_name, reason })?;

    // Only an object can omit a field, and a value that is lost becomes `null`.
    let mut omitted = BTreeSet::new();
    if str::from_utf8(&data).is_ok_and(|json| json.contains('{') || json.contains("null")) {
        omitted =
            lossless::check(value).map_err(|reason| CodecError::Encode { type_name, reason })?;
    }

    if let Some(payload) = protobuf::to_payload(&data) {
        return Ok(payload);
    }
    if data == b"null" {
        return Ok(payload(NULL, Vec::new()));
    }

    let mut payload = payload(JSON, data);
    renames::mark::<T>(&mut payload, omitted);
    Ok(payload)
}

fn payload(encoding: &[u8], data: Vec<u8>) -> Payload {
    Payload {
        metadata: [(ENCODING.to_owned(), encoding.to_vec())].into(),
        data,
        ..Default::default()
    }
}

/// Encodes marker metadata, exempt from codecs: the official SDKs read it before they apply any.
pub(crate) fn encode_clear(value: &impl Serialize) -> Result<Payloads, CodecError> {
    let mut payload = encode(value)?;
    payload.metadata.retain(|key, _| key == ENCODING);
    payload.metadata.insert(CLEAR.to_owned(), b"true".to_vec());
    Ok(Payloads { payloads: vec![payload], ..Default::default() })
}

/// Encodes a signal that the compiler has checked against a workflow type. Send it through
/// [`split_signal`].
pub(crate) fn encode_signal<T: Serialize>(
    workflow: &str,
    input: impl Argument<T>,
) -> Result<Payloads, CodecError> {
    let mut input = input.with(encode_args)?;
    if input.payloads.is_empty() {
        input = encode_clear(&())?;
    }
    mark_checked(&mut input.payloads[0], workflow);
    Ok(input)
}

/// Encodes the arguments of an update that the compiler has checked.
pub(crate) fn encode_update<T: Serialize>(
    name: &str,
    input: impl Argument<T>,
) -> Result<Payloads, CodecError> {
    let mut input = input.with(encode_args)?;
    if let Some(first) = input.payloads.first_mut() {
        mark_checked(first, name);
    }
    Ok(input)
}

/// Moves the mark of a signal without a value into its header, because other SDKs reject a surplus
/// argument.
pub(crate) fn split_signal(input: &mut Payloads, mut header: Option<Header>) -> Option<Header> {
    if let Some(mark) = input.payloads.pop_if(|payload| payload.metadata.contains_key(CLEAR)) {
        header.get_or_insert_default().fields.insert(CHECKED_FOR.to_owned(), mark);
    }
    header
}

/// Reverses [`split_signal`].
pub(crate) fn join_signal(input: Option<&Payloads>, header: Option<&Header>) -> Payloads {
    let mut input = input.cloned().unwrap_or_default();
    if input.payloads.is_empty() {
        input.payloads.extend(header.and_then(|header| header.fields.get(CHECKED_FOR)).cloned());
    }
    input
}

pub(crate) fn mark_checked(payload: &mut Payload, name: &str) {
    payload.metadata.insert(CHECKED_FOR.to_owned(), name.into());
}

pub(crate) fn checked_for(payload: &Payload) -> Option<&[u8]> {
    payload.metadata.get(CHECKED_FOR).map(Vec::as_slice)
}

/// Whether the compiler has checked the payload against a parameter.
fn is_argument(payload: &Payload) -> bool {
    payload.metadata.contains_key(PARAMETER)
}

/// Appends a `null` with the mark [`LEFT_OPEN`] to heartbeat details.
pub(crate) fn mark_left_open(mut details: Payloads) -> Payloads {
    let mut mark = payload(NULL, Vec::new());
    mark.metadata.extend([CLEAR, LEFT_OPEN].map(|key| (key.to_owned(), b"true".to_vec())));
    details.payloads.retain(|payload| !payload.metadata.contains_key(LEFT_OPEN));
    details.payloads.push(mark);
    details
}

/// Whether a payload is `()` or `None`.
pub(crate) fn is_nothing(payload: &Payload) -> bool {
    encoding(payload) == NULL
}

fn encoding(payload: &Payload) -> &[u8] {
    payload.metadata.get(ENCODING).map_or(&[], Vec::as_slice)
}

/// Encodes the value of a search attribute. A `SystemTime` becomes RFC 3339 text, as the server
/// expects.
pub(crate) fn encode_attribute<T: Serialize + ?Sized>(value: &T) -> Result<Payload, CodecError> {
    let mut payload = encode(value)?;
    if let Ok(time) = serde_json::from_slice::<SystemTime>(&payload.data) {
        let text = prost_types::Timestamp::from(time).to_string();
        payload.data = serde_json::to_vec(&text).expect("a string is valid JSON");
    }
    Ok(payload)
}

/// Decodes one value.
#[doc = example!("let number: u32 = codec::decode(&codec::encode(&7)?)?;")]
pub fn decode<T: DeserializeOwned>(payload: &Payload) -> Result<T, CodecError> {
    let json = to_json(payload)?;
    let value = serde_json::from_slice(&json).map_err(|error| {
        // Tracking the path of the field is slower, so only an error pays for it.
        match serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(
            &json,
        )) {
            Err(with_path) => CodecError::decoding::<T>(with_path),
            Ok(_) => CodecError::decoding::<T>(error),
        }
    })?;

    renames::check::<T>(std::slice::from_ref(payload), renames::Layout::Single)?;
    Ok(value)
}

/// The JSON that the value of a payload has inside another value.
fn to_json(payload: &Payload) -> Result<Cow<'_, [u8]>, CodecError> {
    Ok(match encoding(payload) {
        JSON | JSON_PROTOBUF => Cow::Borrowed(&payload.data),
        NULL => Cow::Borrowed(b"null"),
        BYTES => {
            serde_json::to_vec(&payload.data).expect("an array of numbers is valid JSON").into()
        }
        protobuf::BINARY => protobuf::to_json(payload).into(),
        other => return Err(CodecError::Encoding(String::from_utf8_lossy(other).into_owned())),
    })
}

/// Encodes one value as a list of one.
#[doc = example!(r#"assert_eq!(codec::encode_one("tea")?.payloads.len(), 1);"#)]
pub fn encode_one<T: Serialize + ?Sized>(value: &T) -> Result<Payloads, CodecError> {
    Ok(Payloads { payloads: vec![encode(value)?], ..Default::default() })
}

/// Decodes the value at `index` of a list. A missing value decodes as `null`, so that an optional
/// argument can be added to a signature that is already in use.
#[doc = example!(r#"let second: Option<u32> = codec::decode_at(Some(&codec::encode_one("tea")?), 1)?;"#)]
pub fn decode_at<T: DeserializeOwned>(
    payloads: Option<&Payloads>,
    index: usize,
) -> Result<T, CodecError> {
    match payloads.and_then(|list| list.payloads.get(index)) {
        Some(payload) => decode(payload),
        None => serde_json::from_value(serde_json::Value::Null).map_err(|_| {
            CodecError::decoding::<T>(format!("there is no value at position {index}"))
        }),
    }
}

/// Decodes the first value of a list.
#[doc = example!(r#"let first: String = codec::decode_one(Some(&codec::encode_one("tea")?))?;"#)]
pub fn decode_one<T: DeserializeOwned>(payloads: Option<&Payloads>) -> Result<T, CodecError> {
    decode_at(payloads, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_round_trips() {
        let payload = encode(&vec![1, 2, 3]).unwrap();
        assert_eq!(payload.metadata[ENCODING], JSON);
        assert_eq!(decode::<Vec<u8>>(&payload).unwrap(), [1, 2, 3]);
    }

    #[test]
    fn byte_strings_are_binary_even_when_empty() {
        for bytes in [vec![], vec![1u8, 255], b"null".to_vec()] {
            let binary = payload(BYTES, bytes.clone());
            // A `CString` uses serde's own model of bytes.
            let native = std::ffi::CString::new(bytes.clone()).unwrap();
            for encoded in
                [encode(&bytes), encode(&bytes[..]), encode(&Some(&bytes)), encode(&native)]
            {
                assert_eq!(encoded.unwrap(), binary);
            }
            assert_eq!(decode::<std::ffi::CString>(&binary).unwrap(), native);
            assert_eq!(decode::<Option<Vec<u8>>>(&binary).unwrap(), Some(bytes));
        }
        let set = std::collections::BTreeSet::from([1u8]);
        for other in
            [encode(&Vec::<u16>::new()), encode(&1u8), encode(&set), encode(&vec![vec![1u8]])]
        {
            assert_eq!(encoding(&other.unwrap()), JSON);
        }
    }

    #[test]
    fn null_is_encoded_as_in_the_official_sdks() {
        let payload = encode(&()).unwrap();
        assert_eq!(payload.metadata[ENCODING], NULL);
        assert!(payload.data.is_empty());
        decode::<()>(&payload).unwrap();
        assert_eq!(decode::<Option<u8>>(&payload).unwrap(), None);
    }

    #[test]
    fn an_absent_argument_is_null() {
        assert_eq!(decode_at::<Option<u8>>(None, 0).unwrap(), None);
        let error = decode_at::<u8>(None, 0).unwrap_err();
        assert!(error.to_string().contains("no value at position 0"), "{error}");
    }

    #[test]
    fn an_unknown_encoding_is_named() {
        let payload = Payload {
            metadata: [(ENCODING.into(), b"binary/encrypted".to_vec())].into(),
            ..Default::default()
        };
        assert!(decode::<u8>(&payload).unwrap_err().to_string().contains("binary/encrypted"));
    }
}
