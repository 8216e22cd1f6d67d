//! Request validation, dynamic configuration, and the limits that protect a node and its namespaces.
//!
//! Validation runs in Temporal's order and uses Temporal's error texts.

pub mod addresses;
pub mod dynamic_config;
pub mod footprint;
pub(crate) mod ids;
pub mod in_flight;
pub mod nesting;
pub mod pages;
pub mod quota;
pub mod rate;
pub mod search_attributes;
pub(crate) mod validate;
pub mod version;
