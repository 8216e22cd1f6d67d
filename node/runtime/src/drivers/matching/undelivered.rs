//! Returns the tasks of abandoned [deliveries](crate::drivers::state_machine::Deliveries) to their
//! shards and queues.

use std::time::Duration;

use everlog_state::base::token::DeliveryId;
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
/// Maximum number of returns, and of reports, that are retried at a time, besides one batch.
const IN_FLIGHT_MAX: usize = 4_096;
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

impl Matching {
    /// Runs forever. A task that cannot be returned times out.
    pub async fn return_undelivered(self) {
        let context = &self.context;
        let mut returns = FuturesUnordered::new();
        let mut reports = FuturesUnordered::new();
        loop {
            let Undelivered { tasks, abandoned } = tokio::select! {
                biased;
                Some(()) = returns.next() => continue,
                Some(_) = reports.next() => continue,
                batch = context.machine.deliveries().undelivered(),
                    if returns.len() < IN_FLIGHT_MAX => batch,
            };
            returns.extend(tasks.into_iter().map(|task| self.give_back(task)));

            // The reports to a dead node pile up, and must not hold back those to the others.
            let retry =
                if reports.len() < IN_FLIGHT_MAX { RETRY } else { Retry::within(Duration::ZERO) };
            for (node, _) in context.peers.known().into_iter().filter(|_| !abandoned.is_empty()) {
                let report = AbandonDeliveries(abandoned.clone());
                reports.push(retry.run(move || context.rpc.call(node, report.clone())));
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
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
