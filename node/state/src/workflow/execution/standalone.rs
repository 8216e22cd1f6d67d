//! The data types of a standalone run's mutable state.
//!
//! They are built from the same parts as a workflow's state and are returned in the same
//! [`Reply`](crate::workflow::reply::Reply). Their behavior is in [`crate::standalone`].

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::{
    common::v1::{Header, Link, Payload, Payloads},
    failure::v1::Failure,
    nexus::v1::PropagatedSerializationContext,
    sdk::v1::UserMetadata,
};
use serde::{Deserialize, Serialize};

use super::Activity;
use crate::{
    base::{codec::Proto, dedup::RecentCommands, shared::Shared, standalone_key::StandaloneRun, time::Time},
    workflow::nexus::{NexusOperation, callback::Callback},
};

/// The state of one run. Stored in format version 1, which is frozen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Standalone {
    pub run: StandaloneRun,
    /// The number of changes applied. A log entry names the version that it applies to.
    pub version: u64,
    /// The number of records applied. Long polls compare it.
    pub transitions: i64,
    pub create_request_id: String,
    /// The run that was the latest of this id before this one, or empty.
    pub previous_run_id: String,
    pub start_time: Time,
    pub status: Status,
    pub close_time: Option<Time>,
    /// The end of the retention period of a closed run.
    pub retain_until: Option<Time>,
    pub deleted: bool,
    pub args: Shared<StartArgs>,
    /// Links, by the id of the request that attached them.
    pub links: Vec<(String, Vec<Proto<Link>>)>,
    pub cancel: Option<CancelRequest>,
    pub terminate_request_id: String,
    pub outcome: Option<Shared<Outcome>>,
    pub body: Body,
    /// Completion callbacks of an activity.
    pub callbacks: Vec<Callback>,
}

/// The immutable fields of the start request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StartArgs {
    pub input: Option<Proto<Payloads>>,
    pub header: Option<Proto<Header>>,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The context of the Nexus caller that started an activity.
    pub serialization_context: Option<Proto<PropagatedSerializationContext>>,
    pub search_attributes: BTreeMap<String, Proto<Payload>>,
}

/// The kind-specific state. Stored: append variants, never reorder them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// Before the first record.
    #[default]
    None,
    Activity(Shared<ActivityBody>),
    Operation(Shared<OperationBody>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Running,
    Completed,
    Failed,
    Canceled,
    Terminated,
    TimedOut,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelRequest {
    pub request_id: String,
    pub identity: String,
    pub reason: String,
    pub time: Time,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    pub result: Option<Proto<Payloads>>,
    /// Set unless the run completed successfully.
    pub failure: Option<Proto<Failure>>,
    /// The API's `RetryState`.
    pub retry_state: i32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActivityBody {
    /// The attempt state, shared with workflow activities. Input and header are in [`StartArgs`], and the cancel
    /// request is in [`Standalone::cancel`].
    pub activity: Activity,
    /// The delay of the first attempt. Clients can distinguish an unset delay from zero.
    pub start_delay: Option<Duration>,
    /// The heartbeat count over all attempts.
    pub heartbeats: i64,
    /// The SDK of the worker that ran the last attempt.
    pub sdk_name: String,
    pub sdk_version: String,
    /// A reset that takes effect when the started attempt ends.
    pub reset: Option<ResetRequest>,
    /// The delay from the start request, which `activity.original_options` does not include.
    pub original_start_delay: Option<Duration>,
    pub commands: RecentCommands,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OperationBody {
    /// The call state, shared with workflow operations. It keeps the input, because descriptions include it.
    pub operation: NexusOperation,
    /// The identity of the client that started the operation.
    pub identity: String,
    /// The handler's run that sent the completion, or empty. Used to recognize duplicates.
    pub completed_by: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetRequest {
    pub drops_heartbeats: bool,
    pub keeps_pause: bool,
    pub restores_options: bool,
}
