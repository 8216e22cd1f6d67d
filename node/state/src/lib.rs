//! All that every later release of Everlog must read and reproduce: records, states, applying, and
//! primary rows.
//!
//! Replicas of different releases apply the same records, and must reach the same bytes. So nothing
//! here depends on a decision, a setting, a clock or a heuristic: those are in `everlog-engine`,
//! and reach this crate only as records. [`base::codec`] explains how a stored type gets a new
//! field.

pub mod activity;
pub mod base;
pub mod callback;
pub mod cluster;
pub mod deployment;
pub mod entity;
pub mod lease;
pub mod nexus;
pub mod schedule;
pub mod semaphore;
pub mod standalone;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod workflow;
