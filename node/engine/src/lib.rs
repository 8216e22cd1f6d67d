//! Everlog's deterministic core: all decisions, no I/O.
//!
//! The engine is event-sourced. A request is *decided* against the state of an entity, which yields
//! records; committed records are *applied* to that state on every replica ([`workflow`]). A
//! [`shard`] runs the entities of its part of the key space, and a [`queue`] matches tasks with
//! pollers. Both are sans-IO state machines.
//!
//! The engine has no clock, randomness, disk, network or threads: equal inputs give equal outputs,
//! byte for byte. Time, seeds and limits are passed in as a [`base::context::DecisionContext`]. The
//! modules are layered, and `cargo x tidy` checks that each imports only from the layers below it.

pub mod base;
pub mod cluster;
pub mod delivery;
pub mod deployment;
pub mod derived;
pub mod entity;
#[cfg(test)]
mod golden;
pub mod lease;
pub mod queue;
pub mod schedule;
pub mod shard;
pub mod standalone;
pub mod sticky;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod typed;
pub mod usage;
pub mod visibility;
pub mod wait;
pub mod worker;
pub mod workflow;
