//! Workflow start and signal-with-start. Requests are validated and defaulted here, and decided by
//! the workflow.

use everlog_common::random;
use everlog_engine::{typed, workflow::reply::Started};
use everlog_proto::api::{
    common::v1::{Link, link},
    enums::v1::{EventType, WorkflowIdConflictPolicy as Conflict, WorkflowIdReusePolicy as Reuse},
    workflowservice::v1::{
        SignalWithStartWorkflowExecutionRequest, SignalWithStartWorkflowExecutionResponse,
        StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
    },
};
use everlog_types::key::WorkflowKey;
use tonic::Status;

use crate::{
    call::{CallResult, Scope, encode},
    checks::validate,
    methods::{
        callbacks, events,
        links::{event_link, request_link},
        search_attributes, time_skipping, workflow,
    },
    route::{Retry, to_leader},
};

pub(crate) async fn start(
    mut scope: Scope,
    mut request: StartWorkflowExecutionRequest,
) -> CallResult {
    prepare_start(&scope, &mut request)?;
    if request.request_id.is_empty() {
        // Generate the request id before routing, so that retries are idempotent.
        request.request_id = random::uuid().to_string();
        scope.call.rewrite(&request);
    }
    if !request.request_eager_execution {
        scope.call.delivery_slot = None;
    }

    let key = &WorkflowKey::new(scope.namespace_id(), &request.workflow_id);
    let scope = &scope;
    let request = &request;
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &request.workflow_id,
        Retry::Safe,
        |shard| async move {
            let entity_request = typed::workflow::start(Box::new(request.clone()));
            let mut started = workflow::call_local(scope, shard, key, entity_request).await?;

            let eager = match started.eager_task.take() {
                Some(task) => Some(events::inline_workflow_task(&scope.call, task).await?),
                None => None,
            };
            let response = StartWorkflowExecutionResponse {
                link: Some(start_link(scope, &request.workflow_id, &started)),
                status: started.status as i32,
                run_id: started.run_id,
                first_execution_run_id: started.first_run_id,
                started: started.started,
                eager_workflow_task: None,
            };

            // The task is already encoded, so it is appended under its field number.
            const EAGER_WORKFLOW_TASK: u32 = 2;
            Ok(events::with_message(&response, EAGER_WORKFLOW_TASK, eager.as_deref()))
        },
    )
    .await
}

pub(crate) async fn signal_with_start(
    mut scope: Scope,
    mut request: SignalWithStartWorkflowExecutionRequest,
) -> CallResult {
    prepare_signal_with_start(&scope, &mut request)?;
    if request.request_id.is_empty() {
        request.request_id = random::uuid().to_string();
        scope.call.rewrite(&request);
    }

    let key = &WorkflowKey::new(scope.namespace_id(), &request.workflow_id);
    let scope = &scope;
    let request = &request;
    to_leader(
        &scope.call,
        scope.namespace_id(),
        &request.workflow_id,
        Retry::Safe,
        |shard| async move {
            let entity_request = typed::workflow::signal_with_start(Box::new(request.clone()));
            let started = workflow::call_local(scope, shard, key, entity_request).await?;

            let link = request_link(
                scope,
                &request.workflow_id,
                &started.run_id,
                &request.request_id,
                EventType::WorkflowExecutionSignaled,
            );
            Ok(encode(&SignalWithStartWorkflowExecutionResponse {
                run_id: started.run_id,
                first_execution_run_id: started.first_run_id,
                started: started.started,
                signal_link: Some(link),
            }))
        },
    )
    .await
}

/// Validates a start request and fills in defaults. The order of the checks must match Temporal's.
pub(crate) fn prepare_start(
    scope: &Scope,
    request: &mut StartWorkflowExecutionRequest,
) -> Result<(), Status> {
    let limits = &scope.limits;
    let api = &scope.call.shared.api(&scope.namespace.name);

    validate::new_workflow_id(&request.workflow_id, limits)?;
    validate::retry_policy(&mut request.retry_policy, limits)?;
    validate::start_delay(&request.cron_schedule, &mut request.workflow_start_delay)?;
    validate::cron(&request.cron_schedule)?;
    validate::workflow_type(request.workflow_type.as_ref(), limits)?;
    validate::serialization_context(
        request.propagated_nexus_serialization_context.as_ref(),
        limits,
    )?;
    validate::start_queue(&mut request.task_queue, limits)?;
    validate::timeout(&mut request.workflow_execution_timeout, "WorkflowExecutionTimeoutSeconds")?;
    validate::timeout(&mut request.workflow_run_timeout, "WorkflowRunTimeoutSeconds")?;
    validate::timeout(&mut request.workflow_task_timeout, "WorkflowTaskTimeoutSeconds")?;
    validate::request_id(&request.request_id, limits)?;

    validate::policies(request.workflow_id_reuse_policy(), request.workflow_id_conflict_policy())?;
    let (reuse, conflict) = default_policies(
        request.workflow_id_reuse_policy,
        request.workflow_id_conflict_policy,
        Conflict::Fail,
    );
    request.workflow_id_reuse_policy = reuse;
    request.workflow_id_conflict_policy = conflict;
    if let Some(options) = &request.on_conflict_options
        && options.attach_completion_callbacks
        && !options.attach_request_id
    {
        return Err(Status::invalid_argument(
            "attaching request ID is required for attaching completion callbacks",
        ));
    }

    search_attributes::check_new(scope, &mut request.search_attributes)?;
    validate::priority(request.priority.as_ref())?;
    callbacks::prepare(scope, &mut request.completion_callbacks, true)?;
    validate::links(&request.links, api)?;

    // Drop links that a callback already carries.
    let callback_links = request.completion_callbacks.iter().flat_map(|callback| &callback.links);
    let callback_links: Vec<_> = callback_links.cloned().collect();
    request.links.retain(|link| !callback_links.contains(link));

    validate::blob(request.input.as_ref(), limits)?;
    validate::memo(&mut request.memo, limits)?;
    if request.time_skipping_state_propagation.is_some() {
        return Err(crate::status::permission_denied(
            "Time skipping state propagation is reserved for internal Temporal services.",
        ));
    }
    time_skipping::check(scope, &mut request.time_skipping_config)
}

pub(crate) fn prepare_signal_with_start(
    scope: &Scope,
    request: &mut SignalWithStartWorkflowExecutionRequest,
) -> Result<(), Status> {
    let limits = &scope.limits;
    let api = &scope.call.shared.api(&scope.namespace.name);

    validate::new_workflow_id(&request.workflow_id, limits)?;
    if request.signal_name.is_empty() {
        return Err(Status::invalid_argument("signal not set"));
    }
    validate::allowed_length("signal name", &request.signal_name, limits)?;
    let kind = request.workflow_type.as_ref().map_or("", |kind| &kind.name);
    if kind.is_empty() {
        return Err(Status::invalid_argument("workflow type not set"));
    }
    validate::allowed_length("workflow type name", kind, limits)?;

    validate::start_queue(&mut request.task_queue, limits)?;
    validate::allowed_length("Request ID", &request.request_id, limits)?;
    validate::timeout(&mut request.workflow_execution_timeout, "WorkflowExecutionTimeoutSeconds")?;
    validate::timeout(&mut request.workflow_run_timeout, "WorkflowRunTimeoutSeconds")?;
    validate::timeout(&mut request.workflow_task_timeout, "WorkflowTaskTimeoutSeconds")?;
    validate::retry_policy(&mut request.retry_policy, limits)?;
    validate::start_delay(&request.cron_schedule, &mut request.workflow_start_delay)?;

    validate::policies(request.workflow_id_reuse_policy(), request.workflow_id_conflict_policy())?;
    if request.workflow_id_conflict_policy() == Conflict::Fail {
        return Err(Status::invalid_argument(
            "Invalid WorkflowIDConflictPolicy: WORKFLOW_ID_CONFLICT_POLICY_FAIL is not supported for this \
             operation.",
        ));
    }
    let (reuse, conflict) = default_policies(
        request.workflow_id_reuse_policy,
        request.workflow_id_conflict_policy,
        Conflict::UseExisting,
    );
    request.workflow_id_reuse_policy = reuse;
    request.workflow_id_conflict_policy = conflict;

    validate::cron(&request.cron_schedule)?;
    search_attributes::check_new(scope, &mut request.search_attributes)?;
    validate::priority(request.priority.as_ref())?;
    validate::links(&request.links, api)?;
    validate::blob(request.signal_input.as_ref(), limits)?;
    validate::blob(request.input.as_ref(), limits)?;
    validate::memo(&mut request.memo, limits)?;
    time_skipping::check(scope, &mut request.time_skipping_config)
}

/// Fills in the default id policies. The deprecated `TerminateIfRunning` implies a conflict policy,
/// so that stays unset.
#[allow(deprecated)]
fn default_policies(reuse: i32, conflict: i32, default: Conflict) -> (i32, i32) {
    let reuse =
        if reuse == Reuse::Unspecified as i32 { Reuse::AllowDuplicate as i32 } else { reuse };
    let is_unset =
        conflict == Conflict::Unspecified as i32 && reuse != Reuse::TerminateIfRunning as i32;
    (reuse, if is_unset { default as i32 } else { conflict })
}

/// Returns a link to the Started event, or to the request if it was attached to an existing run.
pub(crate) fn start_link(scope: &Scope, workflow_id: &str, started: &Started) -> Link {
    match &started.attached_request_id {
        Some(request_id) => request_link(
            scope,
            workflow_id,
            &started.run_id,
            request_id,
            EventType::WorkflowExecutionOptionsUpdated,
        ),
        None => event_link(
            scope,
            workflow_id,
            &started.run_id,
            link::workflow_event::Reference::EventRef(link::workflow_event::EventReference {
                event_id: 1,
                event_type: EventType::WorkflowExecutionStarted as i32,
                ..Default::default()
            }),
        ),
    }
}
