//! Update-with-start: updates the open run, or starts a run and updates that.
//!
//! The start and the admission of the update are in one log entry, so they are atomic
//! ([multioperation/api.go]).
//!
//! [multioperation/api.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/api/multioperation/api.go

use everlog_proto::api::{
    enums::v1::{
        UpdateWorkflowExecutionLifecycleStage as Stage, WorkflowExecutionStatus,
        WorkflowIdConflictPolicy,
    },
    workflowservice::v1::{StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest},
};
use everlog_state::{base::reject::Reject, workflow::execution::Execution};
use everlog_types::key::WorkflowKey;

use super::{admit, body_of, finish_transaction, id_of, is_known, stage_of, wait};
use crate::{
    base::context::DecisionContext,
    workflow::{
        decide::{
            start::{self, StartDecided},
            workflow_task,
        },
        reply::{Reply, Started, UpdateOutcome, UpdateReply},
        transaction::{NewRun, Transaction},
    },
};

/// The result of an update-with-start.
#[derive(Debug)]
pub enum WithStart<'a> {
    /// The update had already completed.
    Done(UpdateReply),
    Existing(Box<Transaction<'a>>),
    /// A new run, with the replies that are ready at once.
    New(Box<StartDecided<'a>>, Answers),
}

type Answers = Vec<(u64, Result<Reply, Reject>)>;

pub fn with_start<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &WorkflowKey,
    current: Option<Transaction<'a>>,
    call: u64,
    start: &StartWorkflowExecutionRequest,
    update: &UpdateWorkflowExecutionRequest,
    timeout_ms: u64,
) -> Result<WithStart<'a>, Reject> {
    let of_update = |reject| Reject::UpdateRejected { reject: Box::new(reject), started: false };
    let body = body_of(update).map_err(of_update)?;
    let id = id_of(body);
    if let Some(reply) = current.as_ref().and_then(|current| completed(&current.execution, update))
    {
        return Ok(WithStart::Done(reply));
    }

    let current = match current {
        Some(mut current) => {
            if uses_existing(&mut current, start, id) {
                admit(&mut current, body).map_err(of_update)?;
                let started = existing(&current.execution, WorkflowExecutionStatus::Running);
                wait::wait(
                    &mut current,
                    call,
                    id,
                    stage_of(update),
                    timeout_ms,
                    Some(Box::new(started)),
                );
                finish_transaction(&mut current);
                workflow_task::record_start_if_needed(&mut current);
                return Ok(WithStart::Existing(Box::new(current)));
            }
            Some(current)
        }
        None => None,
    };

    let mut decided = start::start(ctx, key, current, start)
        .map_err(|reject| Reject::StartRejected(Box::new(reject)))?;
    let (Some(new), Reply::Started(started)) = (decided.new.take(), &decided.reply) else {
        let why = Reject::Unavailable("Workflow was not started: StartDeduped".into());
        return Err(Reject::StartRejected(Box::new(why)));
    };

    let mut tx = Transaction::new(ctx, new.execution, new.leader_state);
    tx.records = new.records;
    admit(&mut tx, body).map_err(of_update)?;
    wait::wait(&mut tx, call, id, stage_of(update), timeout_ms, Some(Box::new(started.clone())));
    finish_transaction(&mut tx);

    decided.new = Some(NewRun {
        execution: tx.execution,
        leader_state: tx.leader_state,
        records: tx.records,
    });
    Ok(WithStart::New(Box::new(decided), tx.answers))
}

/// Whether the existing run gets the update: this request started it, it knows the update, or the
/// conflict policy is `UseExisting`.
fn uses_existing(
    current: &mut Transaction<'_>,
    start: &StartWorkflowExecutionRequest,
    update_id: &str,
) -> bool {
    super::restore(current);
    current.execution.is_running()
        && (current.execution.origin.request_id == start.request_id
            || is_known(current, update_id)
            || start.workflow_id_conflict_policy() == WorkflowIdConflictPolicy::UseExisting)
}

/// The reply to an update-with-start whose update this run has completed.
pub fn completed(
    execution: &Execution,
    update: &UpdateWorkflowExecutionRequest,
) -> Option<UpdateReply> {
    let id = id_of(update.request.as_ref()?);
    execution.updates.completed.contains_key(id).then(|| final_reply(execution, id))
}

/// The reply for an update that this run has completed, or has abandoned by closing.
pub fn final_reply(execution: &Execution, id: &str) -> UpdateReply {
    let (stage, outcome) = match execution.updates.completed.get(id) {
        Some(event_id) => (Stage::Completed, Some(UpdateOutcome::Event(*event_id))),
        None => wait::failed(),
    };
    UpdateReply {
        run_id: execution.run_id().to_owned(),
        stage,
        outcome,
        started: Some(Box::new(existing(execution, execution.status()))),
        is_linked: false,
        context: execution.updates.context(id),
    }
}

fn existing(execution: &Execution, status: WorkflowExecutionStatus) -> Started {
    Started {
        run_id: execution.run_id().to_owned(),
        // Only the caller that started the run gets the first run id.
        first_run_id: String::new(),
        started: false,
        status,
        attached_request_id: None,
        eager_task: None,
    }
}
