//! Payloads that the server itself writes, in the encoding that every SDK reads.

use everlog_proto::api::common::v1::{Payload, Payloads};

/// A payload for data that is already JSON.
pub fn json(data: impl Into<Vec<u8>>) -> Payload {
    let metadata = [("encoding".to_owned(), b"json/plain".to_vec())].into();
    Payload { metadata, data: data.into(), ..Payload::default() }
}

/// A search attribute's value, with the name of its type.
pub fn attribute(kind: &str, data: impl Into<Vec<u8>>) -> Payload {
    let mut payload = json(data);
    payload.metadata.insert("type".to_owned(), kind.as_bytes().to_vec());
    payload
}

pub fn keyword(text: &str) -> Payload {
    attribute("Keyword", quoted(text))
}

pub fn keywords<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> Payload {
    let texts: Vec<String> = texts.into_iter().map(|text| quoted(text.as_ref())).collect();
    attribute("KeywordList", format!("[{}]", texts.join(",")))
}

pub fn text(text: &str) -> Payloads {
    Payloads { payloads: vec![json(quoted(text))], ..Default::default() }
}

/// Encodes a JSON string byte for byte as Go does, so that our payloads equal Temporal's.
pub fn quoted(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            '\n' => json.push_str("\\n"),
            '\r' => json.push_str("\\r"),
            '\t' => json.push_str("\\t"),
            '\u{8}' => json.push_str("\\b"),
            '\u{c}' => json.push_str("\\f"),
            '\0'..='\x1f' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                json.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            c => json.push(c),
        }
    }
    json.push('"');
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted_as_go_does_it() {
        assert_eq!(quoted("a \"b\" \\ \n\t\u{1}"), r#""a \"b\" \\ \n\t\u0001""#);
        assert_eq!(quoted("<&> \u{7f} \u{2028} ü"), "\"\\u003c\\u0026\\u003e \u{7f} \\u2028 ü\"");
        assert_eq!(keywords(["a", "b\""]).data, br#"["a","b\""]"#);
    }
}
