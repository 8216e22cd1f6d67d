//! The rules of the wire as scenarios: what happened, and the history that must come of it.

use expect_test::expect;

use crate::testing::{check, check_with};

mod chains;
mod child_chains;
mod children;
mod closed;
mod core;
mod imports;
mod last_task;
mod nexus;
mod pauses;
mod resets;
mod set_back;
mod sticky;
mod time_skipping;
mod versions;
