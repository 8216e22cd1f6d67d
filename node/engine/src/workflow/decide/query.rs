//! Queries: answered by a worker, kept only in the leader's memory, never written to the history.
//!
//! A query must see every event acknowledged before it. So it is dispatched directly only if no
//! workflow task is pending; otherwise it is buffered and attached to the next workflow task
//! ([queryworkflow/api.go]).
//!
//! Equal direct queries share one task, if they all arrive before it starts: its answer is then
//! recent enough for each.
//!
//! [queryworkflow/api.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/api/queryworkflow/api.go

#[allow(clippy::disallowed_types, reason = "the API's messages have this map")]
use std::collections::HashMap as ApiMap;
use std::{sync::Arc, time::Duration};

use everlog_proto::api::{
    common::v1::{WorkflowExecution, WorkflowType},
    enums::v1::{QueryRejectCondition, QueryResultType, TaskQueueKind, WorkflowExecutionStatus},
    query::v1::{QueryRejected, WorkflowQuery, WorkflowQueryResult},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{PollWorkflowTaskQueueResponse, RespondQueryTaskCompletedRequest},
};
use everlog_state::{
    base::{
        codec::Proto,
        reject::Reject,
        token::{TaskToken, TokenTask},
    },
    semaphore::{Holder, Stage},
    workflow::record::InternalRecord,
};
use everlog_types::time::Time;

use crate::workflow::{
    decide::Decided,
    leader_state::{QueryState, WaitingQuery},
    pending,
    replay::Replay,
    reply::{HistorySpan, Reply, WorkflowTaskReply},
    request::StartQueryTask,
    transaction::Transaction,
};

pub const NO_POLLER: &str = "no poller seen for task queue recently, worker may be down";
pub const TIMED_OUT: &str = "query timed out before a worker could process it";

/// From this workflow task attempt on, new queries are rejected. Those that wait already keep
/// waiting.
const TASK_ATTEMPTS_BEFORE_REJECTION: i32 = 3;

/// A worker answers the queries of a run one after another. So a query waits up to this long for
/// the answer to an equal one, which delays it little and lets others join it.
const HOLD_MAX: Duration = Duration::from_millis(50);
/// Maximum total size of the copies of one answer. The queries beyond it get another task.
const SHARED_BYTES_MAX: usize = 4 << 20;

pub fn query(
    tx: &mut Transaction<'_>,
    call: u64,
    query: &WorkflowQuery,
    reject: QueryRejectCondition,
    timeout_ms: u64,
) -> Decided {
    let status = tx.execution.status();
    let unwanted = match reject {
        QueryRejectCondition::NotOpen => status != WorkflowExecutionStatus::Running,
        QueryRejectCondition::NotCompletedCleanly => {
            !matches!(status, WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Completed)
        }
        _ => false,
    };
    if unwanted || tx.execution.is_paused() {
        return Ok(Some(Reply::QueryRejected(QueryRejected { status: status as i32 })));
    }

    let deadline = tx.now() + Duration::from_millis(timeout_ms);
    check_ready(tx, deadline)?;

    let direct = tx.execution.has_completed_task()
        && (!tx.execution.is_running() || tx.workflow_task().is_none());
    let buffered = tx.leader_state.queries.values().filter(|q| q.state.needs_workflow_task());
    if !direct && buffered.count() >= tx.ctx.limits.buffered_queries_max {
        return Err(Reject::BusyWorkflow(
            "consistent query buffer is full, cannot accept new consistent queries".into(),
        ));
    }

    let state = if direct { shared_state(tx, query) } else { QueryState::Buffered };
    let waiting = WaitingQuery {
        call,
        name: tx.ctx.uuid().into(),
        query: Arc::new(query.clone()),
        replay: None,
        state,
        deadline,
        offered: tx.now(),
        started: None,
        history_length: tx.execution.history_length(),
        shared_task: None,
    };
    wait(tx, waiting)
}

/// Dispatches a replay. It covers only completed workflow tasks, so neither a pending task nor a
/// pause delays it.
pub fn replay(tx: &mut Transaction<'_>, call: u64, replay: &Replay, timeout_ms: u64) -> Decided {
    let waiting = WaitingQuery {
        call,
        name: Arc::default(),
        // The API chooses the query when it knows the worker's SDK.
        query: Arc::default(),
        replay: Some(Arc::new(replay.clone())),
        state: QueryState::Direct { sticky: false },
        deadline: tx.now() + Duration::from_millis(timeout_ms),
        offered: tx.now(),
        started: None,
        history_length: tx.execution.history_length(),
        shared_task: None,
    };
    wait(tx, waiting)
}

fn wait(tx: &mut Transaction<'_>, waiting: WaitingQuery) -> Decided {
    // A counter of the run would begin again when the run is reloaded, while its queue still
    // remembers the earlier ids.
    let replaced = tx.leader_state.queries.insert(waiting.call, waiting);
    assert!(replaced.is_none(), "a call has one query");
    Ok(None)
}

fn check_ready(tx: &Transaction<'_>, deadline: Time) -> Result<(), Reject> {
    if let Some(claim) =
        tx.execution.claim_of(Holder::Workflow).filter(|claim| claim.stage == Stage::Queued)
    {
        let name = claim.ticket.semaphore.name();
        return Err(Reject::WorkflowNotReady(format!(
            "Workflow waits for a slot of the concurrency limit {name:?}."
        )));
    }

    if tx.execution.has_completed_task() {
        return check_attempt(tx);
    }
    if !tx.execution.is_running() {
        return Err(Reject::WorkflowNotReady(
            "Workflow execution closed before WorkflowTaskStarted event".into(),
        ));
    }

    // Wait for the first task if it is due before the query's deadline. An update makes it due at
    // once.
    let is_woken = tx.workflow_task().is_some()
        || pending::lacks_task_for_updates(&tx.execution, &tx.leader_state);
    if !is_woken && tx.execution.is_backing_off() && tx.execution.execution_time > deadline {
        return Err(Reject::WorkflowNotReady("Workflow task is not scheduled yet.".into()));
    }
    check_attempt(tx)
}

fn check_attempt(tx: &Transaction<'_>) -> Result<(), Reject> {
    if tx
        .execution
        .tasks
        .pending
        .as_ref()
        .is_some_and(|task| task.attempt >= TASK_ATTEMPTS_BEFORE_REJECTION)
    {
        let reason = "Unable to query workflow due to Workflow Task in failed state.";
        return Err(Reject::WorkflowNotReady(reason.into()));
    }
    Ok(())
}

/// The state of a direct query. A paused run does not use the sticky queue, because no workflow
/// task brings that worker's cache up to date.
fn direct_state(tx: &Transaction<'_>) -> QueryState {
    QueryState::Direct { sticky: tx.execution.tasks.sticky.is_some() && !tx.execution.is_paused() }
}

/// The state of a new query that needs no workflow task, given the equal ones that wait.
fn shared_state(tx: &Transaction<'_>, query: &WorkflowQuery) -> QueryState {
    let direct = direct_state(tx);
    let mut state = direct;

    for (id, other) in &tx.leader_state.queries {
        let has_task = other.state == direct || matches!(other.state, QueryState::Held { .. });
        let is_current = other.history_length == tx.execution.history_length();
        if !has_task || !is_current || other.replay.is_some() || *other.query != *query {
            continue;
        }
        match other.started.map(|at| at + HOLD_MAX) {
            None => return QueryState::Sharing { with: *id },
            Some(until) if until > tx.now() => state = QueryState::Held { until },
            Some(_) => {}
        }
    }
    state
}

/// Offers the held queries that `is_due` selects.
fn release_held(tx: &mut Transaction<'_>, is_due: impl Fn(&WorkflowQuery, Time) -> bool) {
    let state = direct_state(tx);
    let now = tx.now();
    for query in tx.leader_state.queries.values_mut() {
        if matches!(query.state, QueryState::Held { until } if is_due(&query.query, until)) {
            query.state = state;
            query.offered = now;
        }
    }
}

/// Attaches the buffered queries to the workflow task that is being started.
pub fn attach(tx: &mut Transaction<'_>) {
    for query in tx.leader_state.queries.values_mut() {
        if query.state == QueryState::Buffered {
            query.state = QueryState::Attached;
        }
    }
}

/// The queries attached to the started task, for the poll response.
#[allow(
    clippy::disallowed_types,
    reason = "the API's message has this map; it is never iterated here"
)]
pub fn attached(tx: &Transaction<'_>) -> ApiMap<String, WorkflowQuery> {
    let queries = tx.leader_state.queries.iter();
    queries
        .filter(|(_, q)| q.state == QueryState::Attached)
        .map(|(_, q)| (q.name.to_string(), (*q.query).clone()))
        .collect()
}

/// Buffers the attached queries again, after their workflow task failed.
pub fn release(tx: &mut Transaction<'_>) {
    for query in tx.leader_state.queries.values_mut() {
        if query.state == QueryState::Attached {
            query.state = QueryState::Buffered;
        }
    }
}

/// Replies to the queries that a completed task answered. The others are buffered again, for the
/// next task or for direct dispatch if there is none.
#[allow(clippy::disallowed_types, reason = "the API's message has this map; it is only looked up")]
pub fn task_completed(tx: &mut Transaction<'_>, results: &ApiMap<String, WorkflowQueryResult>) {
    let attached: Vec<u64> = tx
        .leader_state
        .queries
        .iter()
        .filter(|(_, query)| query.state == QueryState::Attached)
        .map(|(id, _)| *id)
        .collect();

    for id in attached {
        let query = tx.leader_state.queries.get_mut(&id).expect("an attached query is waiting");
        let Some(result) = results.get(&*query.name) else {
            query.state = QueryState::Buffered;
            continue;
        };

        let call = query.call;
        tx.leader_state.queries.remove(&id);
        tx.answers.push((call, outcome(tx, result)));
    }
}

/// Dispatches buffered queries directly if no workflow task is pending.
pub fn unblock(tx: &mut Transaction<'_>) {
    if tx.execution.is_running() && tx.workflow_task().is_some() {
        return;
    }

    let state = direct_state(tx);
    let now = tx.now();
    let ready = tx.execution.has_completed_task();
    let ids: Vec<u64> = tx.leader_state.queries.keys().copied().collect();
    for id in ids {
        let query = tx.leader_state.queries.get_mut(&id).expect("each query is visited once");
        if !query.state.needs_workflow_task() {
            continue;
        }
        if ready {
            query.state = state;
            query.offered = now;
        } else if !tx.execution.is_running() {
            let call = query.call;
            tx.leader_state.queries.remove(&id);
            let reason = "Workflow execution closed before WorkflowTaskStarted event";
            tx.answers.push((call, Err(Reject::WorkflowNotReady(reason.into()))));
        }
    }
}

fn outcome(tx: &Transaction<'_>, result: &WorkflowQueryResult) -> Result<Reply, Reject> {
    answer_of(tx, result.result_type(), &result.answer, &result.error_message, &result.failure)
}

fn answer_of(
    tx: &Transaction<'_>,
    kind: QueryResultType,
    answer: &Option<everlog_proto::api::common::v1::Payloads>,
    message: &str,
    failure: &Option<everlog_proto::api::failure::v1::Failure>,
) -> Result<Reply, Reject> {
    use prost::Message;
    match kind {
        QueryResultType::Answered => {
            let bytes = answer.as_ref().map_or(0, |answer| answer.encoded_len());
            if bytes > tx.ctx.limits.blob_bytes_max {
                return Err(Reject::QueryFailed {
                    message: format!(
                        "query result size ({bytes}) exceeds limit ({})",
                        tx.ctx.limits.blob_bytes_max
                    ),
                    failure: None,
                });
            }
            Ok(Reply::QueryAnswer { result: answer.clone() })
        }
        _ => Err(Reject::QueryFailed {
            message: message.to_owned(),
            failure: failure.clone().map(|failure| Box::new(Proto(failure))),
        }),
    }
}

/// Starts a direct query task for a poller.
pub fn start_task(tx: &mut Transaction<'_>, request: &StartQueryTask) -> Decided {
    let now = tx.now();
    let Some(query) = tx.leader_state.queries.get_mut(&request.query) else {
        return Ok(Some(Reply::TaskGone));
    };
    let QueryState::Direct { sticky } = query.state else { return Ok(Some(Reply::TaskGone)) };
    query.started.get_or_insert(now);

    let id = request.query;
    for other in tx.leader_state.queries.values_mut() {
        if other.state == (QueryState::Sharing { with: id }) {
            other.shared_task.get_or_insert(id);
        }
    }

    let query = &tx.leader_state.queries[&id];
    let execution = &tx.execution;
    let key = execution.key().clone();
    let started = tx.leader_state.started.as_ref().map(|task| &task.version);
    let (task, previous_started_event_id, to) = match &query.replay {
        Some(replay) if replay.candidate.executes(execution, started) => {
            tx.answers.push((query.call, Ok(Reply::TaskGone)));
            tx.leader_state.queries.remove(&id);
            return Ok(Some(Reply::TaskGone));
        }
        Some(replay) => (TokenTask::Replay { id }, replay.started_event_id, replay.last_event_id),
        None => {
            // A sticky worker has the state cached; any other replays the full history.
            let to = if sticky { 0 } else { execution.history_length() };
            (TokenTask::Query { id }, execution.tasks.last_completed_started_event_id, to)
        }
    };

    let token = TaskToken { run: key.clone(), task };
    let response = PollWorkflowTaskQueueResponse {
        task_token: token.encode(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: execution.workflow_id().to_owned(),
            run_id: execution.run_id().to_owned(),
        }),
        workflow_type: Some(WorkflowType { name: execution.workflow_type().to_owned() }),
        previous_started_event_id,
        attempt: 1,
        query: Some((*query.query).clone()),
        workflow_execution_task_queue: Some(TaskQueue {
            name: execution.task_queue().to_owned(),
            kind: TaskQueueKind::Normal as i32,
            normal_name: String::new(),
        }),
        ..Default::default()
    };

    let history = HistorySpan { run: key, from: 1, to, rows: Vec::new(), suffix: Vec::new() };
    Ok(Some(Reply::WorkflowTask(Box::new(WorkflowTaskReply { response, history }))))
}

pub fn answer(
    tx: &mut Transaction<'_>,
    token: &TaskToken,
    request: &RespondQueryTaskCompletedRequest,
) -> Decided {
    let (TokenTask::Query { id } | TokenTask::Replay { id }) = token.task else {
        return Err(Reject::InvalidArgument("Invalid TaskToken.".into()));
    };

    let copies_max = SHARED_BYTES_MAX / prost::Message::encoded_len(request).max(1);
    let recipients: Vec<u64> = recipients(tx, id).take(1 + copies_max).collect();
    let Some((first, others)) = recipients.split_first() else {
        return Err(Reject::NotFound("query task not found, or already expired".into()));
    };
    if request.completed_type() == QueryResultType::Unspecified {
        // Neither an answer nor a failure: the caller keeps waiting.
        return Ok(Some(Reply::Done));
    }

    let outcome = answer_of(
        tx,
        request.completed_type(),
        &request.query_result,
        &request.error_message,
        &request.failure,
    );

    // A query that is left over inherits this time. The worker has just answered, so its sticky
    // timeout starts anew.
    let now = tx.now();
    tx.leader_state.queries.get_mut(first).expect("a recipient is waiting").offered = now;

    for other in others {
        let query = tx.leader_state.remove_query(*other).expect("a recipient is waiting");
        tx.answers.push((query.call, outcome.clone()));
    }

    let answered = tx.leader_state.remove_query(*first).expect("a recipient is waiting");
    tx.answers.push((answered.call, outcome));
    release_held(tx, |query, _| *query == *answered.query);
    Ok(Some(Reply::Done))
}

/// The ids of the queries that the task with this id answers, oldest first.
fn recipients(tx: &Transaction<'_>, task: u64) -> impl Iterator<Item = u64> {
    let queries = &tx.leader_state.queries;
    let has_caller = queries.contains_key(&task);

    queries.iter().filter_map(move |(id, query)| {
        let waits_for_task =
            has_caller && (*id == task || query.state == QueryState::Sharing { with: task });
        (waits_for_task || query.shared_task == Some(task)).then_some(*id)
    })
}

/// Moves a query from the sticky queue to the normal one, where any worker can answer it by replay.
pub fn to_normal_queue(tx: &mut Transaction<'_>, id: u64) {
    let now = tx.now();
    if let Some(query) = tx.leader_state.queries.get_mut(&id)
        && query.state == (QueryState::Direct { sticky: true })
    {
        query.state = QueryState::Direct { sticky: false };
        query.offered = now;
    }
}

/// Handles a task queue without pollers. A sticky query moves to the normal queue; on the normal
/// queue it fails.
pub fn no_poller(tx: &mut Transaction<'_>, id: u64, sticky: bool) -> Decided {
    let waits = |query: &WaitingQuery| query.state == QueryState::Direct { sticky: false };
    if sticky {
        to_normal_queue(tx, id);
    } else if tx.leader_state.queries.get(&id).is_some_and(waits)
        && let Some(query) = tx.leader_state.remove_query(id)
    {
        tx.answers.push((query.call, Err(Reject::FailedPrecondition(NO_POLLER.into()))));
    }
    Ok(Some(Reply::Done))
}

/// Fails all waiting queries.
pub fn fail_all(tx: &mut Transaction<'_>, reason: &Reject) {
    let queries = std::mem::take(&mut tx.leader_state.queries);
    tx.answers.extend(queries.into_values().map(|query| (query.call, Err(reason.clone()))));
}

/// Fails expired queries. If the sticky worker has not answered one in time, the run leaves that
/// worker.
pub fn wake(tx: &mut Transaction<'_>) {
    let now = tx.now();
    let expired: Vec<u64> = tx
        .leader_state
        .queries
        .iter()
        .filter(|(_, q)| q.deadline <= now)
        .map(|(id, _)| *id)
        .collect();
    for id in expired {
        let query = tx.leader_state.remove_query(id).expect("an expired query is waiting");
        tx.answers.push((query.call, Err(Reject::DeadlineExceeded(TIMED_OUT.into()))));
    }
    release_held(tx, |_, until| until <= now);

    if pending::sticky_query_deadline(&tx.execution, &tx.leader_state).is_some_and(|at| at <= now) {
        for id in Vec::from_iter(tx.leader_state.queries.keys().copied()) {
            to_normal_queue(tx, id);
        }
        // A workflow task has a sticky timeout of its own.
        if tx.workflow_task().is_none() {
            tx.record(InternalRecord::Sticky(None));
        }
    }
}
