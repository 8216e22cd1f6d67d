//! Operations on the cluster itself: membership, backups, quarantine, imports and upgrades.
//!
//! Operators reach them on the peer port, through the gRPC services of `cluster.proto`: [`service`] and
//! [`diagnostics`] answer for one node and work without a quorum, and [`operator`] acts on the whole cluster.

#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
pub mod console;
#[cfg(feature = "server")]
pub mod diagnostics;
pub mod health;
#[cfg(feature = "server")]
pub mod import;
pub mod membership;
#[cfg(feature = "server")]
pub mod operator;
#[cfg(feature = "server")]
pub mod quarantine;
pub mod service;
#[cfg(feature = "server")]
pub mod settings;
pub mod upgrade;
