//! The allowlist of callback addresses (`callback.allowedAddresses`). It is empty by default.

use serde_json::Value;
#[cfg(feature = "server")]
use url::Url;

#[derive(Clone, Debug, PartialEq)]
pub struct AllowedAddress {
    /// A host, with its port if the URL has one. `*` matches any text.
    pub(super) pattern: String,
    /// Whether plain `http` is allowed.
    pub(super) allows_insecure: bool,
}

/// Parses the setting. The error describes the expected format.
pub(super) fn allowed(value: &Value) -> Result<Vec<AllowedAddress>, &'static str> {
    let one = |rule: &Value| {
        let field = |name: &str| {
            rule.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|it| it.1.clone())
        };
        let allows_insecure = field("AllowInsecure").map_or(Some(false), |value| value.as_bool())?;
        Some(AllowedAddress { pattern: field("Pattern")?.as_str()?.to_ascii_lowercase(), allows_insecure })
    };
    let all = value.as_array().and_then(|rules| rules.iter().map(one).collect());
    all.ok_or(r#"a list such as [{"Pattern": "*.example.com", "AllowInsecure": false}]"#)
}

/// Checks a URL against the first rule that matches its host. Callers must request the returned URL, because that is
/// the one that was checked.
#[cfg(feature = "server")]
pub fn check(rules: &[AllowedAddress], written: &str) -> Result<Url, String> {
    let unknown = || format!("invalid url: url does not match any configured callback address: {written}");
    let url = Url::parse(written)
        .ok()
        .filter(|url| ["http", "https"].contains(&url.scheme()))
        .ok_or_else(unknown)?;
    let host = url.host_str().unwrap_or_default();
    let with_port = format!("{host}:{}", url.port_or_known_default().unwrap_or_default());
    // `Url` drops the port if it is the scheme's default.
    let names_port = url.port().is_some() || written.to_ascii_lowercase().contains(&with_port);
    let address = if names_port { &with_port } else { host };
    let rule = rules.iter().find(|rule| matches(&rule.pattern, address)).ok_or_else(unknown)?;
    if url.scheme() == "http" && !rule.allows_insecure {
        return Err(format!("invalid url: callback address does not allow insecure connections: {written}"));
    }
    Ok(url)
}

/// The reason for which a build without an HTTP client rejects a URL.
#[cfg(not(feature = "server"))]
pub const NO_HTTP: &str = "an embedded node makes no HTTP requests; use `everlog server`";

/// Rejects every URL.
#[cfg(not(feature = "server"))]
pub fn check(_: &[AllowedAddress], _: &str) -> Result<(), String> {
    Err(NO_HTTP.to_owned())
}

/// Whether a text matches a pattern in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    between
        .and_then(|text| middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1)))
        .is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_host_that_is_called_counts() {
        let rules = json!([{ "Pattern": "*.good.test" }, { "pattern": "a*b*a:80", "allowInsecure": true }]);
        let rules = allowed(&rules).unwrap();
        for url in ["https://a.good.test/x", "https://A.b.GOOD.test", "http://aba:80", "http://a.b.a:80/"] {
            assert!(check(&rules, url).is_ok() && check(&[], url).is_err(), "{url}");
        }
        for url in [
            "http://a.good.test",
            "ftp://a.good.test",
            "https://good.test",
            "https://a.good.test:1",
            "https://a.good.test.evil.test",
            "https://a.good.test@evil.test",
            "https://evil.test\\@a.good.test",
            "https://evil.test#.good.test",
            "http://aa:80",
            "http://aba:81/aba:80",
        ] {
            assert!(check(&rules, url).is_err(), "{url}");
        }
        assert!(allowed(&json!([{ "AllowInsecure": true }])).is_err());
    }
}
