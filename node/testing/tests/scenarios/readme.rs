//! The bug of the README.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use everlog_client::prelude::*;
use everlog_testing::Env;

type Bank = Arc<AtomicU64>;

#[workflow]
async fn order(cx: &Cx, cents: u64) -> Result<()> {
    Ok(cx.call(charge, cents).await?)
}

#[activity(start_to_close = "10s")]
async fn charge(acx: &Acx, cents: u64) -> Result<()> {
    acx.dep::<Bank>().fetch_add(cents, Relaxed);
    Ok(())
}

#[everlog_testing::chaos]
#[should_panic(expected = "fails when `charge` runs twice")]
async fn a_customer_pays_once(env: &Env) -> Result<()> {
    let bank = Bank::default();
    env.dep(bank.clone());
    env.activity(charge);
    env.start(order, 500_u64).await?.result().await?;
    assert_eq!(bank.load(Relaxed), 500);
    Ok(())
}
