//! Closed-loop clients: each sends its next operation when the previous one has succeeded.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A run fails if it makes no progress for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The concurrency and the limits of a run. It stops at the first limit that it reaches.
#[derive(Args, Clone, Copy)]
pub(crate) struct Plan {
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
    #[arg(long, default_value_t = u64::MAX)]
    pub(crate) workflows: u64,
    #[arg(long, default_value_t = f64::INFINITY)]
    seconds: f64,
    /// Ends the run when standard input is closed.
    #[arg(long)]
    until_stdin_end: bool,
    /// The pause of each client between two operations.
    #[arg(long, default_value_t = 0)]
    pause_ms: u64,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) workflows: u64,
    pub(crate) took: Duration,
    /// From the first attempt to success.
    pub(crate) latencies: Vec<Duration>,
    /// Attempts that the server rejected with `ResourceExhausted`.
    pub(crate) rejections: u64,
    /// The largest relative deviation of a fairness key from its share.
    pub(crate) share_deviation: f64,
    /// Other failed attempts, by message.
    pub(crate) errors: BTreeMap<String, u64>,
}

impl Outcome {
    pub(crate) fn into_json(mut self) -> Value {
        self.latencies.sort_unstable();
        let percentile = |part: usize| {
            self.latencies.get(self.latencies.len() * part / 100).map(|took| took.as_secs_f64() * 1e3)
        };
        json!({
            "workflows": self.workflows,
            "workflows_per_s": self.workflows as f64 / self.took.as_secs_f64(),
            "latency_ms": { "p50": percentile(50), "p99": percentile(99) },
            "share_deviation": self.share_deviation,
            "rejections": self.rejections,
            "errors": self.errors.values().sum::<u64>(),
            "error_samples": self.errors.iter().take(5).collect::<BTreeMap<_, _>>(),
        })
    }

    fn count_failure(&mut self, error: &anyhow::Error) {
        match error.downcast_ref::<tonic::Status>().map(tonic::Status::code) {
            Some(tonic::Code::ResourceExhausted) => self.rejections += 1,
            _ => *self.errors.entry(format!("{error:#}")).or_default() += 1,
        }
    }
}

/// Runs `operation` with the numbers from zero, and retries each until it succeeds.
pub(crate) async fn repeat<F>(
    plan: Plan,
    operation: impl Fn(u64) -> F + Send + Sync + 'static,
) -> Result<Outcome>
where
    F: Future<Output = Result<()>> + Send,
{
    let stdin = plan.until_stdin_end.then(|| {
        Arc::new(std::thread::spawn(|| drop(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()))))
    });
    let (began, next, operation) = (Instant::now(), Arc::new(AtomicU64::new(0)), Arc::new(operation));
    let mut clients = JoinSet::new();
    for _ in 0..plan.concurrency {
        let (next, operation, stdin) = (next.clone(), operation.clone(), stdin.clone());
        clients.spawn(async move {
            let mut outcome = Outcome::default();
            while let number = next.fetch_add(1, Ordering::Relaxed)
                && number < plan.workflows
                && began.elapsed().as_secs_f64() < plan.seconds
                && stdin.as_ref().is_none_or(|reader| !reader.is_finished())
            {
                let began = Instant::now();
                while let Err(error) = operation(number).await {
                    ensure!(began.elapsed() < STALL_TIMEOUT, "no success in {STALL_TIMEOUT:?}: {error:#}");
                    outcome.count_failure(&error);
                    sleep(RETRY_PAUSE).await;
                }
                outcome.latencies.push(began.elapsed());
                if plan.pause_ms > 0 {
                    sleep(Duration::from_millis(plan.pause_ms)).await;
                }
            }
            Ok(outcome)
        });
    }
    let mut all = Outcome::default();
    while let Some(outcome) = clients.join_next().await {
        let Outcome { latencies, rejections, errors, .. } = outcome??;
        all.latencies.extend(latencies);
        all.rejections += rejections;
        for (error, times) in errors {
            *all.errors.entry(error).or_default() += times;
        }
    }
    Ok(Outcome { workflows: all.latencies.len() as u64, took: began.elapsed(), ..all })
}
