//! Mutation: sets one to three fields of a request to boundary or out-of-range values.

use std::iter::successors;

use prost::Message;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
};

use super::generate::pick;
use crate::unique::Rng;

/// Share of requests that are not mutated, so that the cluster accumulates state.
const UNTOUCHED_PERCENT: u64 = 60;
const MUTATIONS_MAX: u64 = 3;
/// One mutation in this many nests a recursive message.
const NESTED_ONE_IN: u64 = 3;
/// Start and width of a range of depths around the decoders' limit of 100, which enclosing messages
/// count towards.
const LEVELS_AROUND_LIMIT: (u64, u64) = (82, 20);
const LEVELS_BEYOND: [u64; 4] = [2, 30, 200, 1000];
/// Probability of descending into a nested message instead of replacing it.
const DEEPER_PERCENT: u64 = 75;
/// The maximum size of a request.
const REQUEST_BYTES_MAX: usize = 4 << 20;
const TEXT_BYTES: [usize; 12] =
    [0, 1, 64, 255, 256, 1000, 1001, 32_768, 65_535, 65_536, 262_144, 2 * 1024 * 1024 - 1024];
const REPEATS: [usize; 6] = [2, 3, 100, 1001, 3000, 10_000];
const SECONDS: [i64; 14] = [
    i64::MIN,
    -62_135_596_801,
    -62_135_596_800,
    -1,
    0,
    1,
    2_147_483_648,
    9_223_372_036,
    9_223_372_037,
    253_402_300_799,
    253_402_300_800,
    315_576_000_000,
    315_576_000_001,
    i64::MAX,
];
const NANOS: [i32; 8] = [i32::MIN, -1_000_000_000, -1, 0, 1, 999_999_999, 1_000_000_000, i32::MAX];
/// An old TZif zone file whose only transition is in the past.
const OLD_ZONE: &[u8] = b"TZif\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\x01\0\0\0\x04\x60\0\0\0\0\0\0\x0e\x10\0\0XYZ\0";

pub(super) fn sometimes(message: &mut DynamicMessage, rng: &mut Rng) {
    if rng.below(100) < UNTOUCHED_PERCENT {
        return;
    }
    for _ in 0..=rng.below(MUTATIONS_MAX) {
        if rng.below(NESTED_ONE_IN) != 0 || !nest(message, rng) {
            mutate(message, rng);
        }
    }
}

/// Changes one field somewhere in a message.
fn mutate(message: &mut DynamicMessage, rng: &mut Rng) {
    if within_any(message, |inner| mutate(inner, rng)) {
        return;
    }
    let fields: Vec<FieldDescriptor> = message.descriptor().fields().collect();
    if fields.is_empty() {
        return;
    }
    let set: Vec<FieldDescriptor> = message.fields().map(|(field, _)| field).collect();
    let field =
        if set.is_empty() || rng.below(3) == 0 { pick(&fields, rng) } else { pick(&set, rng) };
    if rng.below(100) < DEEPER_PERCENT && message.has_field(field) {
        let inner = match message.get_field_mut(field) {
            Value::Message(inner) => Some(inner),
            Value::List(values) => values.iter_mut().find_map(Value::as_message_mut),
            Value::Map(values) => values.values_mut().find_map(Value::as_message_mut),
            _ => None,
        };
        if let Some(inner) = inner {
            return mutate(inner, rng);
        }
    }
    match extreme(field, message, rng) {
        Some(value) => message.set_field(field, value),
        None => message.clear_field(field),
    }
}

/// A boundary value for the field. `None` clears it.
fn extreme(field: &FieldDescriptor, message: &DynamicMessage, rng: &mut Rng) -> Option<Value> {
    if field.is_list() {
        let present = message.get_field(field);
        let first = present.as_list().and_then(|values| values.first().cloned());
        let one = first.or_else(|| single(&field.kind(), field.name(), rng))?;
        return Some(Value::List(vec![one.clone(); repeats(&one, rng)]));
    }
    if field.is_map() {
        let entry = field.kind();
        let entry = entry.as_message()?;
        let value = single(&entry.map_entry_value_field().kind(), field.name(), rng)?;
        let keys =
            (0..repeats(&value, rng)).map(|number| match entry.map_entry_key_field().kind() {
                Kind::String => MapKey::String(format!("key-{number}")),
                kind => MapKey::default_value(&kind),
            });
        return Some(Value::Map(keys.map(|key| (key, value.clone())).collect()));
    }
    single(&field.kind(), field.name(), rng)
}

fn repeats(one: &Value, rng: &mut Rng) -> usize {
    let bytes = match one {
        Value::Message(message) => message.encoded_len(),
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        _ => 8,
    };
    (*pick(&REPEATS, rng)).min(REQUEST_BYTES_MAX / 2 / (bytes + 16)).max(1)
}

fn single(kind: &Kind, name: &str, rng: &mut Rng) -> Option<Value> {
    Some(match kind {
        Kind::Message(of) => {
            let mut message = DynamicMessage::new(of.clone());
            match of.full_name() {
                "google.protobuf.Duration" | "google.protobuf.Timestamp" => {
                    message.set_field_by_name("seconds", Value::I64(*pick(&SECONDS, rng)));
                    message.set_field_by_name("nanos", Value::I32(*pick(&NANOS, rng)));
                }
                _ if rng.below(2) == 0 => return None,
                _ => {}
            }
            Value::Message(message)
        }
        Kind::String => {
            let chunk = *pick(&["a", "ü", "\0", "/", "{}", "🦀", "%s", "'", "\u{202e}"], rng);
            Value::String(chunk.repeat(pick(&TEXT_BYTES, rng) / chunk.len()))
        }
        Kind::Bytes if name == "timezone_data" => Value::Bytes(OLD_ZONE.into()),
        Kind::Bytes => {
            let byte = *pick(&[0x00, 0x22, 0x5b, 0xc3, 0xff], rng);
            Value::Bytes(vec![byte; *pick(&TEXT_BYTES, rng)].into())
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            Value::I64(*pick(&[i64::MIN, i64::MIN + 1, -1, 0, 1, 1 << 31, 1 << 53, i64::MAX], rng))
        }
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            Value::I32(*pick(&[i32::MIN, -1, 0, 1, 59, 60, 1000, 65_536, i32::MAX], rng))
        }
        Kind::Uint64 | Kind::Fixed64 => Value::U64(*pick(&[0, 1, u64::MAX], rng)),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(*pick(&[0, 1, u32::MAX], rng)),
        Kind::Float => Value::F32(*pick(
            &[f32::NAN, f32::INFINITY, f32::NEG_INFINITY, -1.0, -0.0, 1e-40, 0.5, 100.0, f32::MAX],
            rng,
        )),
        Kind::Double => Value::F64(*pick(
            &[f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -1.0, -0.0, 1e-310, 1.0, 1e9, f64::MAX],
            rng,
        )),
        Kind::Bool => Value::Bool(rng.below(2) == 0),
        Kind::Enum(of) => {
            let known: Vec<i32> = of.values().map(|value| value.number()).collect();
            match rng.below(3) {
                0 => Value::EnumNumber(*pick(&[i32::MIN, -1, 99, i32::MAX], rng)),
                _ => Value::EnumNumber(*pick(&known, rng)),
            }
        }
    })
}

/// Nests a recursive message in itself many times. Returns false if the request has no such field.
fn nest(message: &mut DynamicMessage, rng: &mut Rng) -> bool {
    let mut places = 0;
    let mut chosen = None;
    visit(message, &mut |_, _| {
        places += 1;
        if rng.below(places) == 0 {
            chosen = Some(places);
        }
    });
    let Some(chosen) = chosen else { return false };
    let levels = match rng.below(4) {
        0 => *pick(&LEVELS_BEYOND, rng),
        _ => LEVELS_AROUND_LIMIT.0 + rng.below(LEVELS_AROUND_LIMIT.1),
    };
    let mut place = 0;
    visit(message, &mut |message, field| {
        place += 1;
        if place == chosen
            && let Some((of, itself)) = contains_itself(field)
        {
            let innermost = DynamicMessage::new(of.clone());
            let nested = successors(Some(innermost), |inner| {
                let mut outer = DynamicMessage::new(of.clone());
                outer.set_field(&itself, Value::Message(inner.clone()));
                Some(outer)
            });
            let mut outermost = match &*message.get_field(field) {
                Value::Message(present) => present.clone(),
                _ => DynamicMessage::new(of.clone()),
            };
            if let Some(nested) = nested.take(levels as usize).last() {
                outermost.set_field(&itself, Value::Message(nested));
            }
            message.set_field(field, Value::Message(outermost));
        }
    });
    true
}

/// Visits every field, set or not, that has a recursive message type, in this message and those
/// nested in it.
fn visit(message: &mut DynamicMessage, see: &mut dyn FnMut(&mut DynamicMessage, &FieldDescriptor)) {
    if within_any(message, |inner| visit(inner, see)) {
        return;
    }
    let fields: Vec<FieldDescriptor> = message.descriptor().fields().collect();
    for field in fields {
        if contains_itself(&field).is_some() {
            see(message, &field);
        } else if message.has_field(&field) {
            match message.get_field_mut(&field) {
                Value::Message(inner) => visit(inner, see),
                Value::List(values) => {
                    values
                        .iter_mut()
                        .filter_map(Value::as_message_mut)
                        .for_each(|inner| visit(inner, see));
                }
                _ => {}
            }
        }
    }
}

/// For a field with a recursive message type: that type and its recursive field.
fn contains_itself(field: &FieldDescriptor) -> Option<(MessageDescriptor, FieldDescriptor)> {
    if field.is_list() || field.is_map() {
        return None;
    }
    let kind = field.kind();
    let of = kind.as_message()?;
    let itself =
        of.fields().find(|inner| !inner.is_list() && inner.kind().as_message() == Some(of))?;
    Some((of.clone(), itself))
}

/// Unpacks a `google.protobuf.Any`, changes it and packs it again. Returns false for other
/// messages.
fn within_any(message: &mut DynamicMessage, change: impl FnOnce(&mut DynamicMessage)) -> bool {
    if message.descriptor().full_name() != "google.protobuf.Any" {
        return false;
    }
    let url = message.get_field_by_name("type_url").and_then(|url| url.as_str().map(str::to_owned));
    let bytes = message.get_field_by_name("value").and_then(|value| value.as_bytes().cloned());
    let of = url.as_deref().and_then(|url| url.rsplit('/').next());
    let of = of.and_then(|name| message.descriptor().parent_pool().get_message_by_name(name));
    let (Some(of), Some(bytes)) = (of, bytes) else { return false };
    // A message that is already nested too deeply is left unchanged.
    let Ok(mut inner) = DynamicMessage::decode(of, bytes) else { return true };
    change(&mut inner);
    message.set_field_by_name("value", Value::Bytes(inner.encode_to_vec().into()));
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::{generate::Generator, known::Known, method};

    fn levels(message: &DynamicMessage) -> usize {
        let inner = message.fields().filter_map(|(_, value)| match value {
            Value::Message(inner) => Some(levels(inner)),
            _ => None,
        });
        1 + inner.max().unwrap_or_default()
    }

    #[test]
    #[ignore = "slow: run by `cargo x slow`"]
    fn a_failure_of_a_worker_is_nested_to_the_limit() {
        let (methods, mut rng, mut known) = (method::all().unwrap(), Rng::new(7), Known::default());
        let method =
            methods.iter().find(|method| method.name == "RespondActivityTaskFailed").unwrap();
        let mut seen = std::collections::BTreeSet::new();
        for number in 0..2000 {
            let mut request = Generator::new(&mut rng, &mut known, number).request(method);
            sometimes(&mut request, &mut rng);
            seen.insert(levels(&request));
        }
        assert!((95..=101).all(|levels| seen.contains(&levels)), "{seen:?}");
    }

    #[test]
    fn the_same_seed_makes_the_same_requests() {
        let methods = method::all().unwrap();
        let requests = || {
            let (mut rng, mut known) = (Rng::new(3), Known::default());
            let mut names = Vec::new();
            for number in 0..200 {
                let method = method::any(&methods, &mut rng);
                let mut request = Generator::new(&mut rng, &mut known, number).request(method);
                sometimes(&mut request, &mut rng);
                names.push((method.name.clone(), request.fields().count()));
            }
            names
        };
        assert_eq!(requests(), requests());
    }
}
