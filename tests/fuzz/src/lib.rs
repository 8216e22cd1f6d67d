//! The fixtures of the fuzz targets. `node/tests/fuzz_seeds.rs` includes all but `store`.

pub mod cost;
pub mod node;
pub mod pattern;
pub mod store;
