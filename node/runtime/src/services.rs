//! Features that span shards. Each sends RPCs to shard leaders and merges their replies, or runs as
//! a background task.
//!
//! A service owns its request types and registers their handlers at startup. Services may use each
//! other, but never in a cycle; `cargo x tidy` checks that.

pub mod audit;
pub mod batches;
pub mod deletion;
pub mod deployments;
pub mod drainage;
pub mod erasure;
pub mod event_log;
mod gather;
pub mod history_limit;
pub mod history_repair;
pub mod leases;
pub mod limit_metrics;
pub mod orphans;
pub mod quarantine;
pub mod rebuild;
pub mod retention;
pub mod settings;
pub mod time_series;
pub mod top;
pub mod usage;
pub mod visibility;
pub mod waits;
pub mod workers;
