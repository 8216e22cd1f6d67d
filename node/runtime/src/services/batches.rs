//! Batch operations: the driver, which runs on the leader of shard 0.
//!
//! Each running batch has a task that performs the actions of its [`Job`]. The progress of a batch
//! is part of the cluster metadata, so the next leader resumes it.

mod job;

use std::{collections::BTreeMap, time::Duration};

use everlog_admission::Priority;
use everlog_engine::{
    cluster::{batches, work::Work},
    workflow::reply::Reply,
};
use everlog_proto::api::workflowservice::v1::start_batch_operation_request::Operation;
use everlog_state::base::reject::Reject;
use everlog_types::id::ShardId;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::job::{Action, Input, Job, JobId};
use super::visibility;
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
    lookup, overrides,
    retry::Retry,
    rpc::{Handlers, rpcs},
};

/// Maximum number of operations of one batch in flight. A client call waits for no more than these.
/// The others wait.
pub(super) const CONCURRENCY_MAX: usize = 16;
/// The same for resets. Long ones wait for memory one after the other, and more of them would time
/// out meanwhile.
const RESET_CONCURRENCY_MAX: usize = 4;
/// Timeout of one attempt of an operation.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
const OPERATION_RETRY: Retry = Retry::within(Duration::from_secs(90))
    .backing_off_to(Duration::from_secs(2))
    .including_overload();
/// Interval at which stopped jobs are restarted, if nothing else changes.
const RECONCILE_EVERY: Duration = Duration::from_secs(5);

/// Applies a batch's operation to one target. Idempotent: the request id is derived from the batch
/// and the target.
#[derive(Debug, Serialize, Deserialize)]
struct ApplyBatchOperation(Box<Work>);

rpcs! { ApplyBatchOperation => (); }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ApplyBatchOperation(work)| {
        let request = work
            .entity_request()
            .ok_or_else(|| Reject::InvalidArgument("the batch has no operation".into()))?;
        match overrides::call(&context, request).await? {
            Reply::Rejected(reject) => Err(reject),
            _ => Ok(()),
        }
    });
}

/// Keeps one task per running batch while this node is the leader of shard 0, and none otherwise.
pub async fn supervise(context: NodeContext) {
    let Ok(group) = context.group(ShardId::METADATA) else { return };
    let mut leadership = group.leadership();
    let mut cluster = context.cluster.clone();
    let mut tasks: BTreeMap<JobId, JoinHandle<()>> = BTreeMap::new();

    loop {
        let is_leader = leadership.borrow_and_update().is_me;
        let wanted =
            if is_leader { job::running(&cluster.borrow_and_update()) } else { Vec::new() };
        for (_, task) in tasks.extract_if(.., |id, task| !wanted.contains(id) || task.is_finished())
        {
            task.abort();
        }
        for id in wanted {
            tasks
                .entry(id.clone())
                .or_insert_with(|| tokio::spawn(drive(context.clone(), Job::new(id))));
        }

        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = cluster.changed() => if changed.is_err() { return },
            () = sleep(RECONCILE_EVERY) => {}
        }
    }
}

async fn drive(context: NodeContext, mut job: Job) {
    let mut input = Input::Ready;
    loop {
        let cluster = context.cluster.borrow().clone();
        input = match job.step(&cluster, input) {
            Action::Count(query) => visibility::count(&context, &query)
                .await
                .map_or_else(query_failed, |counts| Input::Counted(counts.total)),
            Action::List { query, after, limit } => {
                visibility::list(&context, &query, after, limit)
                    .await
                    .map_or_else(query_failed, Input::Listed)
            }
            Action::Read { namespace_id, rows } => lookup::rows(&context, &namespace_id, rows)
                .await
                .map_or_else(query_failed, Input::Read),
            Action::Operate { operations, interval } => {
                Input::Operated(operate_all(&context, operations, interval).await)
            }
            Action::Commit(request) => {
                Input::Committed(cluster::decide_as_leader(&context, request).await.map(drop))
            }
            Action::Wait(backoff) => {
                sleep(backoff).await;
                Input::Ready
            }
            Action::Stop => return,
        };
    }
}

fn query_failed(reject: Reject) -> Input {
    tracing::debug!(?reject, "the query of a batch failed");
    Input::QueryFailed(reject)
}

/// Starts one operation per `interval`. Returns whether each succeeded, in their order.
async fn operate_all(
    context: &NodeContext,
    operations: Vec<Work>,
    interval: Duration,
) -> Vec<bool> {
    let is_reset =
        |work: &Work| matches!(work.request.operation, Some(Operation::ResetOperation(_)));
    let concurrency =
        if operations.iter().any(is_reset) { RESET_CONCURRENCY_MAX } else { CONCURRENCY_MAX };

    let started = Instant::now();
    let operations = operations.into_iter().enumerate().map(|(index, work)| async move {
        sleep_until(started + interval * index as u32).await;
        while !batches::is_cleanup(&work.request)
            && context.is_storage_full(&work.target.workflow.namespace_id)
        {
            sleep(RECONCILE_EVERY).await;
        }

        let result = operate(context, &work).await;
        (
            index,
            result
                .inspect_err(|reject| tracing::debug!(?reject, "a batch operation failed"))
                .is_ok(),
        )
    });
    let results: BTreeMap<usize, bool> =
        stream::iter(operations).buffer_unordered(concurrency).collect().await;
    results.into_values().collect()
}

/// Applies an operation, retrying while its target is unavailable. A target that no longer exists
/// counts as a success.
pub(super) async fn operate(context: &NodeContext, work: &Work) -> Result<(), Reject> {
    if work.has_no_run() {
        return Ok(());
    }

    let shard = context.router.shard_of_slot(work.target.workflow.slot());
    let attempt = || async {
        let reply = context.rpc.call_leader(shard, ApplyBatchOperation(Box::new(work.clone())));
        timeout(OPERATION_TIMEOUT, reply).await.unwrap_or_else(|_| Err(timed_out()))
    };
    let namespace_id = &work.target.workflow.namespace_id;
    let cost = everlog_admission::Work::new(namespace_id, Priority::Background)
        .with_bytes(work.request.encoded_len());
    match context.admission.admit(cost).await.hold(OPERATION_RETRY.run(attempt)).await {
        Err(Reject::NotFound(_)) => Ok(()),
        result => result,
    }
}

pub(super) fn timed_out() -> Reject {
    Reject::Unavailable("the target's shard did not reply in time".into())
}
