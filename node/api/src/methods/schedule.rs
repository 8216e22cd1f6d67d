//! Schedules. Requests are validated and canonicalized here, and decided by the schedule entity.
//!
//! The order of the checks and their error texts are Temporal's. There a schedule is a workflow
//! with a prefixed id, which shows in some texts and size limits.

use everlog_common::random;
use everlog_engine::{
    schedule::{
        ScheduleKey,
        decide::MATCHING_TIMES_MAX,
        list::entry,
        request::{ScheduleRequest, token_bytes},
        spec, start,
        transaction::fill_in_policies,
    },
    typed::{self, Typed},
    workflow::reply::Reply,
};
use everlog_proto::{
    api::{
        schedule::v1::{Schedule, SchedulePatch, schedule_action::Action},
        workflowservice::v1::{
            CountSchedulesRequest, CountSchedulesResponse, CreateScheduleRequest,
            CreateScheduleResponse, DeleteScheduleRequest, DeleteScheduleResponse,
            DescribeScheduleRequest, ListScheduleMatchingTimesRequest,
            ListScheduleMatchingTimesResponse, ListSchedulesRequest, ListSchedulesResponse,
            PatchScheduleRequest, PatchScheduleResponse, UpdateScheduleRequest,
            UpdateScheduleResponse, count_schedules_response::AggregationGroup,
        },
    },
    prost::{Message as _, encoding::encoded_len_varint},
};
use everlog_state::base::reject::Reject;
use everlog_types::time::Time;
use tonic::Status;

use crate::{
    backend::ListKind,
    call::{CallResult, Scope, encode},
    checks::validate,
    methods::{search_attributes, visibility},
    route::{ROUTE_TIMEOUT, Retry, to_leader},
};

const NOTES_BYTES_MAX: usize = 1000;
/// The maximum number of requests to the schedule for one `ListScheduleMatchingTimes`. Each
/// searches a bounded range.
const SEARCHES_MAX: usize = 100;
/// The prefix that Temporal adds to a schedule id to form a workflow id.
const ID_PREFIX: &str = "temporal-sys-scheduler:";
/// The argument type of Temporal's scheduler workflow. The argument type of an update has a name of
/// the same length.
const ARGUMENTS_TYPE: &str = "temporal.server.api.schedule.v1.StartScheduleArgs";

pub(crate) async fn create(mut scope: Scope, mut request: CreateScheduleRequest) -> CallResult {
    if request.request_id.is_empty() {
        return Err(Status::invalid_argument("RequestId is not set on request."));
    }
    validate::request_id(&request.request_id, &scope.limits)?;
    check_id(&request.schedule_id)?;
    request.initial_patch.iter().try_for_each(check_no_time_skipping)?;

    let mut schedule = request.schedule.take().unwrap_or_default();
    check_action(&scope, &mut schedule)?;
    validate::new_workflow_id(&format!("{ID_PREFIX}{}", request.schedule_id), &scope.limits)?;
    let bytes = canonicalize(&scope, &mut schedule)?;
    search_attributes::check_new(&scope, &mut request.search_attributes)?;
    validate::memo(&mut request.memo, &scope.limits)?;
    request.schedule = Some(schedule);
    check_scheduler_args_size(create_args_size(&scope, &request, bytes), &scope)?;

    // Forward the canonical form.
    scope.call.rewrite(&request);
    let id = request.schedule_id.clone();
    call_leader(
        &scope,
        &id,
        Retry::Safe,
        typed::schedule::create(Box::new(request)),
        &|conflict_token| {
            encode(&CreateScheduleResponse { conflict_token: token_bytes(conflict_token) })
        },
    )
    .await
}

pub(crate) async fn update(mut scope: Scope, mut request: UpdateScheduleRequest) -> CallResult {
    validate::request_id(&request.request_id, &scope.limits)?;
    check_id(&request.schedule_id)?;

    let mut schedule = request.schedule.take().unwrap_or_default();
    if start::action(&schedule).is_none() {
        return Err(Status::invalid_argument(
            "Only StartWorkflow action is supported for schedules",
        ));
    }
    check_action(&scope, &mut schedule)?;
    let bytes = canonicalize(&scope, &mut schedule)?;
    search_attributes::check(&scope, request.search_attributes.as_mut())?;
    if request.memo.is_some() {
        validate::memo(&mut request.memo, &scope.limits)?;
        // An empty memo clears the existing one.
        request.memo.get_or_insert_default();
    }
    request.schedule = Some(schedule);
    check_scheduler_args_size(update_args_size(&request, bytes), &scope)?;

    ensure_request_id(&mut request.request_id);
    scope.call.rewrite(&request);
    let id = request.schedule_id.clone();
    let done = encode(&UpdateScheduleResponse {});
    let entity_request = ScheduleRequest::Update(Box::new(request));
    call_leader(&scope, &id, Retry::Safe, Typed::without_data(entity_request), &|()| done.clone())
        .await
}

pub(crate) async fn patch(mut scope: Scope, mut request: PatchScheduleRequest) -> CallResult {
    validate::request_id(&request.request_id, &scope.limits)?;
    let Some(patch) = &mut request.patch else {
        return Err(Status::invalid_argument("Patch is not set on request."));
    };
    check_no_time_skipping(patch)?;
    if patch.pause.len() > NOTES_BYTES_MAX || patch.unpause.len() > NOTES_BYTES_MAX {
        return Err(Status::invalid_argument("Schedule notes exceeds limit."));
    }

    if let Some(trigger) = &mut patch.trigger_immediately
        && trigger.scheduled_time.is_none()
    {
        trigger.scheduled_time = Some(scope.call.shared.backend.node.now().proto());
    }
    validate::blob(request.patch.as_ref(), &scope.limits)?;
    check_id(&request.schedule_id)?;

    ensure_request_id(&mut request.request_id);
    scope.call.rewrite(&request);
    let id = request.schedule_id.clone();
    let done = encode(&PatchScheduleResponse {});
    let entity_request = ScheduleRequest::Patch(Box::new(request));
    call_leader(&scope, &id, Retry::Safe, Typed::without_data(entity_request), &|()| done.clone())
        .await
}

fn check_no_time_skipping(patch: &SchedulePatch) -> Result<(), Status> {
    if patch.time_skipping_config.as_ref().is_some_and(|config| config.enabled) {
        return Err(crate::status::unimplemented(
            "schedule time skipping is not enabled for the namespace",
            "schedules skip time only with the whole server: use `everlog dev --time-skipping`",
        ));
    }
    Ok(())
}

pub(crate) async fn delete(scope: Scope, request: DeleteScheduleRequest) -> CallResult {
    check_id(&request.schedule_id)?;
    let done = encode(&DeleteScheduleResponse {});
    let deletion = Typed::without_data(ScheduleRequest::Delete);
    call_leader(&scope, &request.schedule_id, Retry::Unsafe, deletion, &|()| done.clone()).await
}

pub(crate) async fn describe(scope: Scope, request: DescribeScheduleRequest) -> CallResult {
    check_id(&request.schedule_id)?;
    let describe = if scope.namespace.is_standby() {
        typed::schedule::read()
    } else {
        typed::schedule::describe()
    };
    call_leader(&scope, &request.schedule_id, Retry::Safe, describe, &|described| {
        encode(&*described)
    })
    .await
}

pub(crate) async fn matching_times(
    scope: Scope,
    request: ListScheduleMatchingTimesRequest,
) -> CallResult {
    check_id(&request.schedule_id)?;

    let key = &ScheduleKey::new(scope.namespace_id(), &request.schedule_id);
    let time = |time: &Option<prost_types::Timestamp>| time.as_ref().map(Time::from_proto);
    let start = time(&request.start_time);
    let until = time(&request.end_time);
    let call = &scope.call;

    to_leader(call, scope.namespace_id(), &request.schedule_id, Retry::Safe, |shard| async move {
        let deadline = call.deadline_or(ROUTE_TIMEOUT);
        let mut after = start;
        let mut found = Vec::new();
        for _ in 0..SEARCHES_MAX {
            let entity_request = typed::schedule::matching_times(after, until).to(key.clone());
            let (times, searched) =
                call.shared.backend.ask(shard, entity_request, deadline).await?;

            found.extend(times.into_iter().map(Time::proto));
            if searched.is_none() || found.len() >= MATCHING_TIMES_MAX {
                found.truncate(MATCHING_TIMES_MAX);
                return Ok(encode(&ListScheduleMatchingTimesResponse { start_time: found }));
            }
            after = searched;
        }

        let message =
            "The schedule matches too rarely to search this time range. Use a shorter range.";
        Err(Status::resource_exhausted(message).into())
    })
    .await
}

pub(crate) async fn list(scope: Scope, request: ListSchedulesRequest) -> CallResult {
    visibility::check_filter_allowed(&scope)?;
    let page = visibility::list_rows(
        &scope,
        ListKind::Schedules,
        &request.query,
        request.maximum_page_size,
        &request.next_page_token,
    )
    .await?;
    Ok(encode(&ListSchedulesResponse {
        schedules: page.rows.iter().map(entry).collect(),
        next_page_token: page.next_page_token,
    }))
}

pub(crate) async fn count(scope: Scope, request: CountSchedulesRequest) -> CallResult {
    let counted = visibility::count_rows(&scope, ListKind::Schedules, &request.query).await?;
    let groups = counted.groups.into_iter();
    let groups = groups
        .map(|group| AggregationGroup { group_values: group.group_values, count: group.count });
    Ok(encode(&CountSchedulesResponse { count: counted.count, groups: groups.collect() }))
}

/// Sends a request to a schedule on its shard's leader. `respond` encodes the reply.
async fn call_leader<T>(
    scope: &Scope,
    schedule_id: &str,
    retry: Retry,
    request: Typed<ScheduleRequest, T>,
    respond: &(dyn Fn(T) -> bytes::Bytes + Sync),
) -> CallResult {
    let Typed { request, expected } = request;
    send(scope, schedule_id, retry, request, &|reply| expected.extract(reply).map(respond)).await
}

/// The part of [`call_leader`] that is compiled only once.
async fn send(
    scope: &Scope,
    schedule_id: &str,
    retry: Retry,
    request: ScheduleRequest,
    respond: &(dyn Fn(Reply) -> Result<bytes::Bytes, Reject> + Sync),
) -> CallResult {
    let key = &ScheduleKey::new(scope.namespace_id(), schedule_id);
    let request = &request;
    to_leader(&scope.call, scope.namespace_id(), schedule_id, retry, |shard| async move {
        let deadline = scope.call.deadline_or(ROUTE_TIMEOUT);
        let backend = &scope.call.shared.backend;
        let reply =
            backend.shards.call(shard, (key.clone(), request.clone()).into(), deadline).await?;
        Ok(respond(reply)?)
    })
    .await
}

fn check_id(schedule_id: &str) -> Result<(), Status> {
    if schedule_id.is_empty() {
        return Err(Status::invalid_argument("Can't load workflow execution. WorkflowId not set."));
    }
    Ok(())
}

/// Generates a missing request id before routing, so that retries are idempotent.
fn ensure_request_id(request_id: &mut String) {
    if request_id.is_empty() {
        *request_id = random::uuid().to_string();
    }
}

/// Validates the workflow that a schedule starts, with the checks of a start request.
fn check_action(scope: &Scope, schedule: &mut Schedule) -> Result<(), Status> {
    let Some(Action::StartWorkflow(action)) =
        schedule.action.as_mut().and_then(|action| action.action.as_mut())
    else {
        return Ok(());
    };

    validate::scheduled_workflow(action, &scope.limits)?;
    search_attributes::check(scope, action.search_attributes.as_mut())?;
    Ok(())
}

/// Converts a schedule to the canonical form in which it is stored and returned. Returns its
/// encoded size before defaults are filled in.
fn canonicalize(scope: &Scope, schedule: &mut Schedule) -> Result<usize, Status> {
    let canonical = spec::canonical(schedule.spec.get_or_insert_default());
    let spec = canonical
        .map_err(|error| Status::invalid_argument(format!("Invalid schedule spec: {error}")))?;
    schedule.spec = Some(spec);
    let bytes = schedule.encoded_len();

    schedule.action.get_or_insert_default();
    fill_in_policies(schedule.policies.get_or_insert_default(), &scope.limits.schedules);
    schedule.state.get_or_insert_default();
    Ok(bytes)
}

/// Returns the size of the arguments that Temporal would pass to its scheduler workflow: the
/// schedule, its initial patch, and its identifiers.
fn create_args_size(
    scope: &Scope,
    request: &CreateScheduleRequest,
    schedule_bytes: usize,
) -> usize {
    let names = [scope.namespace.name.as_str(), scope.namespace_id(), &request.schedule_id];
    let state =
        names.iter().map(|name| field_len(name.len())).sum::<usize>() + field_len_of_number(1);
    let patch = request.initial_patch.as_ref().map_or(0, |patch| field_len(patch.encoded_len()));
    field_len(schedule_bytes) + patch + field_len(state)
}

fn update_args_size(request: &UpdateScheduleRequest, schedule_bytes: usize) -> usize {
    let token = request.conflict_token.as_slice().try_into().map_or(0, u64::from_be_bytes);
    let attributes =
        request.search_attributes.as_ref().map_or(0, |given| field_len(given.encoded_len()));
    let memo = request.memo.as_ref().map_or(0, |memo| field_len(memo.encoded_len()));
    field_len(schedule_bytes) + field_len_of_number(token) + attributes + memo
}

/// Checks arguments of `bytes` bytes against the blob size limit, as Temporal measures them:
/// wrapped in `Payloads`.
fn check_scheduler_args_size(bytes: usize, scope: &Scope) -> Result<(), Status> {
    let metadata = [("encoding", "binary/protobuf"), ("messageType", ARGUMENTS_TYPE)];
    let metadata = metadata
        .iter()
        .map(|(name, value)| field_len(field_len(name.len()) + field_len(value.len())));
    if field_len(metadata.sum::<usize>() + field_len(bytes)) > scope.limits.blob_bytes_max {
        return Err(Status::invalid_argument("Blob data size exceeds limit."));
    }
    Ok(())
}

/// Returns the encoded size of a length-delimited field with a one-byte key.
fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

fn field_len_of_number(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number) }
}
