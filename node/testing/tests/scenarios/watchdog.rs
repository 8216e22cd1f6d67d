//! A test with a mistake ends, and names the cause. A test that provokes failures on purpose
//! passes.

use std::time::{SystemTime, UNIX_EPOCH};

use everlog_client::prelude::*;
use everlog_testing::{Env, days, hours};

use crate::mistake::mistake;

#[activity(start_to_close = "1h")]
async fn charge(cents: u64) -> Result<u64> {
    Ok(cents)
}

#[workflow]
async fn unregistered(_cx: &Cx) -> Result<u64> {
    Ok(0)
}

/// The lint cannot see the clock in this helper.
fn nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().subsec_nanos().into()
}

#[workflow]
async fn pays(cx: &Cx, how: String) -> Result<u64> {
    let paid = match how.as_str() {
        "call" => cx.call(charge, 500).await?,
        "call six times" => cx.call(charge, 500).retry(Retry::new().max(6)).await?,
        "call for a while" => cx.timeout(hours(1) / 10, cx.call(charge, 500)).await??,
        "call elsewhere" => cx.call(charge, 500).queue("elsewhere").await?,
        "call with text" => cx.call_named("charge", "text").start_to_close(hours(1)).await?,
        "local" => cx.local(charge, 500).await?,
        "local six times" => cx.local(charge, 500).retry(Retry::new().max(6)).await?,
        "child" => cx.child(unregistered, ()).await?,
        "attribute" => {
            cx.set_search_attribute("Region", "eu");
            0
        }
        "clock as result" => nanos(),
        "clock as timer" => cx.sleep(Duration::from_nanos(nanos())).await.map(|()| 0)?,
        "odd timers" => {
            for time in [Duration::ZERO, Duration::from_nanos(1), Duration::new(7, 123_456_789)] {
                cx.timeout(Duration::MAX, cx.sleep(time)).await??;
            }
            0
        }
        _ => loop {
            cx.sleep(days(1)).await?;
        },
    };
    Ok(paid)
}

async fn pay(env: &Env, how: &str) -> Result<u64> {
    Ok(env.start(pays, how).await?.result().await?)
}

#[track_caller]
fn fails(how: &str, set_up: impl FnOnce(&Env), expected: &[&str]) {
    let why = mistake(async |env: &Env| {
        set_up(env);
        let _ = pay(env, how).await;
    });
    assert!(expected.iter().all(|part| why.contains(part)), "{how}: {why}");
}

fn declines(env: &Env) {
    env.max_attempts(3);
    env.mock(charge, |_| Err(Error::new("declined")));
}

#[test]
fn a_panic_in_a_mock_fails_the_test_at_once() {
    for how in ["call six times", "local"] {
        fails(
            how,
            |env| env.mock(charge, |_| panic!("too much")),
            &["attempt 1 ", "panicked: too much"],
        );
    }
}

#[test]
fn errors_that_no_retry_fixes_fail_the_test() {
    fails("local", |_| (), &["no activity named \"charge\""]);
    fails("child", |_| (), &["no workflow named \"unregistered\""]);
    fails("attribute", |_| (), &["cannot complete a task", "Region"]);
    fails("call with text", |env| env.activity(charge), &["attempt 1 ", "u64"]);
}

#[test]
fn endless_retries_and_loops_are_detected() {
    fails("call", declines, &["retried forever", "declined"]);
    fails("local", declines, &["retried forever", "declined"]);
    fails("loop", |env| env.max_workflow_tasks(5), &["loop forever"]);
}

#[test]
fn a_queue_without_a_worker_is_detected() {
    fails("call elsewhere", |_| (), &["\"charge\" waits on task queue \"elsewhere\""]);
}

#[test]
fn real_time_is_the_last_resort() {
    let why = mistake(async |env: &Env| {
        env.max_real_time(Duration::from_millis(1));
        std::future::pending::<()>().await;
    });
    assert!(why.contains("env.max_real_time"), "{why}");
}

#[test]
fn values_from_the_system_clock_are_detected() {
    fails("clock as result", |_| (), &["is not deterministic", "CompleteWorkflow"]);
    fails("clock as timer", |_| (), &["is not deterministic", "StartTimer"]);
}

#[everlog_testing::test]
async fn limited_retries_and_loops_pass(env: &Env) -> Result<()> {
    pay(env, "odd timers").await?;
    declines(env);
    for how in ["call six times", "local six times", "call for a while"] {
        pay(env, how).await.expect_err("declined");
    }
    let outage = env.start(pays, "call").await?;
    env.skip(hours(1) / 10).await;
    env.mock(charge, Ok);
    assert_eq!(outage.result().await?, 500);
    env.max_workflow_tasks(3);
    env.start(pays, "loop").await?;
    env.skip(days(6)).await;
    Ok(())
}
