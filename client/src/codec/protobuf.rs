//! Protobuf messages as values.
//!
//! All values pass through serde, so a message is serialized as a JSON envelope with its type name
//! and its bytes. A top-level envelope is converted to the `binary/protobuf` payload of the
//! official SDKs; a nested one stays JSON.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use everlog_proto::Fields;
use prost::encoding::WireType;
use prost::{Message, Name};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::{CodecError, ENCODING, JSON_PROTOBUF, Payload, Payloads};

pub(super) const BINARY: &[u8] = b"binary/protobuf";
const MESSAGE_TYPE: &str = "messageType";
/// Maximum nesting depth; deeper messages are compared as bytes.
const LEVELS_MAX: u8 = 32;
/// An integer with this many digits fits an `i64`.
const EXACT_DIGITS_MAX: usize = 18;
/// The first field of an [`Envelope`].
pub(super) const ENVELOPE_FIELD: &str = "$protobuf";
const ENVELOPE_PREFIX: &[u8] = br#"{"$protobuf":"#;

/// Wraps a `prost` message for use as an argument, result, signal or heartbeat detail. It is
/// encoded as `binary/protobuf`, which the official SDKs read. Generate its type with
/// `enable_type_names()`: a payload of another type is rejected.
///
/// ```
/// use everlog_client::{api::common::v1::WorkflowType, codec::Protobuf, prelude::*};
///
/// #[activity(start_to_close = "5s")]
/// async fn name_of(kind: Protobuf<WorkflowType>) -> Result<String> {
///     Ok(kind.0.name)
/// }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protobuf<M>(pub M);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    #[serde(rename = "$protobuf")]
    message_type: String,
    base64: String,
}

impl<M: Message + Name> Serialize for Protobuf<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Envelope { message_type: M::full_name(), base64: STANDARD.encode(self.0.encode_to_vec()) }
            .serialize(serializer)
    }
}

impl<'de, M: Message + Name + Default> Deserialize<'de> for Protobuf<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Envelope { message_type, base64 } = Envelope::deserialize(deserializer)?;
        // A sender may leave the type out.
        if !message_type.is_empty() && message_type != M::full_name() {
            return Err(D::Error::custom(format!(
                "the message is a {message_type}, not a {}",
                M::full_name()
            )));
        }

        let bytes = STANDARD.decode(base64).map_err(D::Error::custom)?;
        M::decode(bytes.as_slice()).map(Protobuf).map_err(D::Error::custom)
    }
}

/// The payload of a value whose JSON is an envelope.
pub(super) fn to_payload(json: &[u8]) -> Option<Payload> {
    if !json.starts_with(ENVELOPE_PREFIX) {
        return None;
    }
    let Envelope { message_type, base64 } = serde_json::from_slice(json).ok()?;
    let metadata =
        [(ENCODING.into(), BINARY.to_vec()), (MESSAGE_TYPE.into(), message_type.into_bytes())];
    Some(Payload {
        metadata: metadata.into(),
        data: STANDARD.decode(base64).ok()?,
        ..Payload::default()
    })
}

/// Builds a `json/protobuf` payload from a message in Protobuf's JSON mapping.
pub(crate) fn of_json(message_type: &str, json: &Value) -> Result<Payloads, CodecError> {
    let metadata =
        [(ENCODING.into(), JSON_PROTOBUF.to_vec()), (MESSAGE_TYPE.into(), message_type.into())];
    Ok(Payloads {
        payloads: vec![Payload { metadata: metadata.into(), ..super::encode(json)? }],
        ..Default::default()
    })
}

/// The envelope of a binary payload.
pub(super) fn to_json(payload: &Payload) -> Vec<u8> {
    let message_type =
        payload.metadata.get(MESSAGE_TYPE).map(|name| String::from_utf8_lossy(name).into_owned());
    let envelope = Envelope {
        message_type: message_type.unwrap_or_default(),
        base64: STANDARD.encode(&payload.data),
    };
    serde_json::to_vec(&envelope).expect("strings are valid JSON")
}

/// A payload as JSON, for comparison during replay. A protobuf message becomes an object keyed by
/// field number.
pub(crate) fn comparable(payload: &Payload) -> Option<Value> {
    let json = quote_long_integers(&super::to_json(payload).ok()?);
    let mut value = serde_json::from_slice(&json).ok()?;
    open_envelopes(&mut value);
    Some(value)
}

/// Turns the integers that may exceed 64 bits into strings, because a `Value` would round them.
fn quote_long_integers(json: &[u8]) -> Vec<u8> {
    let is_in_number = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let mut quoted = Vec::with_capacity(json.len());
    let mut is_in_string = false;
    let mut rest = json;
    while let Some(first) = rest.first() {
        let length = match first {
            b'\\' => 2,
            _ if is_in_string => 1,
            _ => rest.iter().take_while(|byte| is_in_number(byte)).count().max(1),
        };
        let (token, after) = rest.split_at(length.min(rest.len()));
        rest = after;
        is_in_string ^= *first == b'"';

        let digits = token.strip_prefix(b"-").unwrap_or(token);
        if digits.len() > EXACT_DIGITS_MAX && digits.iter().all(u8::is_ascii_digit) {
            quoted.extend([b"\"", token, b"\""].concat());
        } else {
            quoted.extend(token);
        }
    }
    quoted
}

fn open_envelopes(value: &mut Value) {
    if value.is_object()
        && let Ok(envelope) = Envelope::deserialize(&*value)
        && let Ok(bytes) = STANDARD.decode(envelope.base64)
        && let Some(message) = fields(&bytes, LEVELS_MAX)
    {
        *value = message;
    } else if let Value::Array(items) = value {
        for item in items {
            open_envelopes(item);
        }
    } else if let Value::Object(fields) = value {
        for field in fields.values_mut() {
            open_envelopes(field);
        }
    }
}

/// The values of each field, if the bytes parse as a message. Map entries are serialized in
/// arbitrary order, so repeated fields that resemble them are sorted.
fn fields(bytes: &[u8], levels: u8) -> Option<Value> {
    let below = levels.checked_sub(1)?;
    let mut all = BTreeMap::<String, Vec<Value>>::new();
    for field in Fields::of(bytes) {
        let field = field.ok()?;
        let value = match field.wire_type {
            WireType::Varint => field.varint()?.into(),
            WireType::ThirtyTwoBit | WireType::SixtyFourBit => field.value.into(),
            WireType::LengthDelimited => {
                let inner = field.value;
                match str::from_utf8(inner) {
                    // Text may parse as a message too. The tags of the first three fields are
                    // control characters.
                    Ok(text) if !text.is_empty() && !text.contains(char::is_control) => text.into(),
                    _ => fields(inner, below).unwrap_or_else(|| STANDARD.encode(inner).into()),
                }
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        all.entry(field.number.to_string()).or_default().push(value);
    }

    let is_entry = |value: &Value| {
        value.as_object().is_some_and(|it| it.keys().all(|key| key == "1" || key == "2"))
    };
    for values in all.values_mut().filter(|values| values.len() > 1 && values.iter().all(is_entry))
    {
        values.sort_by_cached_key(Value::to_string);
    }
    Some(all.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::common::v1::{ActivityType, Memo, WorkflowExecution, WorkflowType};

    use super::*;
    use crate::codec::{decode, encode, encoding};

    fn order() -> Protobuf<WorkflowType> {
        Protobuf(WorkflowType { name: "order".into() })
    }

    #[test]
    fn a_message_is_its_own_bytes_with_its_type() {
        let payload = encode(&order()).unwrap();
        assert_eq!((encoding(&payload), payload.data.as_slice()), (BINARY, &b"\n\x05order"[..]));
        assert_eq!(payload.metadata[MESSAGE_TYPE], b"temporal.api.common.v1.WorkflowType");
        assert_eq!(decode::<Protobuf<WorkflowType>>(&payload).unwrap(), order());
        let error = decode::<Protobuf<ActivityType>>(&payload).unwrap_err();
        assert!(error.to_string().contains("not a temporal.api.common.v1.ActivityType"), "{error}");
    }

    #[test]
    fn a_message_may_be_part_of_a_value() {
        assert_eq!(
            decode::<Vec<Protobuf<WorkflowType>>>(&encode(&[order()]).unwrap()).unwrap(),
            [order()]
        );
    }

    #[test]
    fn map_order_is_ignored() {
        let memo = |keys: u8| {
            Protobuf(Memo {
                fields: (0..keys).map(|key| (key.to_string(), Payload::default())).collect(),
            })
        };
        let top_level = |keys| comparable(&encode(&memo(keys)).unwrap());
        let inside = |keys| comparable(&encode(&[memo(keys)]).unwrap());
        assert_eq!((top_level(30), inside(30)), (top_level(30), inside(30)));
        assert!(top_level(30) != top_level(29) && inside(30) != inside(29));
        let run = |id: &str, run: &str| {
            Protobuf(WorkflowExecution { workflow_id: id.into(), run_id: run.into() })
        };
        let [there, back] =
            [run("alice", "bob"), run("bob", "alice")].map(|it| comparable(&encode(&it).unwrap()));
        assert_ne!(there, back);
    }
}
