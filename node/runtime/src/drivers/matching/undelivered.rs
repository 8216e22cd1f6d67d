//! Returns the tasks of abandoned [deliveries](crate::drivers::state_machine::Deliveries) to their
//! shards and queues.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use everlog_state::base::token::DeliveryId;
use everlog_types::id::NodeId;
use futures::{StreamExt as _, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};

use super::{Matching, Message, shard_calls::return_task};
use crate::drivers::{
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
    state_machine::{Started, Undelivered},
};

/// It outlasts an election, and a partition that the timeout of a workflow task would not.
const RETRY: Retry = Retry::within(Duration::from_secs(20))
    .backing_off_to(Duration::from_millis(250))
    .including_overload();
/// Maximum number of returns that are retried at a time, besides one batch.
const IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of deliveries that wait to be reported to one node. The oldest are dropped. If
/// only that node knows of the task of a dropped one, the task times out.
const UNREPORTED_MAX: usize = 32_768;
/// The pause between batches, in which the polls of a stopping worker collect.
const BATCH_PAUSE: Duration = Duration::from_millis(5);

/// Reports that no worker has received the responses of these deliveries.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AbandonDeliveries(Vec<DeliveryId>);

rpcs! {
    AbandonDeliveries => ();
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, AbandonDeliveries(ids)| {
        ids.into_iter().for_each(|id| context.machine.deliveries().abandon_here(id));
        Ok(())
    });
}

/// Allows one report in flight to each node, and collects the next one meanwhile.
///
/// So the requests to a node that is down do not grow with the number of calls that fail.
#[derive(Default)]
struct Unreported {
    /// Has an entry for exactly those nodes to which a report is in flight.
    waiting: HashMap<NodeId, VecDeque<DeliveryId>>,
}

impl Unreported {
    /// Returns the report to send now, unless one is in flight.
    fn add(&mut self, node: NodeId, ids: &[DeliveryId]) -> Option<AbandonDeliveries> {
        let Some(waiting) = self.waiting.get_mut(&node) else {
            self.waiting.insert(node, VecDeque::new());
            return Some(AbandonDeliveries(ids.to_vec()));
        };

        waiting.extend(ids);
        waiting.drain(..waiting.len().saturating_sub(UNREPORTED_MAX));
        None
    }

    /// Notes that the report to `node` has ended, and returns the next one to send.
    fn finish(&mut self, node: NodeId) -> Option<AbandonDeliveries> {
        let waiting = self.waiting.remove(&node).expect("a report was in flight");
        if waiting.is_empty() {
            return None;
        }

        self.waiting.insert(node, VecDeque::new());
        Some(AbandonDeliveries(waiting.into()))
    }
}

impl Matching {
    /// Runs forever. A task that cannot be returned times out.
    pub async fn return_undelivered(self) {
        let context = &self.context;
        let mut returns = FuturesUnordered::new();
        let mut reports = FuturesUnordered::new();
        let mut unreported = Unreported::default();
        loop {
            let Undelivered { tasks, abandoned } = tokio::select! {
                biased;
                Some(()) = returns.next() => continue,
                Some(node) = reports.next() => {
                    reports.extend(unreported.finish(node).map(|next| self.report(node, next)));
                    continue;
                }
                batch = context.machine.deliveries().undelivered(),
                    if returns.len() < IN_FLIGHT_MAX => batch,
            };
            returns.extend(tasks.into_iter().map(|task| self.give_back(task)));

            for (node, _) in context.peers.known().into_iter().filter(|_| !abandoned.is_empty()) {
                let report = unreported.add(node, &abandoned);
                reports.extend(report.map(|report| self.report(node, report)));
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    /// Returns `node` when it has the report, or when the retries have ended.
    async fn report(&self, node: NodeId, report: AbandonDeliveries) -> NodeId {
        // A failure is not logged: most deliveries have no task, and any other task times out.
        let _ = RETRY.run(|| self.context.rpc.call(node, report.clone())).await;
        node
    }

    async fn give_back(&self, Started { token, queued }: Started) {
        if let Some(token) = token
            && let Err(error) = RETRY.run(|| return_task(&self.context, token.clone())).await
            && RETRY.is_transient(&error)
        {
            let workflow = token.workflow();
            tracing::warn!(
                ?workflow,
                ?error,
                "cannot return a task to its queue; it will time out"
            );
        }

        if let Some(queued) = queued {
            let (key, task) = *queued;
            let namespace_id = key.namespace_id.clone();
            self.inbox(&key).send(&namespace_id, Message::Returned { key, task }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use everlog_common::random;

    use super::*;

    const DOWN: NodeId = NodeId::new(2);
    const UP: NodeId = NodeId::new(3);

    fn new_ids(count: usize) -> Vec<DeliveryId> {
        (0..count).map(|_| DeliveryId::of(&random::uuid().to_string()).unwrap()).collect()
    }

    #[test]
    fn a_node_that_is_down_has_one_report_in_flight_and_delays_no_other() {
        let mut unreported = Unreported::default();
        let ids = new_ids(100);
        assert_eq!(unreported.add(DOWN, &ids[..1]).unwrap().0, ids[..1]);

        for batch in ids[1..].chunks(3) {
            assert!(unreported.add(DOWN, batch).is_none());
            assert_eq!(unreported.add(UP, batch).unwrap().0, batch);
            assert!(unreported.finish(UP).is_none());
        }

        assert_eq!(unreported.finish(DOWN).unwrap().0, ids[1..]);
        assert!(unreported.finish(DOWN).is_none());
        assert!(unreported.waiting.is_empty());
    }

    #[test]
    fn only_the_newest_deliveries_wait() {
        let mut unreported = Unreported::default();
        let ids = new_ids(UNREPORTED_MAX + 10);
        for batch in ids.chunks(1) {
            unreported.add(DOWN, batch);
        }
        assert_eq!(unreported.finish(DOWN).unwrap().0, ids[10..]);
    }
}
