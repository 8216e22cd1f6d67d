//! The Nexus HTTP protocol, for incoming and outgoing calls: headers, links, content and failures.

pub mod content;
pub mod failure;

use everlog_proto::api::nexus::v1::Link;
use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_TYPE};

pub const STATE: &str = "nexus-operation-state";
pub const START_TIME: &str = "nexus-operation-start-time";
pub const CLOSE_TIME: &str = "nexus-operation-close-time";
pub const REQUEST_ID: &str = "nexus-request-id";
pub const REQUEST_TIMEOUT: &str = "request-timeout";
pub const RETRYABLE: &str = "nexus-request-retryable";
pub const LINK: &str = "nexus-link";
/// Headers with this prefix are sent back, without it, in the completion request.
pub const CALLBACK_PREFIX: &str = "nexus-callback-";
/// The header by which a caller declares support for failures with causes.
pub const FAILURE_SUPPORT: &str = "temporal-nexus-failure-support";
pub const JSON: &str = "application/json";
/// The HTTP status of a failed or canceled operation.
pub const UNSUCCESSFUL: u16 = 424;
/// `component.nexusoperations.limit.operation.token.length`
pub const OPERATION_TOKEN_BYTES_MAX: usize = 4096;
/// The maximum number of links per message. Further links are dropped.
const LINKS_MAX: usize = 10;

/// Headers that describe one connection. They are never passed on, and users cannot set them.
const HOP_BY_HOP: [&str; 10] = [
    "host",
    "connection",
    "keep-alive",
    "transfer-encoding",
    "accept-encoding",
    "upgrade",
    "te",
    "trailer",
    "expect",
    "proxy-authorization",
];

/// The handler error types and their HTTP statuses.
const HANDLER_ERRORS: [(&str, u16); 11] = [
    ("BAD_REQUEST", 400),
    ("UNAUTHENTICATED", 401),
    ("UNAUTHORIZED", 403),
    ("NOT_FOUND", 404),
    ("REQUEST_TIMEOUT", 408),
    ("CONFLICT", 409),
    ("RESOURCE_EXHAUSTED", 429),
    ("INTERNAL", 500),
    ("NOT_IMPLEMENTED", 501),
    ("UNAVAILABLE", 503),
    ("UPSTREAM_TIMEOUT", 520),
];

pub fn status_of(kind: &str) -> u16 {
    HANDLER_ERRORS.iter().find(|(known, _)| *known == kind).map_or(500, |(_, status)| *status)
}

pub fn kind_of(status: u16) -> Option<&'static str> {
    HANDLER_ERRORS.iter().find(|(_, known)| *known == status).map(|(kind, _)| *kind)
}

pub fn is_hop_by_hop(name: &str) -> bool {
    HOP_BY_HOP.contains(&name)
}

/// Returns a header's value, or an empty string if it is absent or not UTF-8.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers
        .get(name)
        .and_then(|value| std::str::from_utf8(value.as_bytes()).ok())
        .unwrap_or_default()
}

/// Sets a header. Returns `false`, and sets nothing, if the name or value is not valid in HTTP.
pub fn set(headers: &mut HeaderMap, name: &str, value: &str) -> bool {
    // Unlike the conversion from a string, this accepts text that is not ASCII, as Temporal does.
    let value = HeaderValue::from_bytes(value.as_bytes());
    let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value) else {
        return false;
    };
    headers.try_insert(name, value).is_ok()
}

pub fn is_json(headers: &HeaderMap) -> bool {
    let kind = header(headers, CONTENT_TYPE.as_str()).split(';').next().unwrap_or_default();
    kind.trim().eq_ignore_ascii_case(JSON)
}

pub fn written_link(link: &Link) -> String {
    format!("<{}>; type=\"{}\"", link.url, link.r#type)
}

pub fn add_links(headers: &mut HeaderMap, links: &[Link]) {
    for link in links.iter().take(LINKS_MAX) {
        if let Ok(value) = HeaderValue::from_bytes(written_link(link).as_bytes()) {
            headers.append(LINK, value);
        }
    }
}

/// Parses the link headers. Returns `None` if a link is not of the form `<URL>; type="TYPE"`.
pub fn links(headers: &HeaderMap) -> Option<Vec<Link>> {
    let mut links = Vec::new();
    for value in headers.get_all(LINK) {
        let mut rest = std::str::from_utf8(value.as_bytes()).ok()?.trim();
        while !rest.is_empty() && links.len() < LINKS_MAX {
            let (url, after) = rest.strip_prefix('<')?.split_once('>')?;
            let (parameters, next) = after.split_once(',').unwrap_or((after, ""));
            let kind = parameters.split(';').find_map(|it| it.trim().strip_prefix("type="))?;
            links.push(Link { url: url.to_owned(), r#type: kind.trim_matches('"').to_owned() });
            rest = next.trim();
        }
    }
    Some(links)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_and_links_may_have_any_text() {
        let link = Link { url: "https://example.com/Zürich".to_owned(), r#type: "A".to_owned() };
        let mut headers = HeaderMap::new();
        assert!(set(&mut headers, "city", "Zürich"));
        add_links(&mut headers, std::slice::from_ref(&link));

        assert_eq!(header(&headers, "city"), "Zürich");
        assert_eq!(links(&headers), Some(vec![link]));
    }

    #[test]
    fn links_come_in_one_header_or_in_several() {
        let read = |values: &[&str]| {
            let headers =
                values.iter().map(|value| (HeaderName::from_static(LINK), value.parse().unwrap()));
            links(&headers.collect())
                .map(|links| links.iter().map(written_link).collect::<Vec<_>>().join(" "))
        };
        let expected = r#"<a,b>; type="A" <c>; type="C" <d>; type="D""#;
        assert_eq!(
            read(&[r#"<a,b>; type="A", <c>;x=y;type=C"#, r#"<d>; type="D""#]).unwrap(),
            expected
        );
        for odd in ["odd", "<a", "<a>", "<a>; type=A, b"] {
            assert_eq!(read(&[odd]), None, "{odd}");
        }
    }
}
