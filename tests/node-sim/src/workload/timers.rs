//! Timers and the dates of events, judged by true time.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use everlog_client::prelude::*;
use everlog_cluster_tests::unique::unique;
use everlog_common::random;
use tokio::sync::watch;

use crate::world::machine::true_time;

const SLEEP_MIN: Duration = Duration::from_secs(1);
const SLEEP_MAX: Duration = Duration::from_secs(6);

/// Sleeps, and returns the dates of its two tasks, as times since the Unix epoch.
#[workflow]
pub(super) async fn sleeper(cx: &Cx, duration: Duration) -> Result<[Duration; 2]> {
    let before = cx.now().duration_since(UNIX_EPOCH)?;
    cx.sleep(duration).await?;
    Ok([before, cx.now().duration_since(UNIX_EPOCH)?])
}

/// Invariant: no timer fires early, and no event is misdated, by more than `tolerance`.
pub(super) async fn check(
    client: Client,
    tolerance: Duration,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    while !*stop.borrow() {
        let duration = random::between(SLEEP_MIN, SLEEP_MAX);
        let began = true_time();
        let handle = client.start(sleeper, duration).id(unique("sleeper")).await?;
        let [set, fired] = handle.result().await.context("a sleeper")?;
        let ended = true_time();

        let slept = ended - began;
        ensure!(slept + tolerance >= duration, "a timer is early: {slept:?} of {duration:?}");
        for date in [set, fired] {
            let error = began.saturating_sub(date).max(date.saturating_sub(ended));
            ensure!(error <= tolerance, "an event is misdated: by {error:?}");
        }
    }
    Ok(())
}
