//! A rate limiter whose callers wait their turn, with one queue for each namespace.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

const INTERVAL_MAX: Duration = Duration::from_hours(24);
/// How far callers may catch up with turns that have passed, since timers fire late.
const CATCH_UP_MAX: Duration = Duration::from_millis(10);

/// The time of each namespace's next turn, behind a fair lock.
#[derive(Default)]
pub struct Pacer(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Instant>>>>);

impl Pacer {
    /// Waits until a namespace has its next turn. A rate of zero is unlimited.
    pub async fn wait(&self, namespace_id: &str, per_second: f64) {
        if per_second <= 0.0 {
            return;
        }
        let queue = {
            let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            queues.entry(namespace_id.to_owned()).or_insert_with(|| Arc::new(Instant::now().into())).clone()
        };
        let mut turn = queue.lock().await;
        tokio::time::sleep_until(*turn).await;
        let interval = Duration::from_secs_f64(per_second.recip().min(INTERVAL_MAX.as_secs_f64()));
        let unused = turn.elapsed().saturating_sub(CATCH_UP_MAX);
        *turn += unused + interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_namespace_has_its_own_rate() {
        let (pacer, began) = (&Pacer::default(), Instant::now());
        let second_of = |(namespace, rate)| async move {
            pacer.wait(namespace, rate).await;
            began.elapsed().as_secs()
        };
        let turns = [("a", 0.5), ("a", 0.5), ("a", 0.5), ("b", 1.0), ("c", 0.0), ("c", 0.0)].map(second_of);
        assert_eq!(futures::future::join_all(turns).await, [0, 2, 4, 0, 0, 0]);
    }
}
