//! Typed requests to a workflow.

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::Payloads,
    enums::v1::{QueryRejectCondition, UpdateWorkflowExecutionLifecycleStage as Stage},
    query::v1::WorkflowQuery,
    workflow::v1::WorkflowExecutionOptions,
    workflowservice::v1::{
        QueryWorkflowResponse, RecordActivityTaskHeartbeatResponse, ResetWorkflowExecutionRequest,
        RespondWorkflowTaskCompletedRequest, SignalWithStartWorkflowExecutionRequest,
        SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
        UpdateActivityOptionsRequest, UpdateWorkflowExecutionOptionsRequest,
        UpdateWorkflowExecutionRequest,
    },
};
use everlog_state::base::{codec::Proto, token::TaskToken};

use super::Typed;
use crate::{
    entity::EntityRequest,
    workflow::{
        message::{Message, MessageKey, Outcome},
        replay::Replay,
        reply::{CompletedReply, Reply, Started, StateReply, UpdateReply},
        request::{ActivityRef, Import, Namespaces, Request, Until},
    },
};

impl<T> Typed<Request, T> {
    /// See [`Request::once`].
    pub fn once(self, target: &str, request_id: &str) -> Typed<Request, T> {
        Typed { request: self.request.once(target, request_id), expected: self.expected }
    }
}

/// A message names its receiver, which may be of another kind.
pub fn message(message: Message) -> Typed<EntityRequest, Outcome> {
    typed!(message.into(), Reply::Message(outcome) => outcome)
}

/// The reply is the follow-up message, if any.
pub fn delivered(
    run_id: String,
    key: MessageKey,
    outcome: Outcome,
    namespace: String,
) -> Typed<Request, Option<Box<Message>>> {
    typed!(Request::Delivered { run_id, key, outcome, namespace }, Reply::OutcomeRecorded(next) => next)
}

pub fn start(request: Box<StartWorkflowExecutionRequest>) -> Typed<Request, Started> {
    typed!(Request::Start(request), Reply::Started(started) => started)
}

pub fn signal_with_start(
    request: Box<SignalWithStartWorkflowExecutionRequest>,
) -> Typed<Request, Started> {
    typed!(Request::SignalWithStart(request), Reply::Started(started) => started)
}

/// The reply is the id of the signaled run.
pub fn signal(request: Box<SignalWorkflowExecutionRequest>) -> Typed<Request, String> {
    typed!(Request::Signal(request), Reply::Signaled { run_id } => run_id)
}

pub fn query(
    run_id: String,
    query: Box<WorkflowQuery>,
    reject: QueryRejectCondition,
    timeout_ms: u64,
) -> Typed<Request, QueryWorkflowResponse> {
    typed!(
        Request::Query { run_id, query, reject, timeout_ms },
        Reply::QueryAnswer { result } => QueryWorkflowResponse { query_result: result, ..Default::default() },
        Reply::QueryRejected(why) => QueryWorkflowResponse { query_rejected: Some(why), ..Default::default() },
    )
}

/// The reply is false if nothing was replayed, because the run has moved to the candidate.
pub fn replay(run_id: String, replay: Box<Replay>, timeout_ms: u64) -> Typed<Request, bool> {
    typed!(
        Request::Replay { run_id, replay, timeout_ms },
        Reply::QueryAnswer { .. } => true,
        Reply::TaskGone => false,
    )
}

pub fn read(run_id: String) -> Typed<Request, StateReply> {
    typed!(Request::Read { run_id }, Reply::State(state) => state)
}

pub fn read_for_replay(
    run_id: String,
    event_id: i64,
    is_of_task: bool,
) -> Typed<Request, StateReply> {
    typed!(Request::ReadForReplay { run_id, event_id, is_of_task }, Reply::State(state) => state)
}

pub fn watch(run_id: String, until: Until, timeout_ms: u64) -> Typed<Request, StateReply> {
    typed!(Request::Watch { run_id, until, timeout_ms }, Reply::State(state) => state)
}

/// The reply is the id of the new run.
pub fn reset(request: Box<ResetWorkflowExecutionRequest>) -> Typed<Request, String> {
    typed!(Request::Reset { request, to: None }, Reply::Reset { run_id } => run_id)
}

/// The reply is false if the run had been imported before.
pub fn import(import: Box<Import>) -> Typed<Request, bool> {
    typed!(Request::Import(import), Reply::Imported { is_new } => is_new)
}

pub fn update_options(
    request: Box<UpdateWorkflowExecutionOptionsRequest>,
) -> Typed<Request, Box<WorkflowExecutionOptions>> {
    typed!(Request::UpdateOptions(request), Reply::WorkflowOptions(options) => options)
}

pub fn update_activity_options(
    request: Box<UpdateActivityOptionsRequest>,
) -> Typed<Request, Box<ActivityOptions>> {
    typed!(Request::UpdateActivityOptions(request), Reply::ActivityOptions(options) => options)
}

pub fn update(
    request: Box<UpdateWorkflowExecutionRequest>,
    timeout_ms: u64,
) -> Typed<Request, Box<UpdateReply>> {
    typed!(Request::Update { request, timeout_ms }, Reply::Update(reply) => reply)
}

pub fn poll_update(
    run_id: String,
    update_id: String,
    stage: Stage,
    timeout_ms: u64,
) -> Typed<Request, Box<UpdateReply>> {
    typed!(Request::PollUpdate { run_id, update_id, stage, timeout_ms }, Reply::Update(reply) => reply)
}

pub fn update_with_start(
    start: Box<StartWorkflowExecutionRequest>,
    update: Box<UpdateWorkflowExecutionRequest>,
    timeout_ms: u64,
) -> Typed<Request, Box<UpdateReply>> {
    typed!(Request::UpdateWithStart { start, update, timeout_ms }, Reply::Update(reply) => reply)
}

/// The reply is `None` if the task heartbeated for too long and was timed out.
pub fn complete_workflow_task(
    token: TaskToken,
    request: Box<RespondWorkflowTaskCompletedRequest>,
    namespaces: Namespaces,
) -> Typed<Request, Option<Box<CompletedReply>>> {
    typed!(
        Request::CompleteWorkflowTask { token, request, namespaces },
        Reply::Completed(completed) => Some(completed),
        Reply::HeartbeatTimedOut => None,
    )
}

pub fn heartbeat_activity(
    reference: ActivityRef,
    details: Option<Box<Proto<Payloads>>>,
    identity: String,
) -> Typed<Request, RecordActivityTaskHeartbeatResponse> {
    typed!(
        Request::HeartbeatActivity { reference, details, identity },
        Reply::Heartbeat { cancel_requested, paused: activity_paused, reset: activity_reset } =>
            RecordActivityTaskHeartbeatResponse { cancel_requested, activity_paused, activity_reset },
    )
}
