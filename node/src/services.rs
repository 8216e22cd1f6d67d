//! Features that span shards.

pub mod audit;
pub mod batches;
pub mod event_log;
pub mod retention;
pub mod time_skipping;
pub mod usage;
pub mod visibility;
pub mod workers;
