//! The driver of the [leases](everlog_engine::lease): it reads the renewals of the watched workers
//! from all nodes, and ends the leases that have lapsed in the shards that this node leads.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_admission::Priority;
use everlog_api::backend::LocalLeases;
use everlog_common::metrics::HealthChecks;
use everlog_engine::lease::{
    Holders, Inquiry, LeaseEnd, LeasedTask, NodeRenewals, ROUND_INTERVAL, Round,
};
use everlog_state::base::reject::Reject;
use everlog_types::id::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// How long the workers of a node that was stopped gracefully keep their leases while it is
/// down. It is probably being restarted, and they may know no other address.
const RESTART_MAX: Duration = Duration::from_secs(60);
/// A request to end a lease is repeated in a later round if it takes longer.
const END_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ReadRenewals(Vec<Inquiry>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct AnnounceStop(NodeId);

rpcs! {
    ReadRenewals => NodeRenewals;
    AnnounceStop => ();
}

/// The leases as this node knows them. Cheap to clone.
#[derive(Clone, Default)]
pub struct Leases {
    pub local: Arc<LocalLeases>,
    pub holders: Arc<Mutex<Holders>>,
    /// The times at which other nodes were stopped, for at most [`RESTART_MAX`].
    stops: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) -> Leases {
    let leases = Leases::default();
    handlers.add(&(leases.local.clone(), context.me()), async |(local, me), read: ReadRenewals| {
        Ok(local.inquire(me, read.0))
    });
    handlers.add(&leases.stops, async |stops, AnnounceStop(node)| {
        stops.lock().insert(node, Instant::now());
        Ok(())
    });
    leases
}

/// Notifies the other nodes that this one stops gracefully.
pub fn announce_stop(context: &NodeContext) {
    for node in context.peers.reached() {
        context.rpc.send_one_way(node, &AnnounceStop(context.me()));
    }
}

impl Leases {
    /// Keeps track of whether workers can renew their leases here. A load balancer sends them only
    /// to a node that is ready. Runs forever.
    pub async fn track_readiness(self, readiness: HealthChecks) {
        loop {
            self.local.tick(readiness.failures().is_empty());
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Runs the rounds, forever.
    pub async fn watch(self, context: NodeContext) {
        let mut last = Instant::now();
        loop {
            sleep_until(last + ROUND_INTERVAL).await;
            let elapsed = last.elapsed();
            last += elapsed;
            self.stops.lock().retain(|_, at| at.elapsed() < RESTART_MAX);

            let tasks = self.holders.lock().take_untracked();
            if tasks > 0 {
                tracing::warn!(tasks, "too many started tasks; their workers are not watched");
            }

            let ends = self.round(&context, elapsed).await;
            let ended =
                join_all(ends.iter().map(|(task, end)| self.end(&context, task, *end))).await;
            let tasks = ended.into_iter().filter(|is_lost| *is_lost).count();
            if tasks > 0 {
                tracing::info!(tasks, "ended the leases of tasks that no worker holds");
            }
        }
    }

    async fn round(&self, context: &NodeContext, elapsed: Duration) -> Vec<(LeasedTask, LeaseEnd)> {
        let began = context.clock.time();
        let inquiries = self.holders.lock().inquiries(began);
        if inquiries.is_empty() {
            return Vec::new();
        }

        let (mut responses, mut failed) = context.call_members(ReadRenewals(inquiries)).await;
        let reached = context.peers.reached();
        let is_complete = !failed.iter().any(|it| *it == context.me() || reached.contains(it));

        failed.retain(|node| self.stops.lock().contains_key(node));
        responses.extend(failed.into_iter().map(|node| NodeRenewals {
            node,
            serving_for: Duration::ZERO,
            is_ready: false,
            workers: BTreeMap::new(),
        }));

        let suspended = context.cluster.borrow().suspended.clone();
        self.holders.lock().review(&Round { began, elapsed, responses, is_complete, suspended })
    }

    /// Ends a lease. Returns whether its task was lost.
    async fn end(&self, context: &NodeContext, task: &LeasedTask, end: LeaseEnd) -> bool {
        let namespace_id = &task.run.workflow.namespace_id;
        let call =
            context.admission.run(namespace_id, Priority::Finish, context.call(task.end(end)));
        let Ok(reply) = timeout(END_TIMEOUT, call).await else { return false };

        // The shard reports no change for a run that is gone or quarantined.
        if matches!(reply, Ok(_) | Err(Reject::NotFound(_) | Reject::FailedPrecondition(_))) {
            self.holders.lock().remove(task);
        }
        reply.is_ok() && end != LeaseEnd::Waived
    }
}
