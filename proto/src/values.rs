//! A visitor over the user data in messages: payloads and failures.
//!
//! A message that may contain any is encoded, and its bytes are walked with a generated table of
//! the fields that lead to them. Only callers that transform values pay this cost.

use prost::{
    DecodeError, Message as _, Name,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_types::Any;

use crate::{
    Fields,
    api::{common::v1::Payload, failure::v1::Failure},
};

include!("../generated/values.rs");

/// A message that contains values, at any depth. Other messages are not in the table.
struct Message {
    name: &'static str,
    /// The numbers of the fields that lead to values, with the table indexes of their types.
    fields: &'static [(u32, usize)],
}

/// A value in a message.
pub enum Value<'a> {
    /// A payload.
    Payload(&'a mut Payload),
    /// A failure. The values nested in it have already been visited.
    Failure(&'a mut Failure),
}

/// Calls `change` on every value in a message, at any depth, except search attributes.
///
/// # Errors
/// The first error of `change`. The message is then unchanged.
pub fn change_values<M, E>(
    message: &mut M,
    change: &mut dyn FnMut(Value<'_>) -> Result<(), E>,
) -> Result<(), E>
where
    M: prost::Message + Name + Default,
    E: From<DecodeError>,
{
    let Some(known) = find(&M::full_name()) else { return Ok(()) };
    *message = M::decode(rewrite(known, &message.encode_to_vec(), change)?.as_slice())?;
    Ok(())
}

fn find(name: &str) -> Option<&'static Message> {
    MESSAGES.binary_search_by(|known| known.name.cmp(name)).ok().map(|found| &MESSAGES[found])
}

/// Re-encodes a message with its values changed.
fn rewrite<E: From<DecodeError>>(
    message: &Message,
    bytes: &[u8],
    change: &mut dyn FnMut(Value<'_>) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    if message.name == Payload::full_name() {
        let mut payload = Payload::decode(bytes)?;
        change(Value::Payload(&mut payload))?;
        return Ok(payload.encode_to_vec());
    }

    if message.name == Any::full_name() {
        let mut any = Any::decode(bytes)?;
        let name = any.type_url.rsplit('/').next().unwrap_or_default();
        if let Some(known) = find(name) {
            any.value = rewrite(known, &any.value, change)?;
        }
        return Ok(any.encode_to_vec());
    }

    let mut changed = Vec::with_capacity(bytes.len());
    for field in Fields::of(bytes) {
        let field = field?;
        match message.fields.iter().find(|(known, _)| *known == field.number).zip(field.delimited())
        {
            Some(((_, inner), value)) => {
                let inner = rewrite(&MESSAGES[*inner], value, change)?;
                encode_key(field.number, WireType::LengthDelimited, &mut changed);
                encode_varint(inner.len() as u64, &mut changed);
                changed.extend(inner);
            }
            None => changed.extend(field.bytes),
        }
    }

    if message.name == Failure::full_name() {
        let mut failure = Failure::decode(changed.as_slice())?;
        change(Value::Failure(&mut failure))?;
        return Ok(failure.encode_to_vec());
    }
    Ok(changed)
}
