//! A test on three nodes whose leader is killed.

use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[activity(start_to_close = "10s")]
async fn pay(month: u32) -> Result<u32> {
    Ok(month)
}

#[workflow]
async fn rent(cx: &Cx, months: u32) -> Result<u32> {
    let mut paid = 0;
    for month in 1..=months {
        cx.sleep(days(30)).await?;
        paid += cx.call(pay, month).await?;
    }
    Ok(paid)
}

#[everlog_testing::test(nodes = 3)]
async fn two_years_outlive_three_leaders(env: &Env) -> Result<()> {
    env.activity(pay);
    let began = env.now();
    let rent = env.start(rent, 24_u32).await?;
    for _ in 0..3 {
        env.skip(days(200)).await;
        env.kill_node().await;
    }
    assert_eq!(rent.result().await?, 300);
    assert!((days(720)..days(721)).contains(&env.now().duration_since(began)?));
    Ok(())
}
