//! Validates the names and value types of search attributes.
//!
//! Values are JSON payloads. `null`, the empty list and the encoding `binary/null` mean that the
//! attribute is unset.

use std::collections::BTreeMap;

use everlog_engine::visibility::{
    ValueType, is_read_only, parse_datetime, predefined_attributes, system_attributes,
};
use everlog_proto::api::common::v1::Payload;
use serde_json::Value;
use tonic::Status;

pub(crate) fn kind_of(name: &str, custom: &BTreeMap<String, ValueType>) -> Option<ValueType> {
    find(predefined_attributes(), name).or_else(|| custom.get(name).copied())
}

pub(crate) fn invalid<T>(message: String) -> Result<T, Status> {
    Err(Status::invalid_argument(message))
}

/// Rejects unknown names first, then attributes that only the server sets.
pub(crate) fn check_names(
    namespace: &str,
    fields: &BTreeMap<&String, &Payload>,
    custom: &BTreeMap<String, ValueType>,
) -> Result<(), Status> {
    for name in fields.keys() {
        let known = find(system_attributes(), name).is_some()
            || find(predefined_attributes(), name).is_some()
            || custom.contains_key(*name);
        if !known {
            return invalid(format!(
                "Namespace {namespace} has no mapping defined for search attribute {name}"
            ));
        }
    }

    match fields.keys().find(|name| is_read_only(name)) {
        Some(name) => invalid(format!("{name} attribute can't be set in SearchAttributes")),
        None => Ok(()),
    }
}

fn find(attributes: &[(&str, ValueType)], name: &str) -> Option<ValueType> {
    attributes.iter().find(|(known, _)| *known == name).map(|(_, kind)| *kind)
}

pub fn check_value(name: &str, kind: ValueType, payload: &Payload) -> Result<(), Status> {
    let rejected = |value: &str| {
        invalid(format!("invalid value for search attribute {name} of type {}: {value}", kind))
    };
    let value = match (encoding_of(payload), serde_json::from_slice(&payload.data)) {
        _ if is_marked_null(payload) => Value::Null,
        (Some(b"binary/plain"), _) => return rejected(&go_bytes(&payload.data)),
        (Some(_), Ok(value)) => value,
        _ => return rejected(&format!("value from <{}>", go_text(payload))),
    };
    if has_type(&value, kind) { Ok(()) } else { rejected(&go_value(&value)) }
}

/// Whether a Keyword or Text has several values, which only Temporal with Elasticsearch accepts.
pub fn is_list_of_texts(kind: ValueType, payload: &Payload) -> bool {
    matches!(kind, ValueType::Keyword | ValueType::Text)
        && check_value("", ValueType::KeywordList, payload).is_ok()
}

/// Whether a payload has the encoding of null. Temporal then ignores its data, whatever that is.
pub(crate) fn is_marked_null(payload: &Payload) -> bool {
    encoding_of(payload) == Some(b"binary/null")
}

fn has_type(value: &Value, kind: ValueType) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) if kind == ValueType::KeywordList => items.iter().all(Value::is_string),
        // For the other types, a one-element list is equivalent to its element.
        Value::Array(items) if items.len() <= 1 => items.iter().all(|item| is_single(item, kind)),
        Value::Array(_) => false,
        single => kind != ValueType::KeywordList && is_single(single, kind),
    }
}

fn is_single(value: &Value, kind: ValueType) -> bool {
    match kind {
        ValueType::Keyword | ValueType::Text => value.is_string(),
        ValueType::Int => value.is_i64(),
        ValueType::Double => value.is_number(),
        ValueType::Bool => value.is_boolean(),
        ValueType::Datetime => value.as_str().and_then(parse_datetime).is_some(),
        ValueType::KeywordList => false,
    }
}

fn encoding_of(payload: &Payload) -> Option<&[u8]> {
    payload.metadata.get("encoding").map(Vec::as_slice)
}

/// Formats bytes as Go's `%v` does.
fn go_bytes(bytes: &[u8]) -> String {
    let bytes: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", bytes.join(" "))
}

/// Formats a JSON value as Go's `%v` does.
fn go_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(go_value).collect();
            format!("[{}]", items.join(" "))
        }
        // serde_json sorts object keys, as Go does when it prints a map.
        Value::Object(fields) => {
            let fields: Vec<String> =
                fields.iter().map(|(key, value)| format!("{key}:{}", go_value(value))).collect();
            format!("map[{}]", fields.join(" "))
        }
        other => other.to_string(),
    }
}

/// Formats a payload as Go's protobuf library does.
fn go_text(payload: &Payload) -> String {
    let metadata: BTreeMap<_, _> = payload.metadata.iter().collect();
    let mut parts: Vec<String> = metadata
        .iter()
        .map(|(key, value)| {
            format!("metadata:{{key:{key:?} value:{:?}}}", String::from_utf8_lossy(value))
        })
        .collect();
    if !payload.data.is_empty() {
        parts.push(format!("data:{:?}", String::from_utf8_lossy(&payload.data)));
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use everlog_engine::visibility::ValueType::*;

    use super::*;

    fn json(text: &str) -> Payload {
        Payload {
            metadata: [("encoding".to_owned(), b"json/plain".to_vec())].into(),
            data: text.as_bytes().to_vec(),
            ..Payload::default()
        }
    }

    #[test]
    fn values_must_match_their_type() {
        let values = [
            "1",
            "\"a\"",
            "true",
            "1.5",
            "\"2020-01-01T00:00:00Z\"",
            "[\"a\",\"b\"]",
            "null",
            "[]",
            "[1]",
        ];
        // The values above that Temporal accepts for each type; `_` is a rejection.
        let accepted = [
            (Int, "1_____nei"),
            (Bool, "__t___ne_"),
            (Datetime, "____d_ne_"),
            (Keyword, "_a__d_ne_"),
            (Text, "_a__d_ne_"),
            (Double, "1__f__nei"),
            (KeywordList, "_____lne_"),
        ];
        for (kind, pattern) in accepted {
            for (value, mark) in values.iter().zip(pattern.chars()) {
                let accepted = check_value("CI", kind, &json(value)).is_ok();
                assert_eq!(accepted, mark != '_', "{kind:?} {value}");
            }
        }
    }

    #[test]
    fn a_datetime_is_accepted_if_queries_can_parse_it() {
        let is_accepted =
            |text: &str| check_value("D", Datetime, &json(&format!("{text:?}"))).is_ok();
        assert!(is_accepted("2026-01-01T00:00:00,5Z"));
        for text in
            ["2026-01-01", "2026-01-01T00:00:00", "2026-01-01 00:00:00Z", "2026-01-01T00:00:60Z"]
        {
            assert!(!is_accepted(text), "{text}");
        }
    }

    #[test]
    fn an_invalid_value_appears_in_the_error() {
        let text = |kind, payload: &Payload| {
            check_value("CI", kind, payload).unwrap_err().message().to_owned()
        };
        assert_eq!(
            text(Int, &json("\"a\"")),
            "invalid value for search attribute CI of type Int: a"
        );
        assert_eq!(
            text(Int, &json("[\"a\",\"b\"]")),
            "invalid value for search attribute CI of type Int: [a b]"
        );
        let bare = Payload { data: b"1".to_vec(), ..Payload::default() };
        assert_eq!(
            text(KeywordList, &bare),
            "invalid value for search attribute CI of type KeywordList: value from <data:\"1\">"
        );
        let typed = Payload { metadata: [("type".to_owned(), b"Int".to_vec())].into(), ..bare };
        assert_eq!(
            text(Int, &typed),
            "invalid value for search attribute CI of type Int: value from <metadata:{key:\"type\" value:\"Int\"} data:\"1\">"
        );
    }

    #[test]
    fn names_must_be_defined_and_not_reserved() {
        let check = |names: &[&str], custom: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let payload = Payload::default();
            let fields = names.iter().map(|name| (name, &payload)).collect();
            let custom = custom.iter().map(|name| ((*name).to_owned(), Int)).collect();
            let checked = check_names("default", &fields, &custom);
            checked.err().map(|status| status.message().to_owned()).unwrap_or_default()
        };
        assert_eq!(check(&["Mine", "BuildIds"], &["Mine"]), "");

        assert_eq!(
            check(&["RunId", "X1"], &[]),
            "Namespace default has no mapping defined for search attribute X1"
        );
        assert_eq!(check(&["RunId"], &[]), "RunId attribute can't be set in SearchAttributes");
    }
}
