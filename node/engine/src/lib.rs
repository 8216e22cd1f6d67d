//! Every decision of Everlog and no effect.
//!
//! A run is the fold of its records, and a request is decided against that state ([`workflow`]). A [`shard`] keeps the
//! entities of its part of the key space, a [`queue`] has a task meet a worker. There is no clock here, no chance, no
//! disk, no network and no task: the same inputs give the same outputs, byte for byte. Time, seeds and limits arrive as
//! a [`base::stamp::Stamp`]. Each of these rooms uses those below it only, in the order that `cargo x tidy` knows.

pub mod base;
pub mod cluster;
pub mod deployment;
pub mod entity;
#[cfg(test)]
mod golden;
pub mod queue;
pub mod schedule;
pub mod semaphore;
pub mod shard;
pub mod standalone;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod visibility;
pub mod worker;
pub mod workflow;
