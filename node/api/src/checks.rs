//! Request validation and dynamic configuration.
//!
//! Validation runs in Temporal's order and uses Temporal's error texts.

pub mod addresses;
pub mod archival;
pub mod dynamic_config;
pub(crate) mod ids;
pub mod nesting;
pub mod search_attributes;
pub(crate) mod validate;
pub mod version;

pub use validate::scheduled_workflow;
