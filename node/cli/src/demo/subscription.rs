//! The workflow of the demo: a subscription.
//!
//! It starts with a trial, is charged every period until it is cancelled, and its amount can be
//! changed while it runs. The code has no failure handling: the engine deals with a node or a
//! worker crashing at any `await`.

use everlog_client::prelude::*;

use super::ledger::{Charge, Entry, Ledger, LedgerError};

/// The workflow type name, for list filters.
pub(super) const WORKFLOW: &str = "subscription";
/// The activity type names.
pub(super) const CHARGES: [&str; 2] = ["charge", "slow_charge"];

/// The workflow continues as new after this many charges, which keeps its history short.
const CHARGES_PER_RUN: u32 = 8;
/// The bank's response latency. A worker killed during it has charged without reporting the result.
const BANK_LATENCY: Duration = Duration::from_millis(60);
/// The latency of a slow charge. Its worker is always killed first.
const SLOW_BANK_LATENCY: Duration = Duration::from_secs(30 * 60);

/// The state of a subscription.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Subscription {
    pub(super) cents: u64,
    pub(super) trial: Duration,
    pub(super) period: Duration,
    /// Whether the first charge is a slow one.
    pub(super) starts_slowly: bool,
    pub(super) so_far: Summary,
}

/// The totals charged, as counted by the workflow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) charges: u32,
    pub(super) cents: u64,
}

/// A signal from a customer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    Amount(u64),
    Cancel,
}

#[workflow]
pub(super) async fn subscription(
    cx: &Cx,
    mut sub: Subscription,
    totals: State<Summary>,
) -> Result<Summary> {
    let inbox = cx.inbox::<Change>();
    let first_wait = if sub.so_far.charges == 0 { sub.trial } else { sub.period };
    let mut due = cx.sleep(first_wait);
    loop {
        totals.set(sub.so_far);
        select! { cx;
            message = inbox.recv() => match message? {
                Change::Amount(cents) => sub.cents = cents,
                Change::Cancel => return Ok(sub.so_far),
            },
            slept = &mut due => {
                slept?;
                let period = sub.so_far.charges + 1;
                if sub.starts_slowly && period == 1 {
                    cx.call(slow_charge, (period, sub.cents)).await?;
                } else {
                    cx.call(charge, (period, sub.cents)).await?;
                }
                sub.so_far.charges = period;
                sub.so_far.cents += sub.cents;
                if period.is_multiple_of(CHARGES_PER_RUN) {
                    cx.continue_as_new(subscription, &sub).await
                }
                due = cx.sleep(sub.period);
            }
        }
    }
}

/// Charges a customer for a period. It may be attempted more than once; the bank deduplicates by
/// idempotency key. It is quick, so its timeout can be shorter than a lease.
#[activity(start_to_close = "3s", retry(initial = "100ms", backoff = 2.0, max_interval = "1s"))]
pub(super) async fn charge(acx: &Acx, period: u32, cents: u64) -> Result<()> {
    call_bank(acx, period, cents).await?;
    tokio::time::sleep(BANK_LATENCY).await;
    Ok(())
}

/// A charge that the bank takes half an hour to confirm, although it recognizes a repeat at once.
/// It sends no heartbeats, so only the lease shows that its worker has died.
///
/// With a maximum of attempts, each start is committed before its dispatch. So the kill of a node
/// cannot cause the retry that the demo measures.
#[activity(start_to_close = "1h", retry(initial = "100ms", max = 10))]
pub(super) async fn slow_charge(acx: &Acx, period: u32, cents: u64) -> Result<()> {
    if call_bank(acx, period, cents).await? == Entry::Charged {
        tokio::time::sleep(SLOW_BANK_LATENCY).await;
    }
    Ok(())
}

async fn call_bank(acx: &Acx, period: u32, cents: u64) -> Result<Entry, LedgerError> {
    let key = Charge { workflow: acx.workflow_id().into(), run: acx.run_id().into(), period };
    acx.dep::<Ledger>().charge(key, cents, acx.attempt()).await
}
