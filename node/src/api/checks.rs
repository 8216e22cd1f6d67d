//! Checks of requests, in the order and with the words of the real server, and the limits that users set.

pub mod addresses;
pub mod dynamic_config;
pub(crate) mod nesting;
pub mod quota;
pub mod rate;
pub(crate) mod search_attributes;
pub(crate) mod url;
pub(crate) mod validate;
