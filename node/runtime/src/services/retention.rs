//! Applies a shortened retention period to runs that have already closed, in the namespaces that
//! opt in with `retention.applyToClosedWorkflows`: the driver of the [`Sweeper`].

mod sweeper;

use everlog_types::id::ShardId;
use tokio::time::{Instant, sleep};

use self::sweeper::{Action, Input, Observed, Sweeper};
use super::{deletion, visibility};
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
};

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
            Action::Delete { namespace_id, page } => {
                deletion::delete_runs(&context, &namespace_id, &page).await.map(|()| Input::Done)
            }
        };
        input = result.unwrap_or_else(Input::Failed);
    }
}
