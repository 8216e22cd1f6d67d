//! Workflow start, signal-with-start and child start.
//!
//! A workflow id has at most one open run. If a run exists, the start is first deduplicated by
//! request id; then the conflict policy applies if the run is open, and the reuse policy if it is
//! closed ([startworkflow/api.go], [workflow_id_dedup.go]).
//!
//! [startworkflow/api.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/api/startworkflow/api.go
//! [workflow_id_dedup.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/api/workflow_id_dedup.go

use std::time::Duration;

use everlog_proto::api::{
    common::v1::{Link, WorkflowExecution},
    enums::v1::{
        ContinueAsNewInitiator, EventType, TaskQueueKind, WorkflowExecutionStatus,
        WorkflowIdConflictPolicy as Conflict, WorkflowIdReusePolicy as Reuse,
    },
    history::v1::{
        WorkflowExecutionOptionsUpdatedEventAttributes, WorkflowExecutionStartedEventAttributes,
        history_event::Attributes,
    },
    sdk::v1::UserMetadata,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        SignalWithStartWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
        StartWorkflowExecutionRequest,
    },
};
use everlog_state::{
    base::{codec::Proto, payload, reject::Reject},
    semaphore::{KEY_ATTRIBUTE, LIMIT_ATTRIBUTE},
    workflow::{
        execution::{Execution, begins_ahead, skipped_before},
        record::InternalRecord,
    },
};
use everlog_types::{
    key::{RunKey, WorkflowKey},
    mutant::{self, Mutant},
    time::{duration, proto_duration, set_duration},
};

use crate::{
    base::{context::DecisionContext, limits::Limits},
    schedule::cron,
    workflow::{
        SERVER_IDENTITY,
        decide::{retry, signal, terminate, time_skipping, workflow_task},
        leader_state::LeaderState,
        message::{Message, Outcome, StartChild},
        reply::{Reply, Started},
        transaction::{NewRun, Transaction},
        versioning::Override,
    },
};

/// The result of a start: the change to the existing run, and the new run. Either may be absent.
#[derive(Debug)]
pub struct StartDecided<'a> {
    pub current: Option<Transaction<'a>>,
    pub new: Option<NewRun>,
    pub reply: Reply,
}

pub fn start<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &WorkflowKey,
    current: Option<Transaction<'a>>,
    request: &StartWorkflowExecutionRequest,
) -> Result<StartDecided<'a>, Reject> {
    let (reuse, conflict) = policies(
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
        Conflict::Fail,
    );

    let Some(mut current) = current else {
        return Ok(create(ctx, key, None, request, None));
    };
    if let Some(repeated) = repeated(&current, &request.request_id) {
        let has_task = matches!(repeated, Reply::Started(Started { eager_task: Some(_), .. }));
        if let Some(task) = current.leader_state.started.as_mut().filter(|_| has_task) {
            task.is_sent_again = true;
        }
        let current = has_task.then_some(current);
        return Ok(StartDecided { current, new: None, reply: repeated });
    }
    if !current.execution.is_running() || mutant::is(Mutant::SecondOpenRun) {
        check_reuse(&current.execution, reuse)?;
        return Ok(create(ctx, key, Some(current), request, None));
    }

    match conflict {
        Conflict::UseExisting => {
            let attached = attach(&mut current, request)?;
            let reply = Reply::Started(Started {
                started: false,
                // Reported as running even while it is paused.
                status: WorkflowExecutionStatus::Running,
                attached_request_id: attached,
                ..started(&current.execution)
            });
            Ok(StartDecided { current: Some(current), new: None, reply })
        }
        Conflict::TerminateExisting => {
            check_interval(&current)?;
            Ok(create(ctx, key, Some(current), request, None))
        }
        _ => Err(already_running(&current.execution)),
    }
}

pub fn signal_with_start<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &WorkflowKey,
    current: Option<Transaction<'a>>,
    request: &SignalWithStartWorkflowExecutionRequest,
) -> Result<StartDecided<'a>, Reject> {
    let (reuse, conflict) = policies(
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
        Conflict::UseExisting,
    );
    let (start, signal) = split(request);
    let Some(mut current) = current else {
        return Ok(create(ctx, key, None, &start, Some(&signal)));
    };

    if current.execution.is_running() {
        match conflict {
            // A duplicate request must not terminate the run that it started.
            Conflict::TerminateExisting if !signal::is_repeated(&current, &signal.request_id) => {
                check_interval(&current)?;
                return Ok(create(ctx, key, Some(current), &start, Some(&signal)));
            }
            Conflict::Fail => {
                return match repeated(&current, &request.request_id) {
                    Some(reply) => Ok(StartDecided { current: None, new: None, reply }),
                    None => Err(already_running(&current.execution)),
                };
            }
            _ => {}
        }

        let reply = signaled_already(&current.execution);
        if signal::is_repeated(&current, &signal.request_id) {
            return Ok(StartDecided { current: None, new: None, reply });
        }

        signal::check_capacity(&current)?;
        signal::add(&mut current, &signal, None);
        // Unlike a plain signal, it ends any backoff before the first task.
        workflow_task::schedule_even_backing_off(&mut current);
        return Ok(StartDecided { current: Some(current), new: None, reply });
    }

    // A duplicate request must not start a second run after the first has closed.
    if signal::is_repeated(&current, &signal.request_id)
        && signal::has_received(
            &current.execution,
            &signal.request_id,
            &signal.signal_name,
            signal.input.as_ref(),
        )
    {
        let reply = signaled_already(&current.execution);
        return Ok(StartDecided { current: None, new: None, reply });
    }

    check_reuse(&current.execution, reuse)?;
    Ok(create(ctx, key, Some(current), &start, Some(&signal)))
}

/// Creates a child run without a workflow task. That is scheduled once the parent has recorded the
/// start.
pub fn start_child<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &WorkflowKey,
    current: Option<Transaction<'a>>,
    message: &Message,
    start: &StartChild,
) -> Result<StartDecided<'a>, Reject> {
    let request = &start.request;
    let (reuse, conflict) = policies(
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
        Conflict::Fail,
    );
    let fresh = after(current.as_ref(), key.run(&start.run_id));

    let mut replaced = match current {
        Some(current) if !current.execution.is_running() => {
            check_reuse(&current.execution, reuse)?;
            None
        }
        Some(current) if conflict == Conflict::TerminateExisting => {
            check_interval(&current)?;
            Some(current)
        }
        Some(current) => return Err(already_running(&current.execution)),
        None => None,
    };
    if let Some(old) = &mut replaced {
        end_replaced(old, &start.run_id);
    }

    let parent = WorkflowExecution {
        workflow_id: message.from.workflow.workflow_id.to_string(),
        run_id: message.from.run_id.to_string(),
    };
    let mut attributes = WorkflowExecutionStartedEventAttributes {
        parent_workflow_namespace: message.from_namespace.clone(),
        parent_workflow_namespace_id: message.from.workflow.namespace_id.to_string(),
        parent_workflow_execution: Some(parent),
        parent_initiated_event_id: start.initiated_event_id,
        root_workflow_execution: Some(start.root.0.clone()),
        ..attributes(ctx, key, &start.run_id, request, false)
    };
    start.inherited.put(&mut attributes);
    attributes.time_skipping_state_propagation = time_skipping::clock_ahead_by(start.skipped);
    if let Some(target) =
        request.time_skipping_state_propagation.and_then(|it| it.fast_forward_target_time)
    {
        let state = attributes.time_skipping_state_propagation.get_or_insert_default();
        state.fast_forward_target_time = Some(target);
    }

    let metadata = request.user_metadata.clone();
    let mut tx = open(ctx, fresh, attributes, request.request_id.clone(), metadata, Vec::new());
    tx.record(InternalRecord::AwaitsRelease(true));

    let reply = Reply::Message(Outcome::Started { run_id: start.run_id.clone() });
    Ok(StartDecided { current: replaced, new: Some(close(tx)), reply })
}

/// The effective policies. The deprecated reuse policy `TerminateIfRunning` maps to a conflict
/// policy.
fn policies(reuse: Reuse, conflict: Conflict, default: Conflict) -> (Reuse, Conflict) {
    #[allow(deprecated)]
    if reuse == Reuse::TerminateIfRunning {
        return (Reuse::AllowDuplicate, Conflict::TerminateExisting);
    }
    let reuse = if reuse == Reuse::Unspecified { Reuse::AllowDuplicate } else { reuse };
    let conflict = if conflict == Conflict::Unspecified { default } else { conflict };
    (reuse, conflict)
}

/// The reply to a duplicate of a request that started, or was attached to, the current run.
fn repeated(current: &Transaction<'_>, request_id: &str) -> Option<Reply> {
    let execution = &current.execution;
    if execution.origin.request_id == request_id {
        let mut reply = started(execution);
        let first = current
            .leader_state
            .started
            .as_ref()
            .filter(|task| task.attempt == 1 && task.started_event_id == 3);
        if first.is_some_and(|task| task.request_id == request_id) {
            reply.eager_task = Some(workflow_task::started_reply(current));
        }
        return Some(Reply::Started(reply));
    }
    attached_to(execution, request_id)
}

/// The reply to a duplicate of a request that started, or was attached to, an earlier run.
pub fn repeated_of(execution: &Execution, request_id: &str) -> Option<Reply> {
    if execution.origin.request_id == request_id {
        return Some(Reply::Started(started(execution)));
    }
    attached_to(execution, request_id)
}

/// The reply to a signal-with-start that signaled this existing run.
pub fn signaled_already(execution: &Execution) -> Reply {
    Reply::Started(Started { started: false, ..started(execution) })
}

fn attached_to(execution: &Execution, request_id: &str) -> Option<Reply> {
    let attached = execution.requests.attached.get(request_id)?;
    if attached.event_type != EventType::WorkflowExecutionOptionsUpdated as i32 {
        return None;
    }

    let attached_request_id = Some(request_id.to_owned());
    Some(Reply::Started(Started { started: false, attached_request_id, ..started(execution) }))
}

fn started(execution: &Execution) -> Started {
    Started {
        run_id: execution.run_id().to_owned(),
        first_run_id: execution.start.first_execution_run_id.clone(),
        started: true,
        status: execution.status(),
        attached_request_id: None,
        eager_task: None,
    }
}

fn already_running(execution: &Execution) -> Reject {
    let message = format!(
        "Workflow execution is already running. WorkflowId: {}, RunId: {}.",
        execution.workflow_id(),
        execution.run_id()
    );
    already_started(execution, message)
}

fn already_started(execution: &Execution, message: String) -> Reject {
    Reject::AlreadyStarted {
        message,
        start_request_id: execution.origin.request_id.clone(),
        run_id: execution.run_id().to_owned(),
        first_run_id: execution.start.first_execution_run_id.clone(),
    }
}

fn check_reuse(execution: &Execution, reuse: Reuse) -> Result<(), Reject> {
    let failed = matches!(
        execution.status(),
        WorkflowExecutionStatus::Failed
            | WorkflowExecutionStatus::Canceled
            | WorkflowExecutionStatus::Terminated
            | WorkflowExecutionStatus::TimedOut
    );
    let (how, policy) = match reuse {
        Reuse::AllowDuplicateFailedOnly if !failed => {
            ("finished successfully", "allow duplicate workflow Id if last run failed")
        }
        Reuse::RejectDuplicate => ("finished", "reject duplicate workflow Id"),
        _ => return Ok(()),
    };

    let message = format!(
        "Workflow execution already {how}. WorkflowId: {}, RunId: {}. Workflow Id reuse policy: {policy}.",
        execution.workflow_id(),
        execution.run_id()
    );
    Err(already_started(execution, message))
}

/// Rejects a start that would replace a run too soon after it began, because each run would do
/// wasted work.
fn check_interval(current: &Transaction<'_>) -> Result<(), Reject> {
    let age = current.now().since(current.execution.start_time);
    if age < current.ctx.limits.workflow_id_reuse_interval_min.unwrap_or_default() {
        return Err(Reject::BusyWorkflow(format!(
            "Too many starts for workflow {}. Time since last start: {} ms",
            current.execution.workflow_id(),
            age.as_millis()
        )));
    }
    Ok(())
}

/// Applies `on_conflict_options` to the running workflow. Returns the attached request id, if any.
fn attach(
    current: &mut Transaction<'_>,
    request: &StartWorkflowExecutionRequest,
) -> Result<Option<String>, Reject> {
    let Some(options) = &request.on_conflict_options else { return Ok(None) };
    if !options.attach_request_id && !options.attach_completion_callbacks && !options.attach_links {
        return Ok(None);
    }

    let request_id =
        if options.attach_request_id { request.request_id.clone() } else { String::new() };
    let callbacks = if options.attach_completion_callbacks {
        request.completion_callbacks.clone()
    } else {
        Vec::new()
    };
    super::callback::check_capacity(current, &callbacks)?;
    super::history_limit::check_capacity(current)?;

    let links = if options.attach_links { request.links.clone() } else { Vec::new() };
    let attributes = Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(
        WorkflowExecutionOptionsUpdatedEventAttributes {
            attached_request_id: request_id.clone(),
            attached_completion_callbacks: callbacks,
            ..Default::default()
        },
    );
    current.ignorable_event(attributes, links);
    Ok((!request_id.is_empty()).then_some(request_id))
}

/// Creates a run, and terminates the previous one if it is open.
fn create<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &WorkflowKey,
    previous: Option<Transaction<'a>>,
    request: &StartWorkflowExecutionRequest,
    signal: Option<&SignalWorkflowExecutionRequest>,
) -> StartDecided<'a> {
    let run_id = ctx.run_id();
    let fresh = after(previous.as_ref(), key.run(&run_id));

    let mut replaced =
        previous.filter(|old| old.execution.is_running() && !mutant::is(Mutant::SecondOpenRun));
    if let Some(old) = &mut replaced {
        end_replaced(old, &run_id);
    }

    let backoff = first_backoff(ctx, request);
    let eager = request.request_eager_execution
        && ctx.limits.eager_workflow_start
        && backoff.is_zero()
        && !request.search_attributes.as_ref().is_some_and(|all| {
            [KEY_ATTRIBUTE, LIMIT_ATTRIBUTE]
                .iter()
                .any(|name| all.indexed_fields.contains_key(*name))
        })
        && signal.is_none();

    let attributes = attributes(ctx, key, &run_id, request, eager);
    let mut tx = open(
        ctx,
        fresh,
        attributes,
        request.request_id.clone(),
        request.user_metadata.clone(),
        request.links.clone(),
    );
    if let Some(signal) = signal {
        signal::add(&mut tx, signal, None);
    }
    if signal.is_none() || backoff.is_zero() {
        workflow_task::schedule_if_needed(&mut tx);
    }

    let mut reply = Started { status: WorkflowExecutionStatus::Running, ..started(&tx.execution) };
    if eager {
        reply.eager_task =
            Some(workflow_task::start_eagerly(&mut tx, &request.identity, &request.request_id));
        workflow_task::record_start(&mut tx);
    }
    StartDecided { current: replaced, new: Some(close(tx)), reply: Reply::Started(reply) }
}

fn end_replaced(old: &mut Transaction<'_>, new_run_id: &str) {
    let reason = "TerminateIfRunning WorkflowIdReusePolicy";
    let details = payload::text(&format!("terminated by new runID: {new_run_id}"));
    terminate::end(old, reason, Some(details), SERVER_IDENTITY, Vec::new());
}

/// The state before the first event of the run that follows `previous`.
pub fn after(previous: Option<&Transaction<'_>>, key: RunKey) -> Execution {
    let task_id_offset = previous.map_or(0, |previous| previous.execution.next_task_id_offset());
    Execution { task_id_offset, ..Execution::fresh(key) }
}

/// Creates a run: its first event, and its first workflow task unless that has a backoff.
pub fn begin(
    ctx: &DecisionContext<'_>,
    fresh: Execution,
    attributes: WorkflowExecutionStartedEventAttributes,
    create_request_id: String,
    links: Vec<Link>,
) -> NewRun {
    let mut tx = open(ctx, fresh, attributes, create_request_id, None, links);
    workflow_task::schedule_if_needed(&mut tx);
    close(tx)
}

fn open<'a>(
    ctx: &'a DecisionContext<'a>,
    fresh: Execution,
    attributes: WorkflowExecutionStartedEventAttributes,
    create_request_id: String,
    user_metadata: Option<UserMetadata>,
    links: Vec<Link>,
) -> Transaction<'a> {
    let mut tx = Transaction::new(ctx, fresh, LeaderState::default());
    let ahead =
        if begins_ahead(&attributes) { skipped_before(&attributes) } else { Duration::ZERO };
    let started = Attributes::WorkflowExecutionStartedEventAttributes(attributes);
    tx.full_event(ctx.now + ahead, started, user_metadata.clone(), links);
    tx.record(InternalRecord::Created {
        request_id: create_request_id,
        user_metadata: user_metadata.map(Proto),
    });
    tx
}

fn close(mut tx: Transaction<'_>) -> NewRun {
    time_skipping::finish_transaction(&mut tx);
    NewRun { execution: tx.execution, leader_state: tx.leader_state, records: tx.records }
}

fn attributes(
    ctx: &DecisionContext<'_>,
    key: &WorkflowKey,
    run_id: &str,
    request: &StartWorkflowExecutionRequest,
    eager: bool,
) -> WorkflowExecutionStartedEventAttributes {
    let execution_timeout = set_duration(request.workflow_execution_timeout.as_ref());
    let run_timeout = duration(request.workflow_run_timeout.as_ref());
    let run_timeout = match execution_timeout {
        Some(all) if run_timeout.is_zero() || run_timeout > all => all,
        _ => run_timeout,
    };
    let backoff = first_backoff(ctx, request);
    let timeout = duration(request.workflow_task_timeout.as_ref());
    let name = request.task_queue.as_ref().map_or("", |queue| &queue.name);

    WorkflowExecutionStartedEventAttributes {
        workflow_type: request.workflow_type.clone(),
        task_queue: Some(TaskQueue {
            name: name.to_owned(),
            kind: TaskQueueKind::Normal as i32,
            normal_name: request
                .task_queue
                .as_ref()
                .map(|queue| queue.normal_name.clone())
                .unwrap_or_default(),
        }),
        input: request.input.clone(),
        // An explicit zero is preserved, and means no timeout.
        workflow_execution_timeout: request.workflow_execution_timeout,
        workflow_run_timeout: (request.workflow_run_timeout.is_some()
            || execution_timeout.is_some())
        .then(|| proto_duration(run_timeout)),
        workflow_task_timeout: Some(proto_duration(task_timeout(timeout, run_timeout, ctx.limits))),
        continued_failure: request.continued_failure.clone(),
        last_completion_result: request.last_completion_result.clone(),
        original_execution_run_id: run_id.to_owned(),
        identity: request.identity.clone(),
        first_execution_run_id: run_id.to_owned(),
        retry_policy: request
            .retry_policy
            .as_ref()
            .map(|policy| retry::with_defaults(Some(policy), &ctx.limits.workflow_retry)),
        attempt: 1,
        workflow_execution_expiration_time: execution_timeout
            .map(|timeout| (ctx.now + timeout + backoff).proto()),
        cron_schedule: request.cron_schedule.clone(),
        initiator: if request.cron_schedule.is_empty() {
            ContinueAsNewInitiator::Unspecified
        } else {
            ContinueAsNewInitiator::CronSchedule
        } as i32,
        first_workflow_task_backoff: Some(proto_duration(backoff)),
        memo: request.memo.clone().filter(|memo| !memo.fields.is_empty()),
        search_attributes: request
            .search_attributes
            .clone()
            .filter(|fields| !fields.indexed_fields.is_empty()),
        header: request.header.clone(),
        workflow_id: key.workflow_id.to_string(),
        completion_callbacks: request.completion_callbacks.clone(),
        priority: request.priority.clone(),
        propagated_nexus_serialization_context: request
            .propagated_nexus_serialization_context
            .clone(),
        eager_execution_accepted: eager,
        versioning_override: Override::from_api(request.versioning_override.as_ref())
            .map(|manual_override| manual_override.api()),
        time_skipping_config: request.time_skipping_config.clone(),
        ..Default::default()
    }
}

/// The backoff of the first workflow task: the start delay, or the time until the first cron run.
fn first_backoff(ctx: &DecisionContext<'_>, request: &StartWorkflowExecutionRequest) -> Duration {
    match set_duration(request.workflow_start_delay.as_ref()) {
        Some(delay) => delay,
        None => cron::backoff(&request.cron_schedule, ctx.now, ctx.now).unwrap_or_default(),
    }
}

/// The workflow task timeout: the default if unset, capped at the maximum and at the run timeout.
pub fn task_timeout(requested: Duration, run_timeout: Duration, limits: &Limits) -> Duration {
    let timeout = if requested.is_zero() { limits.workflow_task_timeout } else { requested };
    let timeout = timeout.min(limits.workflow_task_timeout_max);
    if run_timeout.is_zero() { timeout } else { timeout.min(run_timeout) }
}

fn split(
    request: &SignalWithStartWorkflowExecutionRequest,
) -> (StartWorkflowExecutionRequest, SignalWorkflowExecutionRequest) {
    let r = request.clone();
    let signal = SignalWorkflowExecutionRequest {
        namespace: r.namespace.clone(),
        signal_name: r.signal_name,
        input: r.signal_input,
        identity: r.identity.clone(),
        request_id: r.request_id.clone(),
        header: r.header.clone(),
        links: r.links.clone(),
        ..Default::default()
    };

    let start = StartWorkflowExecutionRequest {
        namespace: r.namespace,
        workflow_id: r.workflow_id,
        workflow_type: r.workflow_type,
        task_queue: r.task_queue,
        input: r.input,
        workflow_execution_timeout: r.workflow_execution_timeout,
        workflow_run_timeout: r.workflow_run_timeout,
        workflow_task_timeout: r.workflow_task_timeout,
        identity: r.identity,
        request_id: r.request_id,
        retry_policy: r.retry_policy,
        cron_schedule: r.cron_schedule,
        memo: r.memo,
        search_attributes: r.search_attributes,
        header: r.header,
        workflow_start_delay: r.workflow_start_delay,
        user_metadata: r.user_metadata,
        links: r.links,
        versioning_override: r.versioning_override,
        priority: r.priority,
        time_skipping_config: r.time_skipping_config,
        ..Default::default()
    };
    (start, signal)
}
