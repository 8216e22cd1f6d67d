//! A rate limiter whose callers wait their turn, with one queue for each namespace.

use std::{collections::HashMap, sync::Arc, time::Duration};

use everlog_types::id::NamespaceId;
use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL_MAX: Duration = Duration::from_hours(24);
/// How far callers may catch up with turns that have passed, since timers fire late.
const CATCH_UP_MAX: Duration = Duration::from_millis(10);
/// Interval at which a waiting caller looks up its rate again.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

/// The time of each namespace's last turn, behind a fair lock.
#[derive(Default)]
pub struct Pacer(Mutex<HashMap<NamespaceId, Arc<tokio::sync::Mutex<Option<Instant>>>>>);

impl Pacer {
    /// Waits until a namespace has its next turn. The rate may change meanwhile; zero is unlimited.
    pub async fn wait(&self, namespace_id: &NamespaceId, per_second: impl Fn() -> f64) {
        let interval = || {
            let rate = Some(per_second()).filter(|rate| *rate > 0.0)?;
            Some(Duration::from_secs_f64(rate.recip().min(INTERVAL_MAX.as_secs_f64())))
        };
        if interval().is_none() {
            return;
        }

        let queue = {
            let mut queues = self.0.lock();
            queues.entry(namespace_id.clone()).or_default().clone()
        };
        let mut last = queue.lock().await;
        while let Some(interval) = interval() {
            let now = Instant::now();
            let turn = last.map_or(now, |last| last + interval);
            if turn <= now {
                *last = Some(turn + (now - turn).saturating_sub(CATCH_UP_MAX));
                return;
            }
            tokio::time::sleep_until(turn.min(now + RECHECK_EVERY)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_namespace_has_its_own_rate() {
        let (pacer, began) = (&Pacer::default(), Instant::now());
        let second_of = |(namespace, rate): (&'static str, f64)| async move {
            pacer.wait(&namespace.into(), || rate).await;
            began.elapsed().as_secs()
        };
        let turns =
            [("a", 0.5), ("a", 0.5), ("a", 0.5), ("b", 1.0), ("c", 0.0), ("c", 0.0)].map(second_of);
        assert_eq!(futures::future::join_all(turns).await, [0, 2, 4, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_raised_rate_reaches_a_waiting_caller() {
        let (pacer, began) = (Pacer::default(), Instant::now());
        let rate = || if began.elapsed().as_secs() < 3 { 1e-9 } else { 1.0 };
        pacer.wait(&"a".into(), rate).await;
        pacer.wait(&"a".into(), rate).await;
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
