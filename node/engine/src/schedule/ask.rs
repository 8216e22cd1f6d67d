//! What a schedule asks of workflows, which mostly live in other shards.
//!
//! A question is repeated until it is answered, also by the next leader, so each of them is one that may be
//! asked twice: a start names itself by its request id, a cancellation or termination names the chain that it
//! is meant for, and looking changes nothing.

use everlog_proto::api::{
    common::v1::Payloads, failure::v1::Failure, workflowservice::v1::StartWorkflowExecutionRequest,
};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, reject::Reject};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Ask {
    Start(Box<Proto<StartWorkflowExecutionRequest>>),
    Cancel(Stopping),
    Terminate(Stopping),
    /// Whether the chain that began with this run has come to its end; answered when it has, or after a time.
    Watch {
        first_run_id: String,
        timeout_ms: u64,
    },
}

/// Whom to stop, and how to say so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stopping {
    pub first_run_id: String,
    pub request_id: String,
    pub identity: String,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Asked {
    Started { run_id: String },
    Done,
    Running,
    Closed(Box<Closed>),
    Rejected(Reject),
}

/// How a chain of runs ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Closed {
    pub status: i32,
    pub result: Option<Proto<Payloads>>,
    pub failure: Option<Proto<Failure>>,
}

/// Whether asking again may help.
pub fn is_passing(reject: &Reject) -> bool {
    matches!(
        reject,
        Reject::Unavailable(_)
            | Reject::Overloaded(_)
            | Reject::BusyWorkflow(_)
            | Reject::DeadlineExceeded(_)
            | Reject::Internal(_)
    )
}
