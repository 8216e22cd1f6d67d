//! The engine with effects: each shell feeds a part of it and carries out what it decides.
//!
//! [`everlog`] puts them together. [`shard`] and [`queue`] are tasks with an inbox; [`machine`] applies committed
//! entries. The others reach over several shards or nodes: they ask [`router`] where a key lives, and [`messages`] is
//! the language between nodes. [`context`] holds what all of them share.

pub mod apart;
pub mod ask;
pub mod audit;
pub mod backend;
pub mod backup;
pub mod barrier;
pub mod batches;
pub mod cluster;
pub mod console;
pub mod context;
pub mod deployments;
pub mod event_log;
pub mod everlog;
pub mod forwarded_polls;
pub mod history;
pub mod import;
pub mod list;
pub mod machine;
pub mod members;
pub mod messages;
pub mod messenger;
pub mod metrics;
pub mod nexus;
pub mod queue;
pub mod retention;
pub mod router;
pub mod shard;
pub mod time_skipping;
pub mod upgrade;
pub mod usage;
pub mod workers;
