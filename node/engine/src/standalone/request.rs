//! Requests to standalone executions, and the errors that both kinds share.

use everlog_proto::api::workflowservice::v1::{
    PauseActivityExecutionRequest, ResetActivityExecutionRequest,
    RespondActivityTaskCanceledRequest, RespondActivityTaskCompletedRequest,
    RespondActivityTaskFailedRequest, StartActivityExecutionRequest,
    StartNexusOperationExecutionRequest, UnpauseActivityExecutionRequest,
    UpdateActivityExecutionOptionsRequest,
};
use everlog_state::{
    base::{
        codec::{self, Proto},
        reject::Reject,
        token::TaskToken,
    },
    lease::Lease,
    semaphore::{Ticket, TicketMessage},
    standalone::state::Status,
};
use serde::{Deserialize, Serialize};

use super::Kind;
use crate::workflow::{
    nexus::{
        self, PendingCall,
        callback::{Completion, Delivery},
    },
    request::EndLease,
};

type Payloads = everlog_proto::api::common::v1::Payloads;

/// A request to a standalone execution. An empty run id means the latest run. Client requests are
/// already validated and have their defaults filled in.
#[derive(Clone, Debug)]
pub enum StandaloneRequest {
    StartActivity(Box<StartActivityExecutionRequest>),
    Cancel(StopRequest),
    Terminate(StopRequest),
    /// Removes the run, running or not.
    Delete {
        run_id: String,
    },
    /// Reads the state.
    Read {
        run_id: String,
    },
    /// Long poll: returns the state once `until` holds, or nothing after `timeout_ms`.
    Watch {
        run_id: String,
        until: Until,
        timeout_ms: u64,
    },

    StartActivityTask(StartStandaloneTask),
    /// The poll that started this attempt was gone, so no worker received it.
    ReturnActivity(TaskToken),
    EndLease(EndLease),
    /// A message from the semaphore of the activity's task queue.
    Ticket(TicketMessage, Box<Ticket>),
    CompleteActivity {
        reference: AttemptRef,
        request: Box<RespondActivityTaskCompletedRequest>,
    },
    FailActivity {
        reference: AttemptRef,
        request: Box<RespondActivityTaskFailedRequest>,
    },
    CancelActivity {
        reference: AttemptRef,
        request: Box<RespondActivityTaskCanceledRequest>,
    },
    HeartbeatActivity {
        reference: AttemptRef,
        details: Option<Box<Proto<Payloads>>>,
        identity: String,
    },
    PauseActivity(Box<PauseActivityExecutionRequest>),
    UnpauseActivity(Box<UnpauseActivityExecutionRequest>),
    ResetActivity(Box<ResetActivityExecutionRequest>),
    UpdateActivityOptions(Box<UpdateActivityExecutionOptionsRequest>),

    StartOperation {
        request: Box<StartNexusOperationExecutionRequest>,
        endpoint_id: String,
    },
    /// The outcome of a call to an operation's handler.
    OperationCalled {
        run_id: String,
        call: PendingCall,
        outcome: Box<nexus::Outcome>,
    },
    /// The completion of an operation, sent by the handler's run.
    CompleteOperation {
        run_id: String,
        completion: Box<Completion>,
        by_run: String,
        from_namespace: String,
    },
    /// The command to cancel the activity was answered by its worker, or timed out.
    CancelCommandSent {
        run_id: String,
    },
    /// The outcome of an attempt to deliver an activity's callback.
    CallbackDelivered {
        run_id: String,
        delivery: Delivery,
        outcome: Box<nexus::Outcome>,
    },
}

/// The fields of a cancel or terminate request.
#[derive(Clone, Debug)]
pub struct StopRequest {
    pub run_id: String,
    pub request_id: String,
    pub identity: String,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    Closed,
    /// The handler has started the operation, or it has closed.
    Started,
    /// The state transition count has advanced beyond `seen`.
    Changed {
        seen: i64,
    },
}

/// A reference to an attempt: by task token, or the current attempt of a run.
#[derive(Clone, Debug)]
pub enum AttemptRef {
    Token(TaskToken),
    Id { run_id: String },
}

/// A request from the task queue to record an offered attempt as started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartStandaloneTask {
    pub run_id: String,
    pub attempt: i32,
    pub stamp: u32,
    pub identity: String,
    pub request_id: String,
    /// The worker's build id, or empty.
    pub build_id: String,
    /// The worker's queue for worker commands, or empty.
    pub control_queue: String,
    /// The worker's SDK.
    pub sdk_name: String,
    pub sdk_version: String,
    #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
    pub lease: Option<Lease>,
}

pub(super) fn not_found(kind: Kind, id: &str) -> Reject {
    Reject::NotFound(format!("{} not found for ID: {id}", kind.noun()))
}

pub(super) fn in_terminal_state(kind: Kind, status: Status) -> Reject {
    Reject::FailedPrecondition(format!("{} is in terminal state {}", kind.noun(), status.name()))
}

pub(super) fn invalid_transition(status: Status) -> Reject {
    Reject::FailedPrecondition(format!("invalid transition from {}", status.name()))
}

impl StandaloneRequest {
    /// The target run; empty means the latest.
    pub(crate) fn run_id(&self) -> &str {
        match self {
            StandaloneRequest::StartActivity(_) | StandaloneRequest::StartOperation { .. } => "",
            StandaloneRequest::Cancel(request) | StandaloneRequest::Terminate(request) => {
                &request.run_id
            }
            StandaloneRequest::Delete { run_id }
            | StandaloneRequest::Read { run_id }
            | StandaloneRequest::Watch { run_id, .. }
            | StandaloneRequest::CallbackDelivered { run_id, .. }
            | StandaloneRequest::CancelCommandSent { run_id }
            | StandaloneRequest::OperationCalled { run_id, .. }
            | StandaloneRequest::CompleteOperation { run_id, .. } => run_id,
            StandaloneRequest::StartActivityTask(request) => &request.run_id,
            StandaloneRequest::Ticket(_, ticket) => &ticket.run.run_id,
            StandaloneRequest::ReturnActivity(token) => &token.run.run_id,
            StandaloneRequest::EndLease(request) => &request.run_id,
            StandaloneRequest::CompleteActivity { reference, .. }
            | StandaloneRequest::FailActivity { reference, .. }
            | StandaloneRequest::CancelActivity { reference, .. }
            | StandaloneRequest::HeartbeatActivity { reference, .. } => reference.run_id(),
            StandaloneRequest::PauseActivity(request) => &request.run_id,
            StandaloneRequest::UnpauseActivity(request) => &request.run_id,
            StandaloneRequest::ResetActivity(request) => &request.run_id,
            StandaloneRequest::UpdateActivityOptions(request) => &request.run_id,
        }
    }

    /// A short name for metrics and scenarios.
    pub fn kind(&self) -> &'static str {
        match self {
            StandaloneRequest::StartActivity(_) => "start_activity",
            StandaloneRequest::Ticket(..) => "message",
            StandaloneRequest::ReturnActivity(_) => "return_task",
            StandaloneRequest::EndLease(_) => "end_lease",
            StandaloneRequest::Cancel(_) => "cancel",
            StandaloneRequest::Terminate(_) => "terminate",
            StandaloneRequest::Delete { .. } => "delete",
            StandaloneRequest::Read { .. } => "read",
            StandaloneRequest::Watch { .. } => "watch",
            StandaloneRequest::StartActivityTask(_) => "start_activity_task",
            StandaloneRequest::CompleteActivity { .. } => "activity",
            StandaloneRequest::FailActivity { .. } => "activity_failed",
            StandaloneRequest::CancelActivity { .. } => "activity_canceled",
            StandaloneRequest::HeartbeatActivity { .. } => "heartbeat",
            StandaloneRequest::PauseActivity(_) => "pause_activity",
            StandaloneRequest::UnpauseActivity(_) => "unpause_activity",
            StandaloneRequest::ResetActivity(_) => "reset_activity",
            StandaloneRequest::UpdateActivityOptions(_) => "update_activity_options",
            StandaloneRequest::StartOperation { .. } => "start_operation",
            StandaloneRequest::OperationCalled { .. } => "operation_called",
            StandaloneRequest::CompleteOperation { .. } => "complete_operation",
            StandaloneRequest::CancelCommandSent { .. } => "cancel_command_sent",
            StandaloneRequest::CallbackDelivered { .. } => "callback_delivered",
        }
    }
}

impl AttemptRef {
    fn run_id(&self) -> &str {
        match self {
            AttemptRef::Token(token) => &token.run.run_id,
            AttemptRef::Id { run_id } => run_id,
        }
    }
}
