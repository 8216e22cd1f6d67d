//! Batch operations: one operation on many executions, executed by the leader of shard 0.
//!
//! Progress is checkpointed in the cluster state, so a new leader resumes where the old one
//! stopped. A page of targets is committed before any of them is processed, because processing
//! changes the result of the query: terminated workflows are no longer running, and reset ones have
//! new runs. Each target is processed at least once, with a request id derived from the batch and
//! the target, so that duplicates can be detected.

use std::sync::Arc;

use everlog_proto::api::{
    enums::v1::{BatchOperationState as State, ExecutionType},
    workflowservice::v1::{StartBatchOperationRequest, start_batch_operation_request::Operation},
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    cluster::batches::{key, kind},
};
use everlog_types::id::NamespaceId;
use serde::{Deserialize, Serialize};

use super::{Cluster, Record, Reply, usage::Charged};
use crate::base::context::DecisionContext;

pub use everlog_state::cluster::batches::{
    Batch, BatchUpdate, Batches, Page, Targets, apply_update, delete, find, listed, of_namespace,
    put, standalone_stop, target_type,
};

/// Maximum batch operations kept per namespace. The oldest closed ones are evicted.
pub const BATCHES_MAX: usize = 100;

/// A progress report for a running batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub namespace_id: NamespaceId,
    pub job_id: String,
    pub run_id: String,
    /// The expected cursor (compare-and-swap). A mismatch means that another executor has taken
    /// over.
    pub from: Vec<u8>,
    pub what: Progress,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Progress {
    /// The next page of targets, and the total if it was just counted.
    Page { page: Page, total: Option<i64> },
    /// All targets of the page were processed.
    Done { completed: i64, failed: i64 },
}

pub(super) fn start(
    cluster: &Cluster,
    namespace_id: &NamespaceId,
    request: &StartBatchOperationRequest,
    request_bytes: u32,
    running_max: usize,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let own: Vec<&Arc<Batch>> = of_namespace(cluster, namespace_id).collect();
    if own.iter().filter(|batch| batch.is_running()).count() >= running_max {
        return Err(Reject::ConcurrentBatches("Max concurrent batch operations is reached".into()));
    }
    if let Some(known) = cluster.batches.get(&key(namespace_id, &request.job_id)) {
        return Err(already_started(known));
    }

    let mut request = request.clone();
    let targets = Targets::take(&mut request);
    let total = Some(targets.all().len() as i64).filter(|total| *total > 0);
    let batch = Batch {
        namespace_id: namespace_id.clone(),
        job_id: request.job_id.clone(),
        run_id: ctx.uuid(),
        start_request_id: ctx.uuid(),
        request: Proto(request),
        targets,
        request_bytes,
        state: State::Running as i32,
        start_time: ctx.now,
        close_time: None,
        total,
        completed: 0,
        failed: 0,
        cursor: Vec::new(),
        page: None,
        keep_until: None,
        is_cursor_a_count: false,
    };

    // Closed batches make way for the new one, the oldest first.
    let mut closed: Vec<&Arc<Batch>> =
        own.iter().copied().filter(|batch| !batch.is_running()).collect();
    closed.sort_by_key(|batch| batch.close_time);
    let too_many = (own.len() + 1).saturating_sub(BATCHES_MAX);
    let mut bytes = cluster.namespace_bytes(namespace_id) + batch.bytes();
    let mut records = Vec::new();
    for (index, old) in closed.iter().enumerate() {
        if index < too_many
            || !super::usage::allows(&cluster.usage, namespace_id, bytes)
            || old.keep_until.is_some_and(|until| until <= ctx.now)
        {
            bytes -= old.bytes();
            records.push(deletion(old));
        }
    }

    records.push(Record::Batch(Box::new(batch)));
    Ok((records, Reply::Done))
}

pub(super) fn stop(
    cluster: &Cluster,
    namespace_id: &NamespaceId,
    job_id: &str,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let batch = find(cluster, namespace_id, job_id)?;
    if !batch.is_running() {
        return Err(Reject::already_completed());
    }

    let update = closed(cluster, BatchUpdate::from_batch(batch), State::Failed, ctx);
    Ok((vec![Record::BatchUpdated(update)], Reply::Done))
}

pub(super) fn step(
    cluster: &Cluster,
    step: &Step,
    ctx: &DecisionContext<'_>,
) -> Result<(Vec<Record>, Reply), Reject> {
    let batch = find(cluster, &step.namespace_id, &step.job_id)?;
    if !batch.is_running() || batch.run_id != step.run_id || batch.cursor != step.from {
        return Err(Reject::already_completed());
    }

    let mut update = BatchUpdate::from_batch(batch);
    match (&step.what, update.page.take()) {
        (Progress::Page { page, total }, None) => {
            update.page = Some(page.clone());
            update.total = total.or(update.total);
        }
        (Progress::Done { completed, failed }, Some(page)) => {
            update.cursor = page.to;
            update.failed += failed;
            // A target that was listed twice counts once.
            let rest = update.total.map_or(i64::MAX, |total| (total - update.failed).max(0));
            update.completed = (update.completed + completed).min(rest);
            if page.ends {
                update = closed(cluster, update, State::Completed, ctx);
            }
        }
        _ => return Err(Reject::already_completed()),
    }
    Ok((vec![Record::BatchUpdated(update)], Reply::Done))
}

fn closed(
    cluster: &Cluster,
    update: BatchUpdate,
    state: State,
    ctx: &DecisionContext<'_>,
) -> BatchUpdate {
    let retention =
        cluster.namespace_by_id(&update.namespace_id).map(|namespace| namespace.retention);
    BatchUpdate {
        page: None,
        state: state as i32,
        close_time: Some(ctx.now),
        keep_until: Some(ctx.now + retention.unwrap_or_default()),
        ..update
    }
}

pub(super) fn deletion(batch: &Batch) -> Record {
    Record::BatchDeleted { namespace_id: batch.namespace_id.clone(), job_id: batch.job_id.clone() }
}

/// Records that delete the batches of a purged namespace.
pub(super) fn purge(cluster: &Cluster, namespace_id: &NamespaceId) -> Vec<Record> {
    of_namespace(cluster, namespace_id).map(|batch| deletion(batch)).collect()
}

fn already_started(batch: &Batch) -> Reject {
    let Batch { job_id, run_id, .. } = batch;
    let message = if batch.is_running() {
        format!("Workflow execution is already running. WorkflowId: {job_id}, RunId: {run_id}.")
    } else {
        format!(
            "Workflow execution already finished. WorkflowId: {job_id}, RunId: {run_id}. Workflow Id reuse \
             policy: reject duplicate workflow Id."
        )
    };

    Reject::AlreadyStarted {
        message,
        start_request_id: batch.start_request_id.clone(),
        run_id: run_id.clone(),
        first_run_id: run_id.clone(),
    }
}

/// Returns whether a batch closes or deletes its targets. That frees space, so a full disk or quota
/// does not stop it.
pub fn is_cleanup(request: &StartBatchOperationRequest) -> bool {
    use Operation::{CancellationOperation, DeletionOperation, TerminationOperation};
    matches!(
        request.operation,
        Some(CancellationOperation(_) | TerminationOperation(_) | DeletionOperation(_))
    ) || target_type(request) != ExecutionType::Workflow
}

/// Describes a batch for the audit log. The job id is cut, so that it cannot push the rest out of
/// the record.
pub(super) fn audit_entity(request: &StartBatchOperationRequest) -> String {
    let batch = format!("batch {:.100}: {:?}", request.job_id, kind(request));
    match request.visibility_query.trim() {
        "" => format!("{batch} of listed executions"),
        query => format!("{batch} where {query}"),
    }
}
