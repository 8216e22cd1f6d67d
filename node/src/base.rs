//! Things that every part of a node uses: its configuration, its clock, its figures, and the bounds of its messages.

use tokio::sync::watch;

pub mod bounds;
pub mod clock;
pub mod config;
pub mod fitness;
pub mod metrics;
pub mod time_skipping;
pub mod traces;

/// To be called before a client that speaks TLS is made.
pub(crate) fn prepare_tls() {
    // It fails if it was done before.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Resolves when the flag is true, or nobody can set it any more.
pub(crate) async fn risen(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}
