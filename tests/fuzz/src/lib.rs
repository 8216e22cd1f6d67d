//! The fixtures of the fuzz targets.

pub mod store;

pub use everlog_fuzz_harness::{cost, node};
