//! Operations on the cluster itself: membership, backups, quarantine, imports and upgrades.
//!
//! Operators reach them on the peer port, through two gRPC services of `cluster.proto`: [`service`] answers for one
//! node and works without a quorum, and [`operator`] acts on the whole cluster.

#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
pub mod console;
pub mod health;
#[cfg(feature = "server")]
pub mod import;
pub mod membership;
#[cfg(feature = "server")]
pub mod operator;
#[cfg(feature = "server")]
pub mod quarantine;
pub mod service;
pub mod upgrade;
