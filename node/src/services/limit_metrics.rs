//! Gauges of the holders and waiters of concurrency limits, in the shards of which this node is the leader.
//!
//! A semaphore has only its first waiters in memory, so a background task counts row keys. After its first pass in a
//! term, it visits only the hash slots that had such rows or have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, Value},
};
use everlog_engine::{
    base::rows::{self, Kind},
    semaphore::rows::{List, split_key},
};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use crate::runtime::{
    context::NodeContext,
    metrics::{limit_label, namespace_name},
};

const PAUSE_MIN: Duration = Duration::from_secs(15);
/// The pause after a pass is also this many times its duration, which limits the task to 0.5 % of a core.
const PAUSE_FACTOR: u32 = 200;
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Updates the gauges. Runs forever.
pub async fn report(context: NodeContext, metrics: Metrics) {
    let gauge = |name, help| metrics.add(name, help, LimitedFamily::<Gauge>::default());
    let holders = gauge("everlog_concurrency_limit_holders", "Slots of concurrency limits that are held");
    let waiters = gauge("everlog_concurrency_limit_waiters", "Workflows and activities that wait for a slot");
    let (mut terms, mut slots, mut pause) = (BTreeMap::new(), BTreeSet::new(), PAUSE_MIN);
    loop {
        tokio::time::sleep(pause).await;
        slots.extend(context.metrics.take_changed_limits());
        let mut is_first_pass = false;
        for group in context.groups.iter() {
            let leadership = group.current_leadership();
            if leadership.is_me && terms.insert(group.id(), leadership.term) != Some(leadership.term) {
                slots.extend(context.slots().of(group.id() as u16).iter().copied());
                is_first_pass = true;
            }
        }
        let (context, holders, waiters, began) =
            (context.clone(), holders.clone(), waiters.clone(), Instant::now());
        let pass = tokio::task::spawn_blocking(move || {
            slots.retain(|slot| context.router.is_leader(context.router.shard_of_slot(*slot)));
            holders.replace(|holders| {
                waiters.replace(|waiters| slots.retain(|slot| count(&context, *slot, holders, waiters)));
            });
            slots
        });
        slots = pass.await.unwrap_or_default();
        pause = if is_first_pass {
            PAUSE_MIN
        } else {
            (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
        };
    }
}

/// Adds the tickets in a hash slot to the gauges. Returns whether it has any.
fn count(
    context: &NodeContext,
    slot: u16,
    holders: &LimitedFamily<Gauge>,
    waiters: &LimitedFamily<Gauge>,
) -> bool {
    let (cluster, mut has_any) = (context.cluster.borrow().clone(), false);
    let scan =
        context.tables.scan(rows::kind_start(slot, Kind::Semaphore), rows::kind_end(slot, Kind::Semaphore));
    for key in scan.keys() {
        let Some((namespace_id, name, list)) = split_key(&key) else { continue };
        let labels = [("namespace", Value::Namespace), limit_label(name)];
        let gauges = match list {
            List::Holding => holders,
            List::Waiting => waiters,
        };
        gauges.with(namespace_name(&cluster, namespace_id), &labels, Gauge::inc);
        has_any = true;
    }
    has_any
}
