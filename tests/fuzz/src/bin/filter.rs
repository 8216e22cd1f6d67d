//! Parsing a list filter, and evaluating it, never panics.

#![no_main]

use everlog_engine::visibility::{Filter, Row, ValueType::*};

libfuzzer_sys::fuzz_target!(|query: &str| {
    let types = [Text, Keyword, Int, Double, Bool, Datetime, KeywordList];
    let custom = types.into_iter().map(|kind| (format!("{kind:?}"), kind)).collect();
    if let Ok(filter) = Filter::parse(query, &custom) {
        filter.matches(&Row { workflow_id: "order".into(), close_time: Some(1), ..Row::default() });
    }
});
