//! Any number of items, a hundred at a time, in runs of a thousand.

use everlog_client::prelude::*;
use everlog_testing::Env;

const WINDOW: usize = 100;
const ITEMS_PER_RUN: u64 = 1_000;

#[activity(start_to_close = "10s")]
async fn process(item: u64) -> Result<u64> {
    Ok(item % 10)
}

#[workflow]
async fn batch(cx: &Cx, from: u64, to: u64, sum: u64) -> Result<u64> {
    let end = to.min(from + ITEMS_PER_RUN);
    let sum = cx
        .each(from..end, WINDOW, |item| cx.call(process, item))
        .try_fold(sum, |sum, n| sum + n)
        .await?;
    if end == to {
        return Ok(sum);
    }
    cx.continue_as_new(batch, (end, to, sum)).await
}

#[everlog_testing::chaos(seeds = 1)]
async fn all_items_are_processed(env: &Env) -> Result<()> {
    env.activity(process);
    assert_eq!(env.start(batch, (0_u64, 1_200_u64, 0_u64)).await?.result().await?, 5_400);
    Ok(())
}
