//! Translates a batch operation into a request to one of its targets.

#[cfg(test)]
mod scenarios;

use everlog_proto::api::{
    batch::v1::{
        BatchOperationDeletion, BatchOperationReset, BatchOperationResetActivities,
        BatchOperationUnpauseActivities, BatchOperationUpdateActivityOptions,
    },
    common::v1::{ResetOptions, WorkflowExecution, reset_options::Target},
    enums::v1::{ExecutionType, ResetType},
    workflowservice::v1::{
        RequestCancelWorkflowExecutionRequest, ResetActivityRequest, ResetWorkflowExecutionRequest,
        SignalWorkflowExecutionRequest, StartBatchOperationRequest,
        TerminateWorkflowExecutionRequest, UnpauseActivityRequest, UpdateActivityOptionsRequest,
        UpdateWorkflowExecutionOptionsRequest, reset_activity_request,
        start_batch_operation_request::Operation, unpause_activity_request,
        update_activity_options_request,
    },
};
use everlog_state::{
    base::{codec::Proto, rows, shared::Shared},
    standalone,
};
use everlog_types::{
    id::SlotId,
    key::{RunKey, WorkflowKey},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::batches::{self, Batch, Page};
use crate::{
    entity::EntityRequest,
    standalone::{
        Kind, StandaloneKey,
        request::{StandaloneRequest, StopRequest},
    },
    workflow::{
        message::derived_id,
        request::{Request, ResetTo},
        versioning::{normalized_override, validate::check_fields},
    },
};

/// One target of a batch operation, sent to the leader of the target's shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Work {
    pub target: RunKey,
    /// The start of the batch.
    pub since: Time,
    /// If the target has no run id: the run that was current before the first attempt.
    pub since_run_id: String,
    /// The batch's request without its targets.
    pub request: Shared<Proto<StartBatchOperationRequest>>,
    /// Deterministic, so that retries are deduplicated.
    pub request_id: String,
}

impl Work {
    /// The work for the targets of a page. They share one copy of the request.
    pub fn of_page(batch: &Batch, page: &Page) -> Vec<Work> {
        let request = Shared::from(batch.request.clone());
        let is_reset = matches!(request.operation, Some(Operation::ResetOperation(_)));
        let work = |(id, run_id): &(String, String)| {
            let workflow = WorkflowKey::new(&batch.namespace_id, id);
            // The run that a reset creates must recognize the batch, whose query may find it.
            let identified = workflow.run(if is_reset { "" } else { run_id });
            let request_id = derived_id(&identified, 0, &format!("batch\0{}", batch.run_id));
            let current = if run_id.is_empty() { page.current_runs.get(id) } else { None };
            let since_run_id = current.cloned().unwrap_or_default();
            Work {
                target: workflow.run(run_id),
                since: batch.start_time,
                since_run_id,
                request: request.clone(),
                request_id,
            }
        };
        page.targets.iter().map(work).collect()
    }

    /// Whether the target is an id that had no run when its page was committed.
    pub fn has_no_run(&self) -> bool {
        self.target.run_id.is_empty() && self.since_run_id.is_empty()
    }

    /// The slot of an id that a batch names, and the key of the row with the id of its current run.
    pub fn current_row(batch: &Batch, id: &str) -> (SlotId, Vec<u8>) {
        let named = WorkflowKey::new(&batch.namespace_id, id);
        let slot = named.slot();
        match standalone_kind(&batch.request) {
            Some(kind) => (slot, standalone::rows::current_key(&StandaloneKey { kind, named })),
            None => (slot, rows::current_key(&named)),
        }
    }

    /// The deletion of a run whose namespace was deleted.
    pub fn deletion(target: RunKey) -> Work {
        let operation = Operation::DeletionOperation(BatchOperationDeletion::default());
        let request =
            StartBatchOperationRequest { operation: Some(operation), ..Default::default() };
        Work {
            target,
            since: Time::default(),
            since_run_id: String::new(),
            request: Proto(request).into(),
            request_id: String::new(),
        }
    }

    /// The request to the target, or `None` if the batch has no operation.
    pub fn entity_request(&self) -> Option<EntityRequest> {
        let named = self.target.workflow.clone();
        let Some(kind) = standalone_kind(&self.request) else {
            let request = Box::new(self.workflow_request()?);
            let batched = Request::Batched {
                request,
                since: self.since,
                since_run_id: self.since_run_id.clone(),
            };
            return Some((named, batched).into());
        };
        Some((StandaloneKey { kind, named }, self.standalone_request()?).into())
    }

    fn standalone_request(&self) -> Option<StandaloneRequest> {
        let (identity, reason) = batches::standalone_stop(&self.request).unwrap_or_default();
        // A standalone run never continues as new, so the one that was current stays the target.
        let run_id =
            if self.target.run_id.is_empty() { &self.since_run_id } else { &*self.target.run_id };
        let stop = StopRequest {
            run_id: run_id.to_owned(),
            request_id: self.request_id.clone(),
            identity: identity.to_owned(),
            reason: reason.to_owned(),
        };

        Some(match self.request.operation.as_ref()? {
            Operation::CancelActivitiesOperation(_)
            | Operation::CancelNexusOperationsOperation(_) => StandaloneRequest::Cancel(stop),
            Operation::TerminateActivitiesOperation(_)
            | Operation::TerminateNexusOperationsOperation(_) => StandaloneRequest::Terminate(stop),
            Operation::DeleteActivitiesOperation(_)
            | Operation::DeleteNexusOperationsOperation(_) => {
                StandaloneRequest::Delete { run_id: stop.run_id }
            }
            _ => return None,
        })
    }

    fn workflow_request(&self) -> Option<Request> {
        let execution = WorkflowExecution {
            workflow_id: self.target.workflow.workflow_id.to_string(),
            run_id: self.target.run_id.to_string(),
        };
        let batch = &self.request.0;

        Some(match batch.operation.as_ref()? {
            Operation::TerminationOperation(operation) => {
                Request::Terminate(Box::new(TerminateWorkflowExecutionRequest {
                    workflow_execution: Some(execution),
                    reason: batch.reason.clone(),
                    details: operation.details.clone(),
                    identity: operation.identity.clone(),
                    ..Default::default()
                }))
                .once("", &self.request_id)
            }
            Operation::CancellationOperation(operation) => {
                Request::Cancel(Box::new(RequestCancelWorkflowExecutionRequest {
                    workflow_execution: Some(execution),
                    identity: operation.identity.clone(),
                    request_id: self.request_id.clone(),
                    ..Default::default()
                }))
            }
            Operation::SignalOperation(operation) => {
                Request::Signal(Box::new(SignalWorkflowExecutionRequest {
                    workflow_execution: Some(execution),
                    signal_name: operation.signal.clone(),
                    input: operation.input.clone(),
                    header: operation.header.clone(),
                    identity: operation.identity.clone(),
                    request_id: self.request_id.clone(),
                    ..Default::default()
                }))
            }
            Operation::DeletionOperation(_) => {
                Request::Delete { run_id: execution.run_id }.once("", &self.request_id)
            }
            Operation::ResetOperation(operation) => self.reset(execution, operation),
            Operation::UpdateWorkflowOptionsOperation(operation) => {
                let mut options = operation.workflow_execution_options.clone();
                if let Some(options) = &mut options
                    && options
                        .versioning_override
                        .as_ref()
                        .is_some_and(|given| check_fields(given).is_ok())
                {
                    // In the deprecated representation, every retry would count as a change and be
                    // written again.
                    options.versioning_override =
                        normalized_override(options.versioning_override.as_ref());
                }
                Request::UpdateOptions(Box::new(UpdateWorkflowExecutionOptionsRequest {
                    workflow_execution: Some(execution),
                    workflow_execution_options: options,
                    update_mask: operation.update_mask.clone(),
                    identity: operation.identity.clone(),
                    ..Default::default()
                }))
                .once("", &self.request_id)
            }
            Operation::UnpauseActivitiesOperation(operation) => {
                unpause(execution, operation).once("", &self.request_id)
            }
            Operation::ResetActivitiesOperation(operation) => {
                reset_activities(execution, operation).once("", &self.request_id)
            }
            Operation::UpdateActivityOptionsOperation(operation) => {
                activity_options(execution, operation).once("", &self.request_id)
            }
            _ => return None,
        })
    }

    fn reset(&self, execution: WorkflowExecution, operation: &BatchOperationReset) -> Request {
        let options = options_of(operation);
        let (point, to) = match &options.target {
            Some(Target::WorkflowTaskId(id)) => (*id, None),
            Some(Target::BuildId(id)) => {
                let current_run_only = options.current_run_only;
                (0, Some(ResetTo::Build { id: id.clone(), current_run_only }))
            }
            Some(Target::LastWorkflowTask(())) => (0, Some(ResetTo::LastTask)),
            Some(Target::FirstWorkflowTask(())) | None => (0, Some(ResetTo::FirstTask)),
        };

        #[allow(deprecated, reason = "older clients set only these fields")]
        let request = ResetWorkflowExecutionRequest {
            workflow_execution: Some(execution),
            reason: self.request.reason.clone(),
            workflow_task_finish_event_id: point,
            request_id: self.request_id.clone(),
            reset_reapply_type: options.reset_reapply_type,
            reset_reapply_exclude_types: options.reset_reapply_exclude_types,
            post_reset_operations: operation.post_reset_operations.clone(),
            identity: operation.identity.clone(),
            ..Default::default()
        };
        Request::Reset { request: Box::new(request), to }
    }
}

fn standalone_kind(request: &StartBatchOperationRequest) -> Option<Kind> {
    match batches::target_type(request) {
        ExecutionType::Activity => Some(Kind::Activity),
        ExecutionType::NexusOperation => Some(Kind::Operation),
        _ => None,
    }
}

#[allow(deprecated, reason = "older clients set only these fields")]
fn options_of(operation: &BatchOperationReset) -> ResetOptions {
    if let Some(options) = &operation.options {
        return options.clone();
    }

    let target = match operation.reset_type() {
        ResetType::LastWorkflowTask => Target::LastWorkflowTask(()),
        _ => Target::FirstWorkflowTask(()),
    };
    ResetOptions {
        target: Some(target),
        reset_reapply_type: operation.reset_reapply_type,
        ..ResetOptions::default()
    }
}

fn unpause(execution: WorkflowExecution, operation: &BatchOperationUnpauseActivities) -> Request {
    use everlog_proto::api::batch::v1::batch_operation_unpause_activities::Activity as Of;
    let activity = match &operation.activity {
        Some(Of::Type(kind)) => unpause_activity_request::Activity::Type(kind.clone()),
        _ => unpause_activity_request::Activity::UnpauseAll(true),
    };
    Request::UnpauseActivity(Box::new(UnpauseActivityRequest {
        execution: Some(execution),
        identity: operation.identity.clone(),
        activity: Some(activity),
        reset_attempts: operation.reset_attempts,
        reset_heartbeat: operation.reset_heartbeat,
        jitter: operation.jitter,
        ..Default::default()
    }))
}

fn reset_activities(
    execution: WorkflowExecution,
    operation: &BatchOperationResetActivities,
) -> Request {
    use everlog_proto::api::batch::v1::batch_operation_reset_activities::Activity as Of;
    let activity = match &operation.activity {
        Some(Of::Type(kind)) => reset_activity_request::Activity::Type(kind.clone()),
        _ => reset_activity_request::Activity::MatchAll(true),
    };
    Request::ResetActivity(Box::new(ResetActivityRequest {
        execution: Some(execution),
        identity: operation.identity.clone(),
        activity: Some(activity),
        reset_heartbeat: operation.reset_heartbeat,
        keep_paused: operation.keep_paused,
        jitter: operation.jitter,
        restore_original_options: operation.restore_original_options,
        ..Default::default()
    }))
}

fn activity_options(
    execution: WorkflowExecution,
    operation: &BatchOperationUpdateActivityOptions,
) -> Request {
    use everlog_proto::api::batch::v1::batch_operation_update_activity_options::Activity as Of;
    let activity = match &operation.activity {
        Some(Of::Type(kind)) => update_activity_options_request::Activity::Type(kind.clone()),
        _ => update_activity_options_request::Activity::MatchAll(true),
    };
    Request::UpdateActivityOptions(Box::new(UpdateActivityOptionsRequest {
        execution: Some(execution),
        identity: operation.identity.clone(),
        activity: Some(activity),
        activity_options: operation.activity_options.clone(),
        update_mask: operation.update_mask.clone(),
        restore_original: operation.restore_original,
        ..Default::default()
    }))
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::batch::v1::BatchOperationTerminateNexusOperations;

    use super::*;
    use everlog_types::key::WorkflowKey;

    /// Temporal has no such batches to compare with.
    #[test]
    fn a_batch_of_nexus_operations_addresses_standalone_operations() {
        let request = |operation| {
            let request = Proto(StartBatchOperationRequest {
                operation: Some(operation),
                ..Default::default()
            });
            let work = Work {
                target: WorkflowKey::new(&"n".into(), "id").run("run"),
                since: Time::default(),
                since_run_id: String::new(),
                request: request.into(),
                request_id: "r".into(),
            };
            match work.entity_request() {
                Some(EntityRequest::Standalone(key, request)) if key.kind == Kind::Operation => {
                    request
                }
                other => panic!("{other:?}"),
            }
        };
        let terminate =
            BatchOperationTerminateNexusOperations { identity: "me".into(), reason: "why".into() };
        let terminate = request(Operation::TerminateNexusOperationsOperation(terminate));
        assert!(
            matches!(terminate, StandaloneRequest::Terminate(it) if it.identity == "me" && it.reason == "why")
        );
        let cancel = request(Operation::CancelNexusOperationsOperation(Default::default()));
        assert!(matches!(cancel, StandaloneRequest::Cancel(it) if it.request_id == "r"));
        let delete = request(Operation::DeleteNexusOperationsOperation(Default::default()));
        assert!(matches!(delete, StandaloneRequest::Delete { run_id } if run_id == "run"));
    }
}
