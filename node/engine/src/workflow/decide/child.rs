//! The parent's side of child workflows: initiated, started, closed.
//!
//! A child starts in two phases. It is created without a workflow task, and is released only after
//! the parent has written ChildWorkflowExecutionStarted. So the parent never sees a child close
//! before it starts.
//!
//! When the parent closes, each child follows its [parent close policy].
//!
//! [parent close policy]: https://docs.temporal.io/parent-close-policy

#![allow(deprecated, reason = "workers still send these fields and expect to read them back")]

use everlog_proto::api::{
    command::v1::{Command, StartChildWorkflowExecutionCommandAttributes},
    common::v1::{RetryPolicy, WorkflowExecution, WorkflowType},
    enums::v1::{
        ParentClosePolicy, StartChildWorkflowExecutionFailedCause, TaskQueueKind,
        WorkflowIdReusePolicy, WorkflowTaskFailedCause as Cause,
    },
    history::v1::{
        ChildWorkflowExecutionCanceledEventAttributes,
        ChildWorkflowExecutionCompletedEventAttributes,
        ChildWorkflowExecutionFailedEventAttributes, ChildWorkflowExecutionStartedEventAttributes,
        ChildWorkflowExecutionTerminatedEventAttributes,
        ChildWorkflowExecutionTimedOutEventAttributes, HistoryEvent,
        StartChildWorkflowExecutionFailedEventAttributes,
        StartChildWorkflowExecutionInitiatedEventAttributes, history_event::Attributes,
    },
    taskqueue::v1::TaskQueue,
};
use everlog_state::workflow::{execution::Child, record::InternalRecord};
use everlog_types::time::{self, duration, proto_duration, set_duration};
use prost::Message as _;

use crate::{
    schedule::cron,
    workflow::{
        decide::{
            BadCommand, CompletedTask, activity, attributes, external::target, retry, start,
            time_skipping, validate, workflow_task,
        },
        message::{self, Message, Outcome},
        transaction::Transaction,
        versioning::{normalized_override, validate::check_fields},
    },
};

const CAUSE: Cause = Cause::BadStartChildExecutionAttributes;

pub fn start(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &StartChildWorkflowExecutionCommandAttributes,
    task: CompletedTask<'_>,
    rejected_attributes: Option<&str>,
) -> Result<(), BadCommand> {
    let (namespace, namespace_id) = target(tx, &a.namespace, task.namespaces, CAUSE)?;
    if let Some(why) = rejected_attributes {
        return Err(BadCommand::new(Cause::BadSearchAttributes, why));
    }
    let retry_policy = checked(tx, a, &namespace)?;

    let limits = tx.ctx.limits;
    let pending = tx.execution.children.len();
    if pending >= limits.pending_children_max {
        let message = format!(
            "the number of pending child workflow executions, {pending}, has reached the per-workflow limit of {}",
            limits.pending_children_max
        );
        return Err(BadCommand::new(Cause::PendingChildWorkflowsLimitExceeded, message));
    }

    let execution_timeout = set_duration(a.workflow_execution_timeout.as_ref());
    let run_timeout = duration(a.workflow_run_timeout.as_ref());
    let run_timeout = match execution_timeout {
        Some(all) if run_timeout.is_zero() || run_timeout > all => all,
        _ => run_timeout,
    };
    let task_timeout =
        start::task_timeout(duration(a.workflow_task_timeout.as_ref()), run_timeout, limits);
    let (time_skipping_config, time_skipping_state_propagation) =
        time_skipping::for_child(&tx.execution);
    let is_in_namespace = namespace == task.namespaces.own;
    let initiated = StartChildWorkflowExecutionInitiatedEventAttributes {
        time_skipping_config,
        time_skipping_state_propagation,
        namespace,
        namespace_id,
        workflow_id: a.workflow_id.clone(),
        workflow_type: a.workflow_type.clone(),
        task_queue: Some(task_queue(tx, a)),
        input: a.input.clone(),
        workflow_execution_timeout: a.workflow_execution_timeout,
        workflow_run_timeout: Some(proto_duration(run_timeout)),
        workflow_task_timeout: Some(proto_duration(task_timeout)),
        parent_close_policy: match a.parent_close_policy() {
            ParentClosePolicy::Unspecified => ParentClosePolicy::Terminate,
            policy => policy,
        } as i32,
        control: a.control.clone(),
        workflow_task_completed_event_id: task.completed_event_id,
        workflow_id_reuse_policy: match a.workflow_id_reuse_policy() {
            WorkflowIdReusePolicy::Unspecified => WorkflowIdReusePolicy::AllowDuplicate,
            policy => policy,
        } as i32,
        retry_policy,
        cron_schedule: a.cron_schedule.clone(),
        header: a.header.clone(),
        memo: a.memo.clone(),
        search_attributes: a.search_attributes.clone(),
        inherit_build_id: a.inherit_build_id,
        priority: a.priority.clone(),
        versioning_override: normalized_override(a.versioning_override.as_ref()),
    };

    let queue = initiated.task_queue.as_ref().map_or_else(String::new, |queue| queue.name.clone());
    let initiated_event_id = tx.full_event(
        tx.now(),
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(initiated),
        command.user_metadata.clone(),
        Vec::new(),
    );

    if tx.execution.versioning.is_versioned() && !(is_in_namespace && tx.passes_version_to(&queue))
    {
        tx.record(InternalRecord::ChildOutsideVersion { initiated_event_id });
    }
    Ok(())
}

/// Validates the command and returns its retry policy with defaults. The first error found is
/// reported.
fn checked(
    tx: &Transaction<'_>,
    a: &StartChildWorkflowExecutionCommandAttributes,
    ns: &str,
) -> Result<Option<RetryPolicy>, BadCommand> {
    let limits = tx.ctx.limits;
    let max = limits.id_bytes_max;
    let id = &a.workflow_id;
    let kind = a.workflow_type.as_ref().map_or("", |kind| &kind.name);
    let bad = |message: String| Err(BadCommand::new(CAUSE, message));
    let on = "StartChildWorkflowExecutionCommand";

    if id.is_empty() {
        return bad(format!(
            "Required field WorkflowId is not set on {on}. WorkflowType={kind} Namespace={ns}"
        ));
    }
    if kind.is_empty() {
        return bad(format!(
            "Required field WorkflowType is not set on {on}. WorkflowId={id} Namespace={ns}"
        ));
    }
    if id.len() > max {
        return bad(format!(
            "WorkflowId on {on} exceeds length limit. WorkflowId={id} Length={} Limit={max} \
             WorkflowType={kind} Namespace={ns}",
            id.len()
        ));
    }
    if kind.len() > max {
        return bad(format!(
            "WorkflowType on {on} exceeds length limit. WorkflowId={id} WorkflowType={kind} Length={} \
             Limit={max} Namespace={ns}",
            kind.len()
        ));
    }

    for (name, timeout) in [
        ("WorkflowExecutionTimeout", &a.workflow_execution_timeout),
        ("WorkflowRunTimeout", &a.workflow_run_timeout),
        ("WorkflowTaskTimeout", &a.workflow_task_timeout),
    ] {
        if let Some(error) = time::fault(timeout.as_ref()) {
            return bad(format!(
                "Invalid {name} on {on}: {error}. WorkflowId={id} WorkflowType={kind} Namespace={ns}"
            ));
        }
    }

    let policy = match &a.retry_policy {
        Some(policy) => Some(checked_policy(tx, a, policy, ns)?),
        None => None,
    };
    if !a.cron_schedule.is_empty()
        && let Err(error) = cron::check(&a.cron_schedule)
    {
        return bad(format!(
            "invalid CronSchedule on {on}: {}. WorkflowId={id} WorkflowType={kind} Namespace={ns}",
            cron::rejection(&error)
        ));
    }

    if let Some(error) = activity::priority_error(a.priority.as_ref()) {
        return bad(error.to_owned());
    }
    if let Some(Err(error)) = a.versioning_override.as_ref().map(check_fields) {
        return bad(error);
    }

    let queue = a.task_queue.as_ref().map_or("", |queue| &queue.name);
    if let Some(error) = validate::queue_error(queue, limits) {
        return bad(format!(
            "invalid TaskQueue on {on}: {error}. WorkflowId={id} WorkflowType={kind} Namespace={ns} TaskQueue={}",
            validate::printed_queue(queue)
        ));
    }

    let what = "StartChildWorkflowExecutionCommandAttributes. Input";
    validate::check_size(
        a.input.as_ref().map_or(0, |input| input.encoded_len()),
        limits,
        CAUSE,
        what,
    )?;
    if a.memo.as_ref().map_or(0, |memo| memo.encoded_len()) > limits.memo_bytes_max {
        let message = "StartChildWorkflowExecutionCommandAttributes.Memo exceeds size limit.";
        return Err(BadCommand::too_large(CAUSE, message));
    }
    attributes::check_new(a.search_attributes.as_ref(), limits, CAUSE)?;
    Ok(policy)
}

fn checked_policy(
    tx: &Transaction<'_>,
    a: &StartChildWorkflowExecutionCommandAttributes,
    policy: &RetryPolicy,
    namespace: &str,
) -> Result<RetryPolicy, BadCommand> {
    let policy = retry::with_defaults(Some(policy), &tx.ctx.limits.workflow_retry);
    let kind = a.workflow_type.as_ref().map_or("", |kind| &kind.name);
    retry::validate(&policy).map_err(|why| {
        let message = format!(
            "invalid WorkflowRetryPolicy on StartChildWorkflowExecutionCommand: {why}. WorkflowId={} \
             WorkflowType={kind} Namespace={namespace}",
            a.workflow_id
        );
        BadCommand::new(CAUSE, message)
    })?;
    Ok(policy)
}

fn task_queue(tx: &Transaction<'_>, a: &StartChildWorkflowExecutionCommandAttributes) -> TaskQueue {
    let requested = a.task_queue.as_ref().map_or("", |queue| &queue.name);
    let name = if requested.is_empty() { tx.execution.task_queue() } else { requested };
    TaskQueue {
        name: name.to_owned(),
        kind: TaskQueueKind::Normal as i32,
        normal_name: String::new(),
    }
}

/// Records that the child was created. Returns the message that releases it.
pub fn started(
    tx: &mut Transaction<'_>,
    initiated_event_id: i64,
    run_id: &str,
) -> Option<Box<Message>> {
    let child = tx.execution.children.get(&initiated_event_id)?.clone();
    let is_own = run_id == message::child_run_id(&tx.execution, initiated_event_id, &child);
    if !child.is_started() && tx.execution.is_running() && is_own {
        write_started(tx, initiated_event_id, &child, run_id);
        workflow_task::schedule_if_needed(tx);
    } else if is_own && starts_after_close(tx, &child) {
        tx.record(InternalRecord::ChildStarted { initiated_event_id, run_id: run_id.to_owned() });
    }

    let child = tx.execution.children.get(&initiated_event_id)?;
    child.is_started().then(|| Box::new(message::release(&tx.execution, initiated_event_id, child)))
}

/// Whether the parent has closed but must still start this abandoned child.
fn starts_after_close(tx: &Transaction<'_>, child: &Child) -> bool {
    !tx.execution.is_running()
        && !tx.execution.is_ended_by_reset()
        && child.policy() == ParentClosePolicy::Abandon
        && !child.is_started()
        && !child.close_policy_applied
}

fn write_started(tx: &mut Transaction<'_>, initiated_event_id: i64, child: &Child, run_id: &str) {
    let a = &child.initiated;
    tx.event(Attributes::ChildWorkflowExecutionStartedEventAttributes(
        ChildWorkflowExecutionStartedEventAttributes {
            namespace: a.namespace.clone(),
            namespace_id: a.namespace_id.clone(),
            initiated_event_id,
            workflow_execution: Some(WorkflowExecution {
                workflow_id: a.workflow_id.clone(),
                run_id: run_id.to_owned(),
            }),
            workflow_type: a.workflow_type.clone(),
            header: a.header.clone(),
        },
    ));
}

/// Records that the child failed permanently to start.
pub fn not_started(tx: &mut Transaction<'_>, initiated_event_id: i64, cause: i32) {
    let Some(child) = tx.execution.children.get(&initiated_event_id) else { return };
    if starts_after_close(tx, child) {
        return tx.record(InternalRecord::ChildNotified { initiated_event_id });
    }
    if child.is_started() || !tx.execution.is_running() {
        return;
    }

    let a = &child.initiated;
    let attributes = StartChildWorkflowExecutionFailedEventAttributes {
        namespace: a.namespace.clone(),
        namespace_id: a.namespace_id.clone(),
        workflow_id: a.workflow_id.clone(),
        workflow_type: a.workflow_type.clone(),
        cause,
        control: a.control.clone(),
        initiated_event_id,
        workflow_task_completed_event_id: 0,
    };
    tx.event(Attributes::StartChildWorkflowExecutionFailedEventAttributes(attributes));
    workflow_task::schedule_if_needed(tx);
}

pub const INVALID_OVERRIDE: i32 =
    StartChildWorkflowExecutionFailedCause::InvalidVersioningOverride as i32;
pub const ALREADY_EXISTS: i32 =
    StartChildWorkflowExecutionFailedCause::WorkflowAlreadyExists as i32;

/// Whether this child run belongs to the parent and may proceed.
pub fn is_known(tx: &Transaction<'_>, initiated_event_id: i64, run_id: &str) -> bool {
    tx.execution.children.get(&initiated_event_id).is_some_and(|child| {
        child.run_id == run_id
            && (tx.execution.is_running() || child.policy() == ParentClosePolicy::Abandon)
    })
}

/// Records that the last run of the child has closed.
pub fn closed(
    tx: &mut Transaction<'_>,
    initiated_event_id: i64,
    first_run_id: &str,
    last_run: &WorkflowExecution,
    event: &HistoryEvent,
) {
    let Some(child) = tx.execution.children.get(&initiated_event_id).cloned() else { return };
    let known = message::first_run_id(&tx.execution, initiated_event_id, &child);
    if !tx.execution.is_running() || known != first_run_id {
        return;
    }

    if !child.is_started() {
        write_started(tx, initiated_event_id, &child, first_run_id);
    }

    let started =
        tx.execution.children.get(&initiated_event_id).expect("a started child stays pending");
    let started_event_id = started.started_event_id;
    let Some(attributes) =
        close_attributes(&child, initiated_event_id, started_event_id, last_run, event)
    else {
        return;
    };
    tx.event(attributes);
    workflow_task::schedule_if_needed(tx);
}

/// Handles the reply of a child that may have closed before a reset or an import created this run.
pub fn checked_after_reset(tx: &mut Transaction<'_>, initiated_event_id: i64, outcome: &Outcome) {
    let child = tx.execution.children.get(&initiated_event_id);
    let Some(child) = child.filter(|child| child.may_have_closed).cloned() else { return };
    tx.record(InternalRecord::ChildChecked { initiated_event_id });

    match outcome {
        Outcome::Closed { child: last_run, event } => {
            closed(tx, initiated_event_id, &child.run_id, last_run, event);
        }
        // The child may just not be imported yet. It then reports its close itself.
        Outcome::Unknown if tx.execution.origin.is_imported => {}
        // The child's result was deleted with its history. It counts as terminated, like a child
        // deleted while running.
        Outcome::Unknown => {
            let workflow_id = child.initiated.workflow_id.clone();
            let last_run = WorkflowExecution { workflow_id, run_id: child.run_id.clone() };
            let attributes =
                Some(Attributes::WorkflowExecutionTerminatedEventAttributes(Default::default()));
            let event = HistoryEvent { attributes, ..Default::default() };
            closed(tx, initiated_event_id, &child.run_id, &last_run, &event);
        }
        _ => {}
    }
}

/// Converts the child's close event to the parent's event.
fn close_attributes(
    child: &Child,
    initiated_event_id: i64,
    started_event_id: i64,
    last_run: &WorkflowExecution,
    event: &HistoryEvent,
) -> Option<Attributes> {
    let namespace = child.initiated.namespace.clone();
    let namespace_id = child.initiated.namespace_id.clone();
    let workflow_execution = Some(last_run.clone());
    let workflow_type: Option<WorkflowType> = child.initiated.workflow_type.clone();

    Some(match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionCompletedEventAttributes(a) => {
            Attributes::ChildWorkflowExecutionCompletedEventAttributes(
                ChildWorkflowExecutionCompletedEventAttributes {
                    result: a.result.clone(),
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                },
            )
        }
        Attributes::WorkflowExecutionFailedEventAttributes(a) => {
            Attributes::ChildWorkflowExecutionFailedEventAttributes(
                ChildWorkflowExecutionFailedEventAttributes {
                    failure: a.failure.clone(),
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                    retry_state: a.retry_state,
                },
            )
        }
        Attributes::WorkflowExecutionCanceledEventAttributes(a) => {
            Attributes::ChildWorkflowExecutionCanceledEventAttributes(
                ChildWorkflowExecutionCanceledEventAttributes {
                    details: a.details.clone(),
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                },
            )
        }
        Attributes::WorkflowExecutionTimedOutEventAttributes(a) => {
            Attributes::ChildWorkflowExecutionTimedOutEventAttributes(
                ChildWorkflowExecutionTimedOutEventAttributes {
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                    retry_state: a.retry_state,
                },
            )
        }
        Attributes::WorkflowExecutionTerminatedEventAttributes(_) => {
            Attributes::ChildWorkflowExecutionTerminatedEventAttributes(
                ChildWorkflowExecutionTerminatedEventAttributes {
                    namespace,
                    namespace_id,
                    workflow_execution,
                    workflow_type,
                    initiated_event_id,
                    started_event_id,
                },
            )
        }
        _ => return None,
    })
}
