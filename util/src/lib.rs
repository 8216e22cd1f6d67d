//! Utilities that the server and the client share.

pub mod backoff;
#[cfg(feature = "text")]
pub mod text;
