//! Parsers of values, whose errors describe the expected format, and the way back to JSON.

use std::{sync::Arc, time::Duration};

use everlog_engine::base::{
    go_duration,
    limits::{RetryDefaults, ScheduleLimits},
};
use everlog_state::base::fairness::PRIORITY_MAX;
use everlog_types::time::DURATION_MAX;
use serde_json::{Value, json};

use crate::checks::{
    addresses::{AllowedAddress, allowed},
    archival,
};

pub(super) fn number(value: &Value) -> Result<f64, &'static str> {
    let number = match value {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => text.trim().replace('_', "").parse().ok(),
        _ => None,
    };
    number
        .filter(|number: &f64| number.is_finite() && *number >= 0.0)
        .ok_or("a non-negative number")
}

/// Parses a rate, or `null` for none.
pub(super) fn rate(value: &Value) -> Result<Option<f64>, &'static str> {
    if value.is_null() { Ok(None) } else { number(value).map(Some) }
}

/// Parses the rate of background work, which zero would stop forever.
pub(super) fn positive_rate(value: &Value) -> Result<Option<f64>, &'static str> {
    rate(value).ok().filter(|rate| *rate != Some(0.0)).ok_or("a positive number")
}

/// The stored tasks are ordered by five levels, so any other number would dispatch them in another
/// order than asked.
pub(super) fn priority_levels(value: &Value) -> Result<usize, &'static str> {
    count(value)
        .ok()
        .filter(|levels| *levels == PRIORITY_MAX as usize)
        .ok_or("5, the only supported number,")
}

pub(super) fn signed_count(value: &Value) -> Result<i64, &'static str> {
    let number = match value {
        // YAML reads `1e6` as a float.
        Value::Number(number) => number
            .as_i64()
            .or_else(|| number.as_f64().filter(|it| it.fract() == 0.0).map(|it| it as i64)),
        Value::String(text) => text.trim().replace('_', "").parse().ok(),
        _ => None,
    };
    number.filter(|number| *number >= 0).ok_or("a non-negative integer")
}

pub(super) fn count(value: &Value) -> Result<usize, &'static str> {
    usize::try_from(signed_count(value)?).map_err(|_| "a smaller number")
}

/// Parses a map in which each key overrides one default. Values that no retry policy may have are
/// errors.
pub(super) fn retry_defaults(value: &Value) -> Result<RetryDefaults, &'static str> {
    const EXPECTED: &str = "a map with any of InitialIntervalInSeconds (above 0), BackoffCoefficient (at least 1), \
                            MaximumIntervalCoefficient and MaximumAttempts";

    let mut defaults = RetryDefaults::default();
    for (key, value) in value.as_object().ok_or(EXPECTED)? {
        match key.to_ascii_lowercase().as_str() {
            "initialintervalinseconds" => defaults.initial_interval = interval(value)?,
            "backoffcoefficient" => defaults.backoff_coefficient = number(value)?,
            "maximumintervalcoefficient" => defaults.maximum_interval_coefficient = number(value)?,
            "maximumattempts" => {
                defaults.maximum_attempts = count(value)?.try_into().map_err(|_| EXPECTED)?
            }
            _ => return Err(EXPECTED),
        }
    }

    let is_valid = !defaults.initial_interval.is_zero() && defaults.backoff_coefficient >= 1.0;
    if is_valid { Ok(defaults) } else { Err(EXPECTED) }
}

/// Parses a URL with placeholders, and removes the blanks in those.
pub(super) fn url_template(value: &Value) -> Result<Arc<str>, &'static str> {
    const EXPECTED: &str =
        "a URL whose only placeholders are {{.NamespaceName}} and {{.NamespaceID}}";

    let mut parts = value.as_str().ok_or(EXPECTED)?.split("{{");
    let mut template = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (placeholder, rest) = part.split_once("}}").ok_or(EXPECTED)?;
        let placeholder = placeholder.trim_matches([' ', '-']);
        if ![".NamespaceName", ".NamespaceID"].contains(&placeholder) {
            return Err(EXPECTED);
        }
        template.extend(["{{", placeholder, "}}", rest]);
    }
    Ok(template.into())
}

/// Parses `scheduler.tweakables`. Its other fields tune the internals of Temporal's scheduler.
pub(super) fn schedule_limits(value: &Value) -> Result<ScheduleLimits, &'static str> {
    let mut limits = ScheduleLimits::default();
    for (name, value) in value.as_object().ok_or(r#"an object such as {"IdleTime": "24h"}"#)? {
        match name.to_ascii_lowercase().as_str() {
            "maxbuffersize" => {
                limits.buffered_max =
                    count(value).ok().filter(|size| *size > 0).ok_or("a positive MaxBufferSize")?;
            }
            "idletime" => limits.idle_ttl = interval(value)?,
            "defaultcatchupwindow" => limits.catchup_window = interval(value)?,
            "mincatchupwindow" => limits.catchup_window_min = interval(value)?,
            "canceledterminatedcountasfailures" => limits.stops_are_failures = boolean(value)?,
            _ => {}
        }
    }
    Ok(limits)
}

pub(super) fn names(value: &Value) -> Result<Arc<[String]>, &'static str> {
    serde_json::from_value::<Vec<String>>(value.clone())
        .map(Arc::from)
        .map_err(|_| r#"a list such as '["a", "b"]'"#)
}

pub(super) fn archival_prefixes(value: &Value) -> Result<Arc<[String]>, &'static str> {
    names(value)
        .ok()
        .filter(|prefixes| prefixes.iter().all(|prefix| archival::is_prefix(prefix)))
        .ok_or(r#"a list of URIs such as '["s3://bucket/archive", "file:///var/archive"]'"#)
}

pub(super) fn count_or_null(value: &Value) -> Result<Option<usize>, &'static str> {
    if value.is_null() { Ok(None) } else { count(value).map(Some) }
}

pub(super) fn interval_or_null(value: &Value) -> Result<Option<Duration>, &'static str> {
    if value.is_null() { Ok(None) } else { interval(value).map(Some) }
}

pub(super) fn boolean(value: &Value) -> Result<bool, &'static str> {
    match value {
        Value::Bool(boolean) => Ok(*boolean),
        // The spellings of Go's `strconv.ParseBool`.
        Value::String(text) => match text.trim() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            _ => Err("true or false"),
        },
        _ => Err("true or false"),
    }
}

/// Parses a number of seconds, or a duration with units such as `1h30m` or `1.5s`.
pub fn duration(value: &Value) -> Result<Duration, &'static str> {
    const EXPECTED: &str = "a duration such as 10s, 500ms or 1h30m";
    let text = match value {
        Value::Number(_) => {
            return Duration::try_from_secs_f64(number(value)?).map_err(|_| EXPECTED);
        }
        Value::String(text) => text.trim(),
        _ => return Err(EXPECTED),
    };

    let lacks_unit = text.ends_with(|c: char| c.is_ascii_digit() || c == '.');
    let nanos = go_duration::parse(&format!("{text}{}", if lacks_unit { "s" } else { "" }));
    nanos.and_then(|nanos| nanos.try_into().ok()).map(Duration::from_nanos).ok_or(EXPECTED)
}

/// Parses a duration that can be added to any time.
pub(super) fn interval(value: &Value) -> Result<Duration, &'static str> {
    Ok(duration(value)?.min(DURATION_MAX))
}

pub(super) fn timeout(value: &Value) -> Result<Duration, &'static str> {
    let timeout = interval(value)?;
    if timeout.is_zero() { Err("a positive duration") } else { Ok(timeout) }
}

/// Parses a limit that zero disables.
pub(super) fn optional_limit<T: TryFrom<i64>>(value: &Value) -> Result<T, &'static str> {
    let limit = match signed_count(value)? {
        0 => i64::from(i32::MAX),
        limit => limit,
    };
    T::try_from(limit).map_err(|_| "a smaller number")
}

/// Parses a limit beyond which workflows are terminated. Zero is an error, because it is easily
/// meant as "unlimited".
pub(super) fn fatal_limit<T: TryFrom<i64>>(value: &Value) -> Result<T, &'static str> {
    match signed_count(value)? {
        0 => Err("a positive integer; 0 is not unlimited, and would terminate workflows"),
        limit => T::try_from(limit).map_err(|_| "a smaller number"),
    }
}

/// Parses the size of a page, which a node holds in memory.
pub(super) fn page_rows(value: &Value) -> Result<usize, &'static str> {
    let rows = count(value)?;
    if rows <= 100_000 { Ok(rows) } else { Err("at most 100000") }
}

pub(super) fn addresses(value: &Value) -> Result<Arc<[AllowedAddress]>, &'static str> {
    allowed(value).map(Arc::from)
}

/// Parses a list of `level` and `target=level`, or an empty text.
pub(super) fn log_filter(value: &Value) -> Result<Arc<str>, &'static str> {
    let is_level =
        |level: &str| ["off", "error", "warn", "info", "debug", "trace"].contains(&level);
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
    };
    let is_directive = |directive: &str| match directive.split_once('=') {
        Some((target, level)) => target.split("::").all(is_word) && is_level(level),
        None => is_level(directive),
    };

    let filter = value.as_str().filter(|text| text.is_empty() || text.split(',').all(is_directive));
    filter
        .map(Arc::from)
        .ok_or("off, error, warn, info, debug, trace, or a list such as info,everlog_raft=debug")
}

/// Conversion to a value that the parser of the type accepts.
pub(super) trait ToValue {
    fn to_value(&self) -> Value;
}

macro_rules! to_value {
    ($($kind:ty: |$it:ident| $value:expr,)*) => {
        $(impl ToValue for $kind {
            fn to_value(&self) -> Value {
                let $it = self;
                $value
            }
        })*
    };
}

to_value! {
    bool: |it| json!(it),
    usize: |it| json!(it),
    i64: |it| json!(it),
    f64: |it| json!(it),
    Option<f64>: |it| json!(it),
    Option<usize>: |it| json!(it),
    Option<Duration>: |it| it.map_or(Value::Null, |duration| duration.to_value()),
    str: |it| json!(it),
    [String]: |it| json!(it),
    Duration: |it| json!(format!("{}s", it.as_secs_f64())),
    [AllowedAddress]: |all| {
        all.iter().map(|it| json!({"Pattern": it.pattern, "AllowInsecure": it.allows_insecure})).collect()
    },
    RetryDefaults: |it| json!({
        "InitialIntervalInSeconds": it.initial_interval.as_secs_f64(),
        "BackoffCoefficient": it.backoff_coefficient,
        "MaximumIntervalCoefficient": it.maximum_interval_coefficient,
        "MaximumAttempts": it.maximum_attempts,
    }),
    ScheduleLimits: |it| json!({
        "MaxBufferSize": it.buffered_max,
        "IdleTime": it.idle_ttl.to_value(),
        "DefaultCatchupWindow": it.catchup_window.to_value(),
        "MinCatchupWindow": it.catchup_window_min.to_value(),
        "CanceledTerminatedCountAsFailures": it.stops_are_failures,
    }),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_in_seconds_or_in_the_syntax_of_go() {
        for (value, millis) in [
            (json!(1.5), 1_500),
            (json!(" 30 "), 30_000),
            (json!("1m30"), 90_000),
            (json!("1d1.5s"), 86_401_500),
        ] {
            assert_eq!(duration(&value), Ok(Duration::from_millis(millis)), "{value}");
        }
        for text in ["", ".", "-1s", "5n", "1h 30m", "9999999999h"] {
            assert!(duration(&json!(text)).is_err(), "{text}");
        }
    }
}
