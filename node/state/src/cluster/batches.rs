//! Batch operations and their progress.

use std::{collections::BTreeMap, mem, sync::Arc};

use bytes::Bytes;
use everlog_proto::api::{
    batch::v1::BatchOperationInfo,
    common::v1::Execution,
    enums::v1::{BatchOperationState as State, BatchOperationType as Kind, ExecutionType},
    workflowservice::v1::{
        DescribeBatchOperationResponse, StartBatchOperationRequest,
        start_batch_operation_request::Operation,
    },
};
use everlog_types::{id::NamespaceId, time::Time};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{
    Cluster,
    usage::{Charged, ITEM_BYTES, OBJECT_BYTES},
};
use crate::base::{
    codec::{self, Proto},
    reject::Reject,
};

/// By namespace id and job id.
pub type Batches = BTreeMap<(NamespaceId, String), Arc<Batch>>;

/// A batch operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    pub namespace_id: NamespaceId,
    pub job_id: String,
    /// Distinguishes this batch from earlier ones with the same job id.
    pub run_id: String,
    pub start_request_id: String,
    /// The request without its targets.
    pub request: Proto<StartBatchOperationRequest>,
    /// Empty if a query selects them.
    pub targets: Targets,
    /// The memory of the decoded request, with its targets.
    pub request_bytes: u32,
    /// The API's `BatchOperationState`.
    pub state: i32,
    pub start_time: Time,
    pub close_time: Option<Time>,
    /// The number of targets, once they have been counted.
    pub total: Option<i64>,
    pub completed: i64,
    pub failed: i64,
    /// The position after the last processed target: in a list, or in [`Batch::targets`].
    pub cursor: Vec<u8>,
    /// The targets after the cursor that are being processed.
    pub page: Option<Page>,
    /// The time after which a closed batch may be deleted.
    pub keep_until: Option<Time>,
    /// A position in [`Batch::targets`] is a number of targets, and not of bytes. Only a batch of
    /// format 20 has this, because the log may still have updates with such positions.
    #[serde(rename = "+is_cursor_a_count", default, skip_serializing_if = "codec::is_default")]
    pub is_cursor_a_count: bool,
}

/// The executions that a request names, as length-delimited messages. There can be 100,000, so they
/// are decoded only on demand, and a position is a byte offset.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Targets(Bytes);

impl Targets {
    /// Removes the targets from a request, which may have them in either of two fields.
    pub fn take(request: &mut StartBatchOperationRequest) -> Targets {
        let r#type = target_type(request) as i32;
        #[allow(deprecated, reason = "clients name workflows so")]
        let older = mem::take(&mut request.executions).into_iter().map(|execution| Execution {
            r#type,
            business_id: execution.workflow_id,
            run_id: execution.run_id,
        });
        older.chain(mem::take(&mut request.target_executions)).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn all(&self) -> Vec<Execution> {
        let (targets, _) = self.read(0, usize::MAX).expect("only executions are encoded here");
        targets
    }

    /// Up to `limit` targets from a position on, and the position after them. The first is at 0.
    /// Returns `None` if the position is beyond the end, or if the bytes there cannot be decoded.
    fn read(&self, position: usize, limit: usize) -> Option<(Vec<Execution>, usize)> {
        let mut rest = self.0.get(position..)?;
        let mut targets = Vec::new();
        while !rest.is_empty() && targets.len() < limit {
            targets.push(Execution::decode_length_delimited(&mut rest).ok()?);
        }
        Some((targets, self.0.len() - rest.len()))
    }
}

impl FromIterator<Execution> for Targets {
    fn from_iter<I: IntoIterator<Item = Execution>>(targets: I) -> Targets {
        let encoded = targets.into_iter().flat_map(|it| it.encode_length_delimited_to_vec());
        Targets(encoded.collect())
    }
}

/// Targets that are processed together and counted when all are done.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Page {
    /// Execution ids and run ids.
    pub targets: Vec<(String, String)>,
    /// For each id that a target names without a run: the run that was current before the page was
    /// committed.
    pub current_runs: BTreeMap<String, String>,
    /// The cursor after these targets.
    pub to: Vec<u8>,
    /// Whether this is the last page.
    pub ends: bool,
}

/// The mutable fields of a batch. Applying this record overwrites them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchUpdate {
    pub namespace_id: NamespaceId,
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

impl BatchUpdate {
    pub fn from_batch(batch: &Batch) -> BatchUpdate {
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

pub fn put(cluster: &mut Cluster, batch: Batch) {
    cluster.usage.add(&batch);
    let replaced = cluster.batches.insert(key(&batch.namespace_id, &batch.job_id), Arc::new(batch));
    cluster.usage.remove(replaced.as_deref());
}

pub fn apply_update(cluster: &mut Cluster, update: &BatchUpdate) {
    if let Some(batch) = cluster.batches.get_mut(&key(&update.namespace_id, &update.job_id)) {
        let batch = Arc::make_mut(batch);
        cluster.usage.remove(Some(&*batch));

        batch.cursor = update.cursor.clone();
        batch.page = update.page.clone();
        batch.total = update.total;
        batch.completed = update.completed;
        batch.failed = update.failed;
        batch.state = update.state;
        batch.close_time = update.close_time;
        batch.keep_until = update.keep_until;

        cluster.usage.add(&*batch);
    }
}

pub fn delete(cluster: &mut Cluster, namespace_id: &NamespaceId, job_id: &str) {
    cluster.usage.remove(cluster.batches.remove(&key(namespace_id, job_id)).as_deref());
}

pub fn key(namespace_id: &NamespaceId, job_id: &str) -> (NamespaceId, String) {
    (namespace_id.clone(), job_id.to_owned())
}

/// A batch by its job id.
pub fn find<'a>(
    cluster: &'a Cluster,
    namespace_id: &NamespaceId,
    job_id: &str,
) -> Result<&'a Arc<Batch>, Reject> {
    let found = cluster.batches.get(&key(namespace_id, job_id));
    found.ok_or_else(|| Reject::workflow_not_found(job_id))
}

/// All batches of a namespace, by job id.
pub fn of_namespace<'a>(
    cluster: &'a Cluster,
    namespace_id: &NamespaceId,
) -> impl Iterator<Item = &'a Arc<Batch>> {
    let from = key(namespace_id, "");
    let namespace_id = namespace_id.clone();
    cluster
        .batches
        .range(from..)
        .map(|(_, batch)| batch)
        .take_while(move |batch| batch.namespace_id == namespace_id)
}

/// The batches of a namespace in list order: running ones first, then the most recently closed.
pub fn listed(cluster: &Cluster, namespace_id: &NamespaceId) -> Vec<Arc<Batch>> {
    let mut batches: Vec<Arc<Batch>> = of_namespace(cluster, namespace_id).cloned().collect();
    batches.sort_by_cached_key(|batch| std::cmp::Reverse(list_key(batch)));
    batches
}

/// The key by which batches are listed, in descending order.
pub fn list_key(batch: &Batch) -> Vec<u8> {
    let times = [batch.close_time.unwrap_or(Time::NEVER), batch.start_time]
        .map(crate::base::rows::time_bytes);
    [times.as_flattened(), batch.job_id.as_bytes()].concat()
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

pub fn kind(request: &StartBatchOperationRequest) -> Kind {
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

impl Batch {
    pub fn is_running(&self) -> bool {
        self.state == State::Running as i32
    }

    pub fn kind(&self) -> Kind {
        kind(&self.request)
    }

    /// Up to `limit` of the named targets after the cursor, and the cursor after them. Returns `None`
    /// if the cursor is not at a target.
    pub fn next_targets(&self, limit: usize) -> Option<(Vec<Execution>, Vec<u8>)> {
        let position = match self.cursor.as_slice() {
            [] => 0,
            cursor => u64::from_be_bytes(cursor.try_into().ok()?) as usize,
        };

        let (targets, after) = if self.is_cursor_a_count {
            let (_, offset) = self.targets.read(0, position)?;
            let (targets, _) = self.targets.read(offset, limit)?;
            let after = position + targets.len();
            (targets, after)
        } else {
            self.targets.read(position, limit)?
        };
        Some((targets, (after as u64).to_be_bytes().to_vec()))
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
            executions: self.targets.all(),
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
