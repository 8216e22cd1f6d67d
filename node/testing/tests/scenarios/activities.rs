//! Bounded concurrency, timeouts and asynchronous activity completion.

use std::sync::{Arc, Mutex};

use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[activity(start_to_close = "5s")]
async fn count(page: u64) -> Result<u64> {
    if page == 77 { Err(Error::permanent("torn out")) } else { Ok(page) }
}

#[workflow]
async fn book(cx: &Cx, pages: u64) -> Result<u64> {
    Ok(cx
        .each(0..pages, 10, |page| cx.call(count, page))
        .try_fold(0, |sum, words| sum + words)
        .await?)
}

#[workflow]
async fn in_order(cx: &Cx) -> Result<Vec<u32>> {
    let waits = cx.each([3_u32, 1, 2], 2, async |n| cx.sleep(days(n)).await.map(|()| n)).await;
    Ok(waits.into_iter().collect::<Result<_, _>>()?)
}

#[everlog_testing::test]
async fn a_window_moves_over_many_activities(env: &Env) -> Result<()> {
    env.activity(count);
    assert_eq!(env.start(book, 50_u64).await?.result().await?, 1_225);
    let torn = env.start(book, 100_u64).await?.result().await;
    assert!(torn.expect_err("a page is missing").to_string().contains("torn out"));
    assert!(env.calls(count).len() < 50 + 95, "the error ended it");
    let begun = env.now();
    assert_eq!(env.start(in_order, ()).await?.result().await?, [3, 1, 2]);
    assert!(env.now().duration_since(begun)? < days(4), "two at a time");
    Ok(())
}

/// The task tokens of activities that await completion.
type Tokens = Arc<Mutex<Vec<String>>>;

#[activity(start_to_close = "240h")]
async fn confirm(acx: &Acx, address: String) -> Result<String> {
    acx.dep::<Tokens>().lock().expect("no panic").push(acx.token());
    drop(address);
    acx.leave_open().await
}

#[workflow]
async fn sign_up(cx: &Cx, address: String) -> Result<String> {
    Ok(cx.timeout(days(5), cx.call(confirm, address).retry(Retry::none())).await??)
}

#[everlog_testing::test]
async fn an_activity_is_completed_asynchronously(env: &Env) -> Result<()> {
    env.activity(confirm);
    let tokens = Tokens::default();
    env.dep(Arc::clone(&tokens));
    let signed = env.start(sign_up, "ada@example.com").await?;
    env.skip(days(4)).await;
    let token = tokens.lock().expect("no panic").pop().expect("a token");
    env.client().activity(&token).complete("it is me").await?;
    assert_eq!(signed.result().await?, "it is me");
    let again = env.client().activity(&token).complete("it is me").await;
    assert!(matches!(again, Err(ClientError::NotFound(_))), "{again:?}");
    let late = env.start(sign_up, "bob@example.com").await?.result().await;
    assert!(late.expect_err("bob does not answer").to_string().contains("timed out"));
    Ok(())
}
