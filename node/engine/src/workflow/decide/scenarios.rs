//! Scenario tests of workflows: a sequence of requests, and the history that must result.

use expect_test::expect;

use crate::testing::{check, check_with};

mod aged;
mod archival;
mod chains;
mod child_chains;
mod children;
mod clock_rollback;
mod closed;
mod core;
mod history_limit;
mod imports;
mod last_task;
mod leader_changes;
mod leases;
mod long_runs;
mod matrix;
mod nexus;
mod pauses;
mod resets;
mod shared_queries;
mod soft_delete;
mod sticky;
mod time_skipping;
mod versions;
