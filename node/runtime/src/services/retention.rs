//! Applies a shortened retention period to runs that have already closed, in the namespaces that
//! opt in with `retention.applyToClosedWorkflows`: the driver of the [`Sweeper`].

mod sweeper;

use everlog_admission::Priority;
use everlog_engine::{visibility::Row, workflow::request::Request};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::ShardId,
    key::{RunKey, WorkflowKey},
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use self::sweeper::{Action, Input, Observed, Sweeper};
use super::{
    batches::{self, OPERATION_TIMEOUT},
    deletion, visibility,
};
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
};

/// Ends the retention period of a run. Succeeds if the run does not exist.
#[derive(Debug, Serialize, Deserialize)]
struct ExpireRun(RunKey);

rpcs! { ExpireRun => (); }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ExpireRun(run)| {
        let request = Request::Expire { run_id: run.run_id.to_string() };
        match context.call((run.workflow, request)).await {
            Ok(_) | Err(Reject::NotFound(_)) => Ok(()),
            Err(reject) => Err(reject),
        }
    });
}

/// Runs forever, on every node.
pub async fn enforce(context: NodeContext) {
    let started = Instant::now();
    let mut sweeper = Sweeper::default();
    let mut input = Input::Done;
    loop {
        let cluster = context.cluster.borrow().clone();
        let observed = Observed {
            cluster: &cluster,
            dynamic: &context.dynamic,
            now: context.clock.certain_time(),
            uptime: started.elapsed(),
            may_delete: context.router.is_leader(ShardId::METADATA) && context.clock.is_confirmed(),
        };

        let result = match sweeper.step(&observed, input) {
            Action::Sleep(pause) => {
                sleep(pause).await;
                Ok(Input::Done)
            }
            Action::Refresh => cluster::refresh(&context).await.map(|()| Input::Done),
            Action::List { query, after, limit } => {
                visibility::list(&context, &query, after, limit).await.map(Input::Listed)
            }
            Action::Expire { namespace_id, page } => {
                let expire = |run| expire(&context, run);
                let rows = page.rows.iter().filter_map(|found| Row::decode(&found.row).ok());
                let runs = rows
                    .map(|row| WorkflowKey::new(&namespace_id, &row.workflow_id).run(&row.run_id));
                let expiries = runs.map(expire).collect();
                deletion::attempt_all(expiries).await.map(|()| Input::Done)
            }
        };
        input = result.unwrap_or_else(Input::Failed);
    }
}

async fn expire(context: &NodeContext, run: RunKey) -> Result<(), Reject> {
    let shard = context.router.shard_of_slot(run.workflow.slot());
    let call = Retry::LEADER_CHANGE.run(|| context.rpc.call_leader(shard, ExpireRun(run.clone())));
    let expired = async { timeout(OPERATION_TIMEOUT, call).await };

    let expired = context.admission.run(&run.workflow.namespace_id, Priority::Background, expired);
    expired.await.unwrap_or_else(|_| Err(batches::timed_out()))
}
