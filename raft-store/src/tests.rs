//! Tests of the store as a whole: as openraft uses it, and as disks treat it.

mod cluster;
mod damage;
pub(crate) mod golden;
mod log;
mod power_cut;
mod scrub;
mod snapshots;
mod suite;
mod support;
mod tables;
mod watched;
