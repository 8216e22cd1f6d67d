//! Tests of workflows as users write them, and mistakes that such tests find.

use everlog_client::prelude::*;
use everlog_testing::{Env, days, hours};

use crate::mistake::mistake;

const MONTH: Duration = days(30);

#[activity(start_to_close = "5s")]
async fn charge(cents: u64) -> Result<u64> {
    Ok(cents)
}

/// Runs until it receives a signal.
#[workflow]
async fn subscription(cx: &Cx, cents: u64) -> Result<u64> {
    let cancelled = cx.inbox::<()>();
    let mut paid = 0;
    loop {
        paid += cx.call(charge, cents).await?;
        select! { cx;
            message = cancelled.recv() => return message.map(|()| paid).map_err(Error::from),
            slept = cx.sleep(MONTH) => slept?,
        }
    }
}

#[everlog_testing::test]
async fn a_year_passes_at_once(env: &Env) -> Result<()> {
    env.activity(charge);
    let begun = env.now();
    let subscribed = env.start(subscription, 500_u64).id("ada").await?;
    env.skip(12 * MONTH).await;
    assert!(env.now().duration_since(begun).expect("it has passed") >= 12 * MONTH);
    assert_eq!(env.calls(charge), [500; 12]);
    subscribed.send(()).await?;
    assert_eq!(subscribed.result().await?, 6_000);
    Ok(())
}

#[activity(start_to_close = "5s", retry(initial = "1h", backoff = 1.0, max = 3))]
async fn unreliable(attempt: u32) -> Result<u32> {
    Ok(attempt)
}

#[workflow]
async fn patient(cx: &Cx) -> Result<u32> {
    Ok(cx.call(unreliable, 1_u32).await?)
}

#[everlog_testing::test]
async fn retries_are_not_waited_for(env: &Env) -> Result<()> {
    let begun = env.now();
    env.mock(unreliable, |_| Err(Error::new("not now")));
    let failed = env.start(patient, ()).await?.result().await;
    assert!(failed.expect_err("three attempts").to_string().contains("not now"));
    assert_eq!(env.calls(unreliable).len(), 3);
    let passed = env.now().duration_since(begun).expect("it has passed");
    assert!((hours(2)..hours(3)).contains(&passed), "{passed:?}");
    Ok(())
}

#[workflow]
async fn parent(cx: &Cx, cents: u64) -> Result<u64> {
    cx.sleep(days(365)).await?;
    Ok(cents)
}

#[everlog_testing::test]
async fn a_result_is_not_waited_for(env: &Env) {
    let year = env.start(parent, 7_u64).await.expect("it starts");
    assert_eq!(year.result().await.expect("a result"), 7);
}

/// The lint cannot see the hash set in this helper.
fn prices() -> impl Iterator<Item = u64> {
    (0..20).collect::<std::collections::HashSet<u64>>().into_iter()
}

#[workflow]
async fn charges_in_any_order(cx: &Cx) -> Result<()> {
    for cents in prices() {
        cx.call(charge, cents).await?;
    }
    Ok(())
}

#[test]
fn the_order_of_a_hash_map_is_found() {
    let why = mistake(async |env: &Env| {
        env.activity(charge);
        env.start(charges_in_any_order, ())
            .await
            .expect("it starts")
            .result()
            .await
            .expect("a result");
    });
    assert!(why.contains("is not deterministic"), "{why}");
    assert!(why.contains("workflows.rs"), "{why}");
}

#[workflow]
async fn waits_for_nobody(cx: &Cx) -> Result<()> {
    cx.inbox::<()>().recv().await?;
    Ok(())
}

#[test]
fn a_stall_is_detected() {
    let why = mistake(async |env: &Env| {
        env.start(waits_for_nobody, ()).id("w").await?.result().await.map_err(Error::from)
    });
    assert!(why.contains("the test is stalled"), "{why}");
    assert!(why.contains("waits_for_nobody \"w\" is open"), "{why}");
    assert!(why.contains("waits for signal"), "{why}");
}

#[test]
fn an_unregistered_activity_is_detected() {
    let why = mistake(async |env: &Env| {
        env.start(patient, ()).await?.result().await.map_err(Error::from)
    });
    assert!(why.contains("no activity named \"unreliable\""), "{why}");
}
