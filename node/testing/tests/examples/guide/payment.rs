//! An order that is charged once, or refunded if it is cancelled.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use everlog_client::prelude::*;
use everlog_testing::{Env, days};

/// A fake of the payment provider: the amount of each payment, by its key. The first amount for a
/// key counts.
type Bank = Arc<Mutex<BTreeMap<String, u64>>>;

#[activity(start_to_close = "10s")]
async fn charge(acx: &Acx, key: String, cents: u64) -> Result<()> {
    acx.dep::<Bank>().lock().unwrap().entry(key).or_insert(cents);
    Ok(())
}

#[activity(start_to_close = "10s")]
async fn refund(acx: &Acx, key: String) -> Result<()> {
    acx.dep::<Bank>().lock().unwrap().insert(key, 0);
    Ok(())
}

#[workflow]
async fn order(cx: &Cx, cents: u64) -> Result<()> {
    let key = cx.uuid().to_string();
    cx.saga(async |saga| {
        saga.step(cx.call(charge, (key.clone(), cents)), cx.call(refund, &key)).await?;
        Ok(cx.sleep(days(14)).await?)
    })
    .await
}

#[everlog_testing::chaos(seeds = 5, cancel)]
async fn a_customer_pays_once_or_not_at_all(env: &Env) -> Result<()> {
    let bank = Bank::default();
    env.dep(bank.clone());
    env.activity(charge);
    env.activity(refund);

    let expected = match env.start(order, 500_u64).await?.result().await {
        Ok(()) => 500,
        Err(ResultError::Cancelled) => 0,
        Err(error) => return Err(error.into()),
    };
    assert_eq!(bank.lock().unwrap().values().sum::<u64>(), expected);
    Ok(())
}
