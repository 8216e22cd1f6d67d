//! Checks of requests, in the order and with the words of Temporal, and the limits that users set.

pub mod addresses;
pub mod dynamic_config;
pub mod nesting;
pub mod quota;
pub mod rate;
pub mod search_attributes;
pub(crate) mod url;
pub(crate) mod validate;
