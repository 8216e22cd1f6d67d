//! A request to the HTTP API causes no panic, and has a linear cost.

#![no_main]

use everlog_fuzz::{cost::assert_linear, node};

libfuzzer_sys::fuzz_target!(init: node::start(), |pattern: &[u8]| assert_linear(pattern, node::http));
