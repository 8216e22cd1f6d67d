//! Workflow runs. [`apply`] builds an [`execution`] from its [`record`]s, and [`run_rows`] stores
//! it.

pub mod apply;
pub mod callbacks;
mod clock_rollback;
pub mod draft;
pub mod execution;
pub mod history_rows;
pub mod import_marks;
pub mod message_key;
pub mod pending;
pub mod record;
pub mod run_rows;
pub mod versioning;
pub mod worker_command;
