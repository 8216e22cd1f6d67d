//! The simulated customers: they subscribe, change amounts, query and cancel through the ordinary
//! Rust client.
//!
//! Each records what was acknowledged. The client retries after a lost response, for up to
//! [`CALL_TIMEOUT`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use everlog_client::Random;
use everlog_client::client::Handle;
use everlog_client::prelude::*;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::check::Customer;
use super::history;
use super::subscription::{Change, Subscription, Summary, WORKFLOW, subscription};
use super::timeout::TimedOut;

/// The number of the customer whose first charge may be a slow one.
pub(super) const SLOW_CUSTOMER: usize = 1;
const FIRST_CENTS: u64 = 900;
/// Increment of each amount change, so that no two amounts of a subscription are equal.
const STEP_CENTS: u64 = 10;
/// Maximum of the uniformly random interval between amount changes.
const CHANGE_EVERY_MAX: Duration = Duration::from_secs(12);
/// Cancellations are spread over this interval.
const CANCEL_SPREAD: Duration = Duration::from_secs(1);
/// Deadline of one call, including retries during kills.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a subscription to complete after its cancellation.
const END_TIMEOUT: Duration = Duration::from_secs(90);
/// The workflow task timeout. Shorter than a lease, so that a kill delays few charges.
const TASK_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between monitoring queries.
const QUERY_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// Live observations of the running subscriptions.
#[derive(Debug, Default)]
pub(super) struct Observations {
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// Open subscriptions, by the last count.
    open: u64,
    /// The number of answered queries, and the latest answer that has not been displayed.
    queries: u64,
    answer: Option<String>,
    /// Answers that were older than earlier ones.
    stale_answers: Vec<String>,
}

impl Observations {
    /// The number of open subscriptions, and the latest query answer since the previous call.
    pub(super) fn take(&self) -> (u64, Option<String>) {
        let mut seen = self.seen.lock();
        (seen.open, seen.answer.take())
    }

    pub(super) fn queries(&self) -> u64 {
        self.seen.lock().queries
    }

    /// Waits until a query has been answered, which the checker requires.
    pub(super) async fn wait_for_an_answer(&self) -> Result<(), TimedOut> {
        let began = Instant::now();
        while self.queries() == 0 {
            if began.elapsed() > CALL_TIMEOUT {
                return Err(TimedOut::new("the answer to a query", CALL_TIMEOUT));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The answers that were older than earlier ones.
    pub(super) fn stale_answers(&self) -> Vec<String> {
        self.seen.lock().stale_answers.clone()
    }
}

/// The parameters of the subscriptions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parameters {
    pub(super) count: usize,
    pub(super) trial: Duration,
    pub(super) period: Duration,
    pub(super) has_slow_charge: bool,
    pub(super) seed: u64,
}

/// A cancelled subscription and its result.
pub(super) struct Ended {
    handle: Handle<subscription>,
    sent: Vec<Change>,
    result: Result<Summary, String>,
}

/// Runs one customer from start to result. Cancels when `cancel` becomes true.
async fn customer(
    client: Client,
    parameters: Parameters,
    number: usize,
    started: watch::Sender<usize>,
    mut cancel: watch::Receiver<bool>,
) -> anyhow::Result<Ended> {
    let mut random = Random::from_seed(parameters.seed.wrapping_add(number as u64));
    let mut draw = |max: Duration| Duration::from_millis(random.below(max.as_millis() as u64));
    let sub = Subscription {
        cents: FIRST_CENTS,
        trial: parameters.trial,
        period: parameters.period,
        starts_slowly: parameters.has_slow_charge && number == SLOW_CUSTOMER,
        so_far: Summary::default(),
    };

    // Spreads the charges over the period.
    tokio::time::sleep(draw(parameters.period)).await;
    let handle = client.start(subscription, sub).id(id(number)).task_timeout(TASK_TIMEOUT).await?;
    started.send_modify(|count| *count += 1);

    let mut sent = Vec::new();
    let mut cents = FIRST_CENTS;
    loop {
        tokio::select! {
            () = tokio::time::sleep(draw(CHANGE_EVERY_MAX)) => {
                cents += STEP_CENTS;
                sent.push(Change::Amount(cents));
                handle.send(Change::Amount(cents)).await?;
            }
            () = wait_for_flag(&mut cancel) => break,
        }
    }

    tokio::time::sleep(draw(CANCEL_SPREAD)).await;
    sent.push(Change::Cancel);
    handle.send(Change::Cancel).await?;

    let result = match tokio::time::timeout(END_TIMEOUT, handle.result()).await {
        // Not the outcome of the workflow, which may still be running.
        Ok(Err(ResultError::Client(error))) => return Err(error.into()),
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => {
            anyhow::bail!(TimedOut::new("the end of the cancelled subscription", END_TIMEOUT))
        }
    };
    Ok(Ended { handle, sent, result })
}

/// Resolves when the flag is true or its sender is dropped.
async fn wait_for_flag(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}

/// All customers.
pub(super) struct Customers {
    client: Client,
    tasks: Vec<tokio::task::JoinHandle<anyhow::Result<Ended>>>,
    started: watch::Receiver<usize>,
    cancel: watch::Sender<bool>,
}

impl Customers {
    /// Starts all customers.
    pub(super) fn start(client: &Client, parameters: Parameters) -> Self {
        let (started, starts) = watch::channel(0);
        let (cancel, cancels) = watch::channel(false);
        let tasks = (1..=parameters.count)
            .map(|number| {
                tokio::spawn(customer(
                    client.clone(),
                    parameters,
                    number,
                    started.clone(),
                    cancels.clone(),
                ))
            })
            .collect();
        Self { client: client.clone(), tasks, started: starts, cancel }
    }

    /// Waits until all have subscribed, or one has failed.
    pub(super) async fn subscribed(&self) {
        while *self.started.borrow() < self.tasks.len() && !self.any_ended() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a customer has exited early.
    pub(super) fn any_ended(&self) -> bool {
        self.tasks.iter().any(tokio::task::JoinHandle::is_finished)
    }

    /// Makes all customers cancel, and waits for their results.
    pub(super) async fn cancel_all(self) -> anyhow::Result<Vec<Ended>> {
        self.cancel.send_replace(true);
        let mut ended = Vec::new();
        for (task, number) in self.tasks.into_iter().zip(1..) {
            ended.push(task.await?.with_context(|| id(number))?);
        }
        drop(self.client);
        Ok(ended)
    }
}

/// Fetches each customer's histories for the checker.
pub(super) async fn with_histories(
    client: &Client,
    ended: Vec<Ended>,
) -> anyhow::Result<Vec<Customer>> {
    let mut customers = Vec::new();
    for Ended { handle, sent, result } in ended {
        let first = handle.run_id().unwrap_or_default();
        let runs = history::runs(client, handle.id(), first).await?;
        let id = handle.id().to_owned();
        customers.push(Customer { id, cents: FIRST_CENTS, sent, result, runs });
    }
    Ok(customers)
}

/// Counts the open subscriptions and queries random ones for their period, until it is dropped. An
/// answer may be late or missing for a while, but must never be older than an earlier one.
pub(super) async fn monitor(client: Client, parameters: Parameters, observations: &Observations) {
    tokio::join!(count(&client, observations), query(&client, parameters, observations));
}

async fn count(client: &Client, observations: &Observations) {
    let filter = format!("WorkflowType = '{WORKFLOW}' AND ExecutionStatus = 'Running'");
    loop {
        if let Ok(open) = client.count(filter.as_str()).await {
            observations.seen.lock().open = open;
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}

async fn query(client: &Client, parameters: Parameters, observations: &Observations) {
    let mut random = Random::from_seed(parameters.seed ^ u64::MAX);
    let mut newest: BTreeMap<usize, u32> = BTreeMap::new();
    loop {
        let number = 1 + random.below(parameters.count as u64) as usize;
        let began = Instant::now();
        // The query may fail, for example if the subscription has not published its state yet.
        if let Ok(Summary { charges: period, .. }) =
            client.handle::<subscription>(id(number)).query(subscription::totals).await
        {
            let before = newest.insert(number, period).unwrap_or_default();
            let mut seen = observations.seen.lock();
            seen.queries += 1;
            seen.answer = Some(format!(
                "{} is in period {period} ({} ms)",
                id(number),
                began.elapsed().as_millis()
            ));
            if period < before {
                seen.stale_answers.push(format!(
                    "{} was in period {before}, but a later query returned {period}",
                    id(number)
                ));
            }
        }
        tokio::time::sleep(QUERY_INTERVAL).await;
    }
}

pub(super) fn id(number: usize) -> String {
    format!("sub-{number:03}")
}
