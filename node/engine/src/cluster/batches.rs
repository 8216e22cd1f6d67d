//! Batch operations: one operation on many executions, executed by the leader of shard 0.
//!
//! Progress is checkpointed in the cluster state, so a new leader resumes where the old one stopped. A page of targets
//! is committed before any of them is processed, because processing changes the result of the query: terminated
//! workflows are no longer running, and reset ones have new runs. Each target is processed at least once, with a
//! request id derived from the batch and the target, so that duplicates can be detected.

use std::{collections::BTreeMap, sync::Arc};

use everlog_proto::api::{
    batch::v1::BatchOperationInfo,
    common::v1::Execution,
    enums::v1::{BatchOperationState as State, BatchOperationType as Kind, ExecutionType},
    workflowservice::v1::{
        DescribeBatchOperationResponse, StartBatchOperationRequest, start_batch_operation_request::Operation,
    },
};
use serde::{Deserialize, Serialize};

use super::{
    Cluster, Record, Reply,
    usage::{Charged, ITEM_BYTES, OBJECT_BYTES},
};
use crate::base::{
    codec::{self, Proto},
    context::DecisionContext,
    reject::Reject,
    time::Time,
};

/// Maximum batch operations kept per namespace. The oldest closed ones are evicted.
pub const BATCHES_MAX: usize = 100;

/// By namespace id and job id.
pub type Batches = BTreeMap<(String, String), Arc<Batch>>;

/// A batch operation. Stored in records and snapshots, so its layout is frozen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    pub namespace_id: String,
    pub job_id: String,
    /// Distinguishes this batch from earlier ones with the same job id.
    pub run_id: String,
    pub start_request_id: String,
    pub request: Proto<StartBatchOperationRequest>,
    /// The memory of the decoded request.
    pub request_bytes: u32,
    /// The API's `BatchOperationState`.
    pub state: i32,
    pub start_time: Time,
    pub close_time: Option<Time>,
    /// The number of targets, once they have been counted.
    pub total: Option<i64>,
    pub completed: i64,
    pub failed: i64,
    /// The position after the last processed target: a list position or an index.
    pub cursor: Vec<u8>,
    /// The targets after the cursor that are being processed.
    pub page: Option<Page>,
    /// The time after which a closed batch may be deleted.
    pub keep_until: Option<Time>,
}

/// Targets that are processed together and counted when all are done.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Page {
    /// Execution ids and run ids.
    pub targets: Vec<(String, String)>,
    /// For each id that a target names without a run: the run that was current before the page was committed.
    pub current_runs: BTreeMap<String, String>,
    /// The cursor after these targets.
    pub to: Vec<u8>,
    /// Whether this is the last page.
    pub ends: bool,
}

/// The mutable fields of a batch. Applying this record overwrites them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchUpdate {
    pub namespace_id: String,
    pub job_id: String,
    pub cursor: Vec<u8>,
    pub page: Option<Page>,
    pub total: Option<i64>,
    pub completed: i64,
    pub failed: i64,
    pub state: i32,
    pub close_time: Option<Time>,
    pub keep_until: Option<Time>,
}

/// A progress report for a running batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub namespace_id: String,
    pub job_id: String,
    pub run_id: String,
    /// The expected cursor (compare-and-swap). A mismatch means that another executor has taken over.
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
    namespace_id: &str,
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
    let batch = Batch {
        namespace_id: namespace_id.to_owned(),
        job_id: request.job_id.clone(),
        run_id: ctx.uuid(),
        start_request_id: ctx.uuid(),
        request: Proto(request.clone()),
        request_bytes,
        state: State::Running as i32,
        start_time: ctx.now,
        close_time: None,
        total: Some(targets_of(request).len() as i64).filter(|total| *total > 0),
        completed: 0,
        failed: 0,
        cursor: Vec::new(),
        page: None,
        keep_until: None,
    };
    let mut closed: Vec<&Arc<Batch>> = own.iter().copied().filter(|batch| !batch.is_running()).collect();
    closed.sort_by_key(|batch| batch.close_time);
    let too_many = (own.len() + 1).saturating_sub(BATCHES_MAX);
    let mut bytes = cluster.namespace_bytes(namespace_id) + batch.bytes();
    let mut records = Vec::new();
    for (index, old) in closed.iter().enumerate() {
        if index < too_many
            || !cluster.usage.allows(namespace_id, bytes)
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
    namespace_id: &str,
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

fn closed(cluster: &Cluster, update: BatchUpdate, state: State, ctx: &DecisionContext<'_>) -> BatchUpdate {
    let retention = cluster.namespace_by_id(&update.namespace_id).map(|namespace| namespace.retention);
    BatchUpdate {
        page: None,
        state: state as i32,
        close_time: Some(ctx.now),
        keep_until: Some(ctx.now + retention.unwrap_or_default()),
        ..update
    }
}

impl BatchUpdate {
    fn from_batch(batch: &Batch) -> BatchUpdate {
        BatchUpdate {
            namespace_id: batch.namespace_id.clone(),
            job_id: batch.job_id.clone(),
            cursor: batch.cursor.clone(),
            page: batch.page.clone(),
            total: batch.total,
            completed: batch.completed,
            failed: batch.failed,
            state: batch.state,
            close_time: batch.close_time,
            keep_until: batch.keep_until,
        }
    }
}

pub(super) fn put(cluster: &mut Cluster, batch: Batch) {
    cluster.usage.add(&batch);
    let replaced = cluster.batches.insert(key(&batch.namespace_id, &batch.job_id), Arc::new(batch));
    cluster.usage.remove(replaced.as_deref());
}

pub(super) fn apply_update(cluster: &mut Cluster, update: &BatchUpdate) {
    if let Some(batch) = cluster.batches.get_mut(&key(&update.namespace_id, &update.job_id)) {
        let batch = Arc::make_mut(batch);
        cluster.usage.remove(Some(&*batch));
        batch.cursor = update.cursor.clone();
        batch.page = update.page.clone();
        (batch.total, batch.completed, batch.failed) = (update.total, update.completed, update.failed);
        (batch.state, batch.close_time, batch.keep_until) =
            (update.state, update.close_time, update.keep_until);
        cluster.usage.add(&*batch);
    }
}

pub(super) fn delete(cluster: &mut Cluster, namespace_id: &str, job_id: &str) {
    cluster.usage.remove(cluster.batches.remove(&key(namespace_id, job_id)).as_deref());
}

pub(super) fn deletion(batch: &Batch) -> Record {
    Record::BatchDeleted { namespace_id: batch.namespace_id.clone(), job_id: batch.job_id.clone() }
}

/// Records that delete the batches of a purged namespace.
pub(super) fn purge(cluster: &Cluster, namespace_id: &str) -> Vec<Record> {
    of_namespace(cluster, namespace_id).map(|batch| deletion(batch)).collect()
}

fn already_started(batch: &Batch) -> Reject {
    let (job_id, run_id) = (&batch.job_id, &batch.run_id);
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

fn key(namespace_id: &str, job_id: &str) -> (String, String) {
    (namespace_id.to_owned(), job_id.to_owned())
}

/// A batch by its job id.
pub fn find<'a>(cluster: &'a Cluster, namespace_id: &str, job_id: &str) -> Result<&'a Arc<Batch>, Reject> {
    let found = cluster.batches.get(&key(namespace_id, job_id));
    found.ok_or_else(|| Reject::workflow_not_found(job_id))
}

/// All batches of a namespace, by job id.
pub fn of_namespace<'a>(cluster: &'a Cluster, namespace_id: &str) -> impl Iterator<Item = &'a Arc<Batch>> {
    let from = key(namespace_id, "");
    let namespace_id = namespace_id.to_owned();
    cluster
        .batches
        .range(from..)
        .map(|(_, batch)| batch)
        .take_while(move |batch| batch.namespace_id == namespace_id)
}

/// The batches of a namespace in list order: running ones first, then the most recently closed.
pub fn listed(cluster: &Cluster, namespace_id: &str) -> Vec<Arc<Batch>> {
    let mut batches: Vec<Arc<Batch>> = of_namespace(cluster, namespace_id).cloned().collect();
    batches.sort_by_key(|batch| {
        std::cmp::Reverse((batch.close_time.unwrap_or(Time::NEVER), batch.start_time, batch.job_id.clone()))
    });
    batches
}

/// The type of the executions on which a request operates.
pub fn target_type(request: &StartBatchOperationRequest) -> ExecutionType {
    match request.operation {
        Some(
            Operation::CancelActivitiesOperation(_)
            | Operation::TerminateActivitiesOperation(_)
            | Operation::DeleteActivitiesOperation(_),
        ) => ExecutionType::Activity,
        Some(
            Operation::CancelNexusOperationsOperation(_)
            | Operation::TerminateNexusOperationsOperation(_)
            | Operation::DeleteNexusOperationsOperation(_),
        ) => ExecutionType::NexusOperation,
        _ => ExecutionType::Workflow,
    }
}

/// Returns whether a batch closes or deletes its targets. That frees space, so a full disk or quota does not stop it.
pub fn is_cleanup(request: &StartBatchOperationRequest) -> bool {
    use Operation::{CancellationOperation, DeletionOperation, TerminationOperation};
    matches!(
        request.operation,
        Some(CancellationOperation(_) | TerminationOperation(_) | DeletionOperation(_))
    ) || target_type(request) != ExecutionType::Workflow
}

/// The identity and the reason with which a request cancels or terminates standalone executions.
pub fn standalone_stop(request: &StartBatchOperationRequest) -> Option<(&str, &str)> {
    match request.operation.as_ref()? {
        Operation::CancelActivitiesOperation(it) => Some((&it.identity, &it.reason)),
        Operation::TerminateActivitiesOperation(it) => Some((&it.identity, &it.reason)),
        Operation::CancelNexusOperationsOperation(it) => Some((&it.identity, &it.reason)),
        Operation::TerminateNexusOperationsOperation(it) => Some((&it.identity, &it.reason)),
        _ => None,
    }
}

/// The targets that a request lists explicitly, in either of its two fields.
pub fn targets_of(request: &StartBatchOperationRequest) -> Vec<Execution> {
    #[allow(deprecated, reason = "clients name workflows so")]
    let older = request.executions.iter().map(|execution| Execution {
        r#type: target_type(request) as i32,
        business_id: execution.workflow_id.clone(),
        run_id: execution.run_id.clone(),
    });
    older.chain(request.target_executions.iter().cloned()).collect()
}

impl Charged for Batch {
    fn owner(&self) -> &str {
        &self.namespace_id
    }

    fn bytes(&self) -> usize {
        let targets = self.page.as_ref().map_or(0, |page| page.targets.len());
        let progress = self.cursor.len() + codec::size(&self.page) + targets * ITEM_BYTES;
        OBJECT_BYTES + 2 * self.job_id.len() + self.request_bytes as usize + progress
    }
}

fn kind(request: &StartBatchOperationRequest) -> Kind {
    match &request.operation {
        Some(Operation::TerminationOperation(_)) => Kind::TerminateWorkflow,
        Some(Operation::SignalOperation(_)) => Kind::SignalWorkflow,
        Some(Operation::CancellationOperation(_)) => Kind::CancelWorkflow,
        Some(Operation::DeletionOperation(_)) => Kind::DeleteWorkflow,
        Some(Operation::ResetOperation(_)) => Kind::ResetWorkflow,
        Some(Operation::UpdateWorkflowOptionsOperation(_)) => Kind::UpdateWorkflowExecutionOptions,
        Some(Operation::UnpauseActivitiesOperation(_)) => Kind::UnpauseActivity,
        Some(Operation::ResetActivitiesOperation(_)) => Kind::ResetActivity,
        Some(Operation::UpdateActivityOptionsOperation(_)) => Kind::UpdateActivityOptions,
        Some(Operation::CancelActivitiesOperation(_)) => Kind::CancelActivity,
        Some(Operation::TerminateActivitiesOperation(_)) => Kind::TerminateActivity,
        Some(Operation::DeleteActivitiesOperation(_)) => Kind::DeleteActivity,
        Some(Operation::CancelNexusOperationsOperation(_)) => Kind::CancelNexusOperation,
        Some(Operation::TerminateNexusOperationsOperation(_)) => Kind::TerminateNexusOperation,
        Some(Operation::DeleteNexusOperationsOperation(_)) => Kind::DeleteNexusOperation,
        None => Kind::Unspecified,
    }
}

/// Describes a batch for the audit log. The job id is cut, so that it cannot push the rest out of the record.
pub(super) fn audit_entity(request: &StartBatchOperationRequest) -> String {
    let batch = format!("batch {:.100}: {:?}", request.job_id, kind(request));
    match request.visibility_query.trim() {
        "" => format!("{batch} of listed executions"),
        query => format!("{batch} where {query}"),
    }
}

impl Batch {
    pub fn is_running(&self) -> bool {
        self.state == State::Running as i32
    }

    pub fn kind(&self) -> Kind {
        kind(&self.request)
    }

    /// The filter that selects the targets. Only resets and deletions apply to closed executions.
    pub fn filter(&self) -> String {
        let query = &self.request.visibility_query;
        match self.kind() {
            Kind::ResetWorkflow
            | Kind::DeleteWorkflow
            | Kind::DeleteActivity
            | Kind::DeleteNexusOperation => query.clone(),
            Kind::CancelNexusOperation | Kind::TerminateNexusOperation => {
                format!("({query}) AND ExecutionStatus = 'Running'")
            }
            _ => format!("({query}) AND ExecutionStatus IN ('Running', 'Paused')"),
        }
    }

    fn identity(&self) -> &str {
        match &self.request.operation {
            Some(Operation::TerminationOperation(operation)) => &operation.identity,
            Some(Operation::SignalOperation(operation)) => &operation.identity,
            Some(Operation::CancellationOperation(operation)) => &operation.identity,
            Some(Operation::DeletionOperation(operation)) => &operation.identity,
            Some(Operation::ResetOperation(operation)) => &operation.identity,
            Some(Operation::UpdateWorkflowOptionsOperation(operation)) => &operation.identity,
            Some(Operation::UnpauseActivitiesOperation(operation)) => &operation.identity,
            Some(Operation::ResetActivitiesOperation(operation)) => &operation.identity,
            Some(Operation::UpdateActivityOptionsOperation(operation)) => &operation.identity,
            _ => standalone_stop(&self.request).map_or("", |(identity, _)| identity),
        }
    }

    pub fn description(&self) -> DescribeBatchOperationResponse {
        DescribeBatchOperationResponse {
            operation_type: self.kind() as i32,
            job_id: self.job_id.clone(),
            state: self.state,
            start_time: Some(self.start_time.proto()),
            close_time: self.close_time.map(Time::proto),
            total_operation_count: self.total.unwrap_or_default(),
            complete_operation_count: self.completed,
            failure_operation_count: self.failed,
            identity: self.identity().to_owned(),
            reason: self.request.reason.clone(),
            query: self.request.visibility_query.clone(),
            executions: targets_of(&self.request),
        }
    }

    pub fn info(&self) -> BatchOperationInfo {
        BatchOperationInfo {
            job_id: self.job_id.clone(),
            state: self.state,
            start_time: Some(self.start_time.proto()),
            close_time: self.close_time.map(Time::proto),
            operation_type: self.kind() as i32,
        }
    }
}
