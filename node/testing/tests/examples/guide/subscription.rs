//! A year of a subscription, as a test.

use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[activity(start_to_close = "5s")]
async fn charge(cents: u64) -> Result<u64> {
    Err(Error::new(format!("no card for {cents}")))
}

#[workflow]
async fn subscription(cx: &Cx, cents: u64) -> Result<u64> {
    let mut paid = 0;
    for _month in 0..12 {
        paid += cx.call(charge, cents).await?;
        cx.sleep(Duration::from_secs(30 * 24 * 60 * 60)).await?;
    }
    Ok(paid)
}

#[everlog_testing::test]
async fn a_year_is_paid(env: &Env) -> Result<()> {
    env.mock(charge, Ok);
    let year = env.start(subscription, 500_u64).await?;
    env.skip(days(100)).await;
    assert_eq!(env.calls(charge), [500; 4]);
    assert_eq!(year.result().await?, 6_000);
    Ok(())
}

#[everlog_testing::chaos(seeds = 3)]
async fn a_year_is_paid_whatever_fails(env: &Env) -> Result<()> {
    env.mock(charge, Ok);
    assert_eq!(env.start(subscription, 500_u64).await?.result().await?, 6_000);
    assert_eq!(env.calls(charge), [500; 12]);
    Ok(())
}
