//! The gRPC server: framing ([`wire`]), compression, metrics, and dispatch ([`service`]).

pub mod gzip;
pub mod metrics;
pub mod service;
pub mod wire;
