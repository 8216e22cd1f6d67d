//! Valid requests of all methods with some fields at their extremes do no harm.
//!
//! `cargo x fuzz [--seconds N] [--seed S]` runs it for as long as one likes; among the process tests it is short.

use std::{str::FromStr, time::Duration};

use anyhow::{Context, Result};
use everlog_cluster_tests::fuzz;

const LENGTH_SECONDS: u64 = 20;
const FIRST_SEED: u64 = 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_requests_do_no_harm() -> Result<()> {
    let length = Duration::from_secs(number("EVERLOG_FUZZ_SECONDS", LENGTH_SECONDS)?);
    fuzz::run(number("EVERLOG_FUZZ_SEED", FIRST_SEED)?, length).await
}

fn number<T: FromStr>(variable: &str, otherwise: T) -> Result<T> {
    match std::env::var(variable) {
        Ok(text) => text.parse().ok().with_context(|| format!("{variable} is no number")),
        Err(_) => Ok(otherwise),
    }
}
