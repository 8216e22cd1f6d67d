//! Successor runs: [continue-as-new], workflow retries and cron schedules.
//!
//! The old run's last event and the new run's first event are in one log entry, so the chain never
//! breaks.
//!
//! [continue-as-new]: https://docs.temporal.io/workflow-execution/continue-as-new

use std::time::Duration;

use everlog_proto::api::{
    command::v1::{Command, ContinueAsNewWorkflowExecutionCommandAttributes},
    common::v1::{Payloads, WorkflowType},
    enums::v1::{ContinueAsNewInitiator, TaskQueueKind, WorkflowTaskFailedCause as Cause},
    failure::v1::Failure,
    history::v1::{
        WorkflowExecutionContinuedAsNewEventAttributes, WorkflowExecutionStartedEventAttributes,
        history_event::Attributes,
    },
    taskqueue::v1::TaskQueue,
    workflow::v1::{ResetPointInfo, ResetPoints},
};
use everlog_state::workflow::execution::Execution;
use everlog_types::time::{self, Time, duration, proto_duration, set_duration};
use prost::Message;

use crate::{
    schedule::cron,
    workflow::{
        decide::{BadCommand, attributes, claim, retry, start, terminate, time_skipping, validate},
        transaction::Transaction,
    },
};

pub fn by_command(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &ContinueAsNewWorkflowExecutionCommandAttributes,
    completed_event_id: i64,
    rejected_attributes: Option<&str>,
) -> Result<(), BadCommand> {
    let next = validated(tx, a, rejected_attributes)?;
    let new_run_id = tx.ctx.run_id();
    let backoff = next.backoff;

    let attributes = WorkflowExecutionContinuedAsNewEventAttributes {
        new_execution_run_id: new_run_id.clone(),
        workflow_type: Some(next.workflow_type.clone()),
        task_queue: Some(next.task_queue.clone()),
        input: a.input.clone(),
        workflow_run_timeout: Some(proto_duration(next.run_timeout)),
        workflow_task_timeout: Some(proto_duration(next.task_timeout)),
        workflow_task_completed_event_id: completed_event_id,
        backoff_start_interval: a.backoff_start_interval,
        initiator: a.initiator,
        #[allow(deprecated, reason = "Temporal still writes it")]
        inherit_build_id: a.inherit_build_id,
        #[allow(deprecated, reason = "Temporal still writes it")]
        failure: a.failure.clone(),
        last_completion_result: a.last_completion_result.clone(),
        header: a.header.clone(),
        memo: a.memo.clone(),
        search_attributes: a.search_attributes.clone(),
        ..Default::default()
    };

    let retry_policy = a
        .retry_policy
        .as_ref()
        .map(|policy| retry::with_defaults(Some(policy), &tx.ctx.limits.workflow_retry));
    let started = WorkflowExecutionStartedEventAttributes {
        workflow_type: Some(next.workflow_type),
        task_queue: Some(next.task_queue),
        input: a.input.clone(),
        workflow_run_timeout: Some(proto_duration(next.run_timeout)),
        workflow_task_timeout: Some(proto_duration(next.task_timeout)),
        initiator: initiator(a) as i32,
        continued_failure: a.failure.clone(),
        last_completion_result: a.last_completion_result.clone(),
        // The successor does not inherit fields that the command omits.
        retry_policy,
        attempt: 1,
        header: a.header.clone(),
        memo: a.memo.clone(),
        search_attributes: a.search_attributes.clone(),
        cron_schedule: a.cron_schedule.clone(),
        priority: tx.execution.start.priority.clone(),
        ..Default::default()
    };
    let mut started = inherited(tx, started);
    put_versions(tx, a, &mut started);

    tx.full_event(
        tx.now(),
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(attributes),
        command.user_metadata.clone(),
        Vec::new(),
    );
    begin(tx, new_run_id, started, backoff);
    claim::transfer(tx);
    terminate::closed(tx);
    Ok(())
}

/// Lets the successor inherit this run's deployment version, if that version has the successor's
/// task queue.
fn put_versions(
    tx: &Transaction<'_>,
    a: &ContinueAsNewWorkflowExecutionCommandAttributes,
    started: &mut WorkflowExecutionStartedEventAttributes,
) {
    let queue = started.task_queue.as_ref().map_or("", |queue| &queue.name);
    if !tx.passes_version_to(queue) {
        return;
    }

    let versioning = &tx.execution.versioning;
    let upgrades = a.initial_versioning_behavior != 0;
    let inherited = versioning.inherited();
    let inherited = if upgrades { inherited.upgrading(versioning.revision) } else { inherited };
    inherited.put(started);

    if inherited.pinned.is_some() {
        started.declined_target_version_upgrade = versioning.declined_by_successor();
    }
    if upgrades && let Some(info) = &mut started.inherited_auto_upgrade_info {
        info.continue_as_new_initial_versioning_behavior = a.initial_versioning_behavior;
    }
}

/// Starts the retry of a failed or timed-out run and returns its run id. The caller writes the old
/// run's close event.
pub fn retry(tx: &mut Transaction<'_>, after: Duration, failure: Failure) -> String {
    let new_run_id = tx.ctx.run_id();
    let old = &tx.execution;
    let mut started = WorkflowExecutionStartedEventAttributes {
        initiator: ContinueAsNewInitiator::Retry as i32,
        continued_failure: Some(failure),
        last_completion_result: old.start.last_completion_result.clone(),
        attempt: old.start.attempt + 1,
        ..inherited(tx, repeated_start(old))
    };

    old.versioning.put_for_retry(&old.start, &mut started);
    begin(tx, new_run_id.clone(), started, after);
    new_run_id
}

/// Starts the next cron run and returns its run id, or an empty string if there is no schedule. The
/// caller writes the old run's close event.
pub fn cron(
    tx: &mut Transaction<'_>,
    result: Option<Payloads>,
    failure: Option<Failure>,
) -> String {
    let old = &tx.execution;
    let Some(backoff) = cron::backoff(&old.start.cron_schedule, old.execution_time, tx.now())
    else {
        return String::new();
    };

    let new_run_id = tx.ctx.run_id();
    let failed = failure.is_some();
    let started = WorkflowExecutionStartedEventAttributes {
        initiator: ContinueAsNewInitiator::CronSchedule as i32,
        continued_failure: failure,
        last_completion_result: if failed {
            old.start.last_completion_result.clone()
        } else {
            result
        },
        attempt: 1,
        completion_callbacks: Vec::new(),
        versioning_override: old.versioning.inherited().manual_override.map(|pinned| pinned.api()),
        ..inherited(tx, repeated_start(old))
    };

    begin(tx, new_run_id.clone(), started, backoff);
    new_run_id
}

/// The start attributes of a run that repeats `old`: those with which `old` began, without its
/// later changes.
fn repeated_start(old: &Execution) -> WorkflowExecutionStartedEventAttributes {
    WorkflowExecutionStartedEventAttributes {
        workflow_type: old.start.workflow_type.clone(),
        task_queue: old.start.task_queue.clone(),
        input: old.start.input.clone(),
        workflow_run_timeout: old.start.workflow_run_timeout,
        workflow_task_timeout: old.start.workflow_task_timeout,
        retry_policy: old.start.retry_policy.clone(),
        header: old.start.header.clone(),
        memo: old.start.memo.clone(),
        search_attributes: old.start.search_attributes.clone(),
        priority: old.origin.priority.as_ref().map(|priority| priority.0.clone()),
        cron_schedule: old.start.cron_schedule.clone(),
        ..Default::default()
    }
}

fn initiator(a: &ContinueAsNewWorkflowExecutionCommandAttributes) -> ContinueAsNewInitiator {
    match a.initiator() {
        ContinueAsNewInitiator::Unspecified => ContinueAsNewInitiator::Workflow,
        initiator => initiator,
    }
}

/// Adds the attributes that every run of a chain inherits from its predecessor.
fn inherited(
    tx: &Transaction<'_>,
    own: WorkflowExecutionStartedEventAttributes,
) -> WorkflowExecutionStartedEventAttributes {
    let old = &tx.execution;
    WorkflowExecutionStartedEventAttributes {
        continued_execution_run_id: old.run_id().to_owned(),
        first_execution_run_id: old.start.first_execution_run_id.clone(),
        workflow_execution_timeout: old.start.workflow_execution_timeout,
        workflow_execution_expiration_time: old.start.workflow_execution_expiration_time,
        completion_callbacks: old
            .nexus
            .callbacks
            .iter()
            .filter(|callback| callback.update.is_none())
            .map(|callback| callback.callback.0.clone())
            .collect(),
        parent_workflow_namespace: old.start.parent_workflow_namespace.clone(),
        parent_workflow_namespace_id: old.start.parent_workflow_namespace_id.clone(),
        parent_workflow_execution: old.start.parent_workflow_execution.clone(),
        parent_initiated_event_id: old.start.parent_initiated_event_id,
        parent_initiated_event_version: old.start.parent_initiated_event_version,
        root_workflow_execution: old.start.root_workflow_execution.clone(),
        propagated_nexus_serialization_context: old
            .start
            .propagated_nexus_serialization_context
            .clone(),
        prev_auto_reset_points: Some(reset_points(tx)),
        workflow_id: old.workflow_id().to_owned(),
        ..own
    }
}

/// The successor's reset points. Those of earlier runs expire with their histories.
fn reset_points(tx: &Transaction<'_>) -> ResetPoints {
    let expire_time = Some((tx.now() + tx.ctx.limits.retention).proto());
    let points =
        tx.execution.builds.reset_points.iter().filter_map(|point| match &point.expire_time {
            Some(until) => (Time::from_proto(until) >= tx.now()).then(|| point.0.clone()),
            None => Some(ResetPointInfo { expire_time, ..point.0.clone() }),
        });
    ResetPoints { points: points.collect() }
}

/// The minimum delay of a run that follows a failed one, while its namespace is at the hard limit
/// of its quota.
const STORAGE_FULL_BACKOFF: Duration = Duration::from_secs(60 * 60);
/// While the disks are nearly full, a run that the server starts waits a second for each this many
/// bytes of its first event, and at most [`STORAGE_FULL_BACKOFF`].
const LOW_DISK_BYTES_PER_SECOND: u64 = 100;

/// The minimum delay of a run, for lack of space.
fn storage_backoff(
    tx: &Transaction<'_>,
    started: &WorkflowExecutionStartedEventAttributes,
) -> Duration {
    // Runs that time out need no worker to follow each other, and each stores its input again.
    if tx.ctx.limits.is_storage_full && started.continued_failure.is_some() {
        return STORAGE_FULL_BACKOFF;
    }
    if !tx.ctx.limits.is_low_on_disk {
        return Duration::ZERO;
    }
    let seconds = started.encoded_len() as u64 / LOW_DISK_BYTES_PER_SECOND;
    Duration::from_secs(seconds).min(STORAGE_FULL_BACKOFF)
}

fn begin(
    tx: &mut Transaction<'_>,
    new_run_id: String,
    mut started: WorkflowExecutionStartedEventAttributes,
    backoff: Duration,
) {
    let backoff = backoff.max(storage_backoff(tx, &started));

    // Enforce a minimum interval between runs, so that a tight loop cannot flood the log.
    let lifetime = tx.now().since(tx.execution.execution_time);
    let limits = tx.ctx.limits;
    let interval =
        limits.workflow_id_reuse_interval_min.unwrap_or(limits.continue_as_new_interval_min);
    let missing = interval.saturating_sub(lifetime);
    let backoff = backoff.max(missing);

    started.original_execution_run_id = new_run_id.clone();
    time_skipping::propagate(&tx.execution, &mut started);
    started.first_workflow_task_backoff = (!backoff.is_zero()).then(|| proto_duration(backoff));

    let create_request_id = tx.ctx.uuid();
    let links = tx.execution.origin.links.iter().map(|link| link.0.clone()).collect();
    let fresh = start::after(Some(tx), tx.execution.key().workflow.run(&new_run_id));
    let run = start::begin(tx.ctx, fresh, started, create_request_id, links);
    tx.successor = Some(Box::new(run));
}

struct NextRun {
    workflow_type: WorkflowType,
    task_queue: TaskQueue,
    run_timeout: Duration,
    task_timeout: Duration,
    backoff: Duration,
}

fn validated(
    tx: &Transaction<'_>,
    a: &ContinueAsNewWorkflowExecutionCommandAttributes,
    rejected_attributes: Option<&str>,
) -> Result<NextRun, BadCommand> {
    const ON: &str = "ContinueAsNewWorkflowExecutionCommand";
    let limits = tx.ctx.limits;
    let old = &tx.execution;
    let bad = |message: String| BadCommand::new(Cause::BadContinueAsNewAttributes, message);

    if let Some(why) = rejected_attributes {
        return Err(BadCommand::new(Cause::BadSearchAttributes, why));
    }

    let requested = a.workflow_type.as_ref().map_or("", |kind| &kind.name);
    let name = if requested.is_empty() { old.workflow_type() } else { requested };
    if name.len() > limits.id_bytes_max {
        return Err(bad(validate::too_long(
            "WorkflowType",
            "ContinueAsNewWorkflowExecution",
            name,
            limits,
        )));
    }

    let requested = a.task_queue.as_ref().map_or("", |queue| &queue.name);
    let queue = if requested.is_empty() { old.task_queue() } else { requested };
    let of = format!("WorkflowType={name} TaskQueue={}", validate::printed_queue(queue));
    if let Some(error) = validate::queue_error(queue, limits) {
        return Err(bad(format!("error validating {ON} TaskQueue: {error}. {of}")));
    }

    for (field, timeout) in [
        ("WorkflowRunTimeout", &a.workflow_run_timeout),
        ("WorkflowTaskTimeout", &a.workflow_task_timeout),
        ("BackoffStartInterval", &a.backoff_start_interval),
    ] {
        if let Some(error) = time::fault(timeout.as_ref()) {
            return Err(bad(format!("Invalid {field} on {ON}: {error}. {of}")));
        }
    }

    // Temporal does not validate the schedule: an invalid one has no next run.
    if a.cron_schedule.len() > cron::CRON_BYTES_MAX {
        return Err(bad(format!(
            "invalid CronSchedule on {ON}: {}. {of}",
            cron::CronError::TooLong
        )));
    }

    if a.input.as_ref().map_or(0, Message::encoded_len) > limits.blob_bytes_max {
        return Err(BadCommand::too_large(
            Cause::BadContinueAsNewAttributes,
            "ContinueAsNewWorkflowExecutionCommandAttributes. Input exceeds size limit.",
        ));
    }
    if a.memo.as_ref().map_or(0, Message::encoded_len) > limits.memo_bytes_max {
        return Err(BadCommand::too_large(
            Cause::BadContinueAsNewAttributes,
            "ContinueAsNewWorkflowExecutionCommandAttributes. Memo exceeds size limit.",
        ));
    }
    attributes::check_new(a.search_attributes.as_ref(), limits, Cause::BadContinueAsNewAttributes)?;

    if let Some(policy) = &a.retry_policy {
        let policy = retry::with_defaults(Some(policy), &limits.workflow_retry);
        retry::validate(&policy)
            .map_err(|why| bad(format!("invalid WorkflowRetryPolicy on {ON}: {why}. {of}")))?;
    }

    let execution_timeout = set_duration(old.start.workflow_execution_timeout.as_ref());
    let run_timeout = set_duration(a.workflow_run_timeout.as_ref())
        .unwrap_or_else(|| duration(old.start.workflow_run_timeout.as_ref()));
    let run_timeout = execution_timeout
        .map_or(run_timeout, |all| if run_timeout.is_zero() { all } else { run_timeout.min(all) });
    let task_timeout = set_duration(a.workflow_task_timeout.as_ref())
        .unwrap_or_else(|| duration(old.start.workflow_task_timeout.as_ref()));

    Ok(NextRun {
        workflow_type: WorkflowType { name: name.to_owned() },
        task_queue: TaskQueue {
            name: queue.to_owned(),
            kind: TaskQueueKind::Normal as i32,
            normal_name: String::new(),
        },
        run_timeout,
        task_timeout: start::task_timeout(task_timeout, run_timeout, limits),
        backoff: duration(a.backoff_start_interval.as_ref()),
    })
}
