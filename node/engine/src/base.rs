//! The inputs and helpers that all decisions share: their context, limits, deduplication and texts.

pub mod context;
pub mod dedup;
pub mod go_duration;
pub mod limits;
pub mod nesting;
pub(crate) mod outputs;
pub mod text;
