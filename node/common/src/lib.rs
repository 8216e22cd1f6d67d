//! Things that every part of a node uses: its configuration, its clock, its figures, and the bounds of its messages.

use tokio::sync::watch;

pub mod audit;
pub mod clock;
pub mod config;
pub mod encryption;
pub mod limits;
pub mod metrics;
pub mod status;
pub mod time_skipping;
pub mod time_slice;
pub mod tls;
pub mod traces;

/// Resolves when the flag is true, or nobody can set it any more.
pub async fn risen(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}
