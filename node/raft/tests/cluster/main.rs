//! Whole Raft clusters in one thread: paused time, an in-memory network and simulated disks.
//!
//! All durations in these tests are simulated time.

mod contract;
mod harness;
mod leadership;
mod messages;
mod node;
mod recovery;
mod replication;
mod snapshots;
mod time;
mod transport;
