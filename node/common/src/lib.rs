//! Shared infrastructure of a node: configuration, metrics, size limits, and
//! the seams for the clock, the network, randomness, TLS and traces.

use tokio::sync::watch;

pub mod audit;
pub mod clock;
pub mod config;
pub mod encryption;
pub mod memory;
pub mod message_sizes;
pub mod metrics;
pub mod net;
pub mod offload;
pub mod random;
pub mod remote;
pub mod status;
pub mod tenant;
pub mod time_skipping;
pub mod time_slice;
pub mod tls;
pub mod traces;
pub mod weak_map;

/// Resolves when the flag is true, or its sender is dropped.
pub async fn wait_until_set(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}
