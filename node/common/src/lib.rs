//! Shared infrastructure of a node: configuration, metrics, TLS, size limits, and the seams for the clock, the network
//! and randomness.

use tokio::sync::watch;

pub mod audit;
pub mod clock;
pub mod config;
pub mod encryption;
pub mod limits;
pub mod memory;
pub mod metrics;
pub mod net;
#[cfg(not(feature = "server"))]
pub mod no_tls;
pub mod random;
mod remote;
pub mod status;
pub mod tenant;
pub mod time_skipping;
pub mod time_slice;
#[cfg(feature = "server")]
pub mod tls;
#[cfg(not(feature = "server"))]
pub use no_tls as tls;
#[cfg(feature = "otlp")]
pub mod traces;

#[cfg(not(feature = "otlp"))]
pub mod no_traces;
#[cfg(not(feature = "otlp"))]
pub use no_traces as traces;

/// Resolves when the flag is true, or its sender is dropped.
pub async fn wait_until_set(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}
