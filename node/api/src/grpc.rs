//! The gRPC side of the API: messages in and out, who is admitted, and the table of all methods ([`service`]).

pub(crate) mod gzip;
pub mod held;
pub mod metrics;
pub mod service;
pub mod version;
pub mod wire;
