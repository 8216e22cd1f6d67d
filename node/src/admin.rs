//! Operations on the cluster itself: membership, backups, quarantine, imports and upgrades.
//!
//! Operators reach them on the peer port, through two gRPC services of `cluster.proto`: [`service`] answers for one
//! node and works without a quorum, and [`operator`] acts on the whole cluster.

pub mod backup;
pub mod console;
pub mod health;
pub mod import;
pub mod membership;
pub mod operator;
pub mod quarantine;
pub mod service;
pub mod upgrade;
