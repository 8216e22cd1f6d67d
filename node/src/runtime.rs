//! The engine with effects: each shell feeds a part of it and carries out what it decides.
//!
//! [`everlog`] puts them together. [`shard`] and [`matching`] are tasks with an inbox; [`state_machine`] applies committed
//! entries. The others reach over several shards or nodes: they ask [`router`] where a key lives, and [`rpc`] is
//! the language between nodes. [`context`] holds what all of them share.

pub mod ask;
pub mod barrier;
pub mod cluster;
pub mod context;
pub mod deployments;
pub mod forwarded_polls;
pub mod history;
pub mod matching;
pub mod messenger;
pub mod metrics;
pub mod nexus;
pub mod router;
pub mod rpc;
pub mod shard;
pub mod state_machine;
