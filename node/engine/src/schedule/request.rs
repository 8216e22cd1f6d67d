//! Client requests to a schedule, their replies and their errors.

use everlog_proto::api::{
    common::v1::Payloads,
    failure::v1::{ApplicationFailureInfo, Failure, failure::FailureInfo},
    workflowservice::v1::{
        CreateScheduleRequest, DescribeScheduleResponse, PatchScheduleRequest,
        UpdateScheduleRequest,
    },
};
use everlog_state::base::{codec::Proto, reject::Reject};
use everlog_types::time::Time;

/// A request to one schedule. Any definition in it has been validated, and its specification is
/// canonical.
#[derive(Clone, Debug)]
pub enum ScheduleRequest {
    Create(Box<CreateScheduleRequest>),
    Update(Box<UpdateScheduleRequest>),
    Patch(Box<PatchScheduleRequest>),
    Delete,
    Describe,
    /// Lists the action times between two instants. Both are required.
    MatchingTimes {
        after: Option<Time>,
        until: Option<Time>,
    },
    /// Like `Describe`, but without asking for the status of the running workflows.
    Read,
    /// Creates or replaces the copy in a standby namespace.
    Import(Box<ScheduleImport>),
    /// Removes that copy.
    Discard,
    /// Removes a schedule of a deleted namespace at once, even if it is closed.
    Purge,
}

/// A schedule as another server has described it.
#[derive(Clone, Debug)]
pub struct ScheduleImport {
    /// The name of the namespace in this cluster.
    pub namespace: String,
    pub described: DescribeScheduleResponse,
    /// The outcome of earlier workflows, which the next one is told.
    pub last_result: Option<Payloads>,
    pub last_failure: Option<Failure>,
}

#[derive(Clone, Debug)]
pub enum ScheduleReply {
    Created {
        conflict_token: i64,
    },
    Done,
    Described(Box<DescribeScheduleResponse>),
    Times {
        times: Vec<Time>,
        /// Set if the search ran out of budget: there may be more times after this one.
        searched: Option<Time>,
    },
}

/// Encodes a conflict token for clients.
pub fn token_bytes(conflict_token: i64) -> Vec<u8> {
    conflict_token.to_be_bytes().to_vec()
}

/// Decodes a conflict token. A token that is too short becomes 0, which means no precondition.
pub(super) fn parse_token(bytes: &[u8]) -> i64 {
    bytes.first_chunk().map_or(0, |bytes| i64::from_be_bytes(*bytes))
}

/// The message names Temporal's scheduler workflow, because clients depend on it.
pub(super) fn not_found(schedule_id: &str) -> Reject {
    Reject::NotFound(format!("workflow not found for ID: temporal-sys-scheduler:{schedule_id}"))
}

/// The error with which Temporal's scheduler workflow answers a query without a time range.
pub(super) fn no_range() -> Reject {
    let message = "missing or invalid query";
    let failure = Failure {
        message: message.to_owned(),
        source: "GoSDK".to_owned(),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo::default())),
        ..Failure::default()
    };
    Reject::QueryFailed { message: message.to_owned(), failure: Some(Box::new(Proto(failure))) }
}

pub(super) fn ended() -> Reject {
    Reject::NotFound("workflow execution already completed".to_owned())
}

pub(super) fn not_open() -> Reject {
    Reject::NotFound("schedule not found".to_owned())
}

pub(super) fn exists(schedule_id: &str) -> Reject {
    Reject::AlreadyStarted {
        message: format!("schedule {schedule_id:?} is already registered"),
        start_request_id: String::new(),
        run_id: String::new(),
        first_run_id: String::new(),
    }
}

impl ScheduleRequest {
    pub(crate) fn only_reads(&self) -> bool {
        matches!(
            self,
            ScheduleRequest::Describe
                | ScheduleRequest::Read
                | ScheduleRequest::MatchingTimes { .. }
        )
    }

    /// A short name for metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            ScheduleRequest::Create(_) => "create_schedule",
            ScheduleRequest::Update(_) => "update_schedule",
            ScheduleRequest::Patch(_) => "patch_schedule",
            ScheduleRequest::Delete | ScheduleRequest::Purge => "delete_schedule",
            ScheduleRequest::Describe
            | ScheduleRequest::Read
            | ScheduleRequest::MatchingTimes { .. } => "read_schedule",
            ScheduleRequest::Import(_) => "import",
            ScheduleRequest::Discard => "discard",
        }
    }
}
