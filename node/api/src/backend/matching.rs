//! Task queues: long polls, Nexus dispatch and queue descriptions.

use std::{collections::BTreeMap, time::Duration};

use everlog_engine::{
    deployment::WorkerVersion,
    queue::{Description, QueueKey},
    workflow::reply::WorkflowTaskReply,
};
use everlog_proto::api::{
    deployment::v1::WorkerDeploymentOptions,
    failure::v1::Failure,
    nexus::v1::{HandlerError, Request as NexusRequest, Response},
    workflowservice::v1::{
        DescribeTaskQueueRequest, DescribeTaskQueueResponse, PollActivityTaskQueueResponse,
        PollNexusTaskQueueResponse,
    },
};
use everlog_state::{
    base::{codec::Proto, token::DeliveryId},
    lease::Lease,
};
use everlog_types::{id::NamespaceId, key::RunKey};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::CallError;

/// The task queues that this node owns.
///
/// A poll returns `None` shortly before its deadline, when the node stops, or when its worker shuts
/// down. Dropping the future removes the poller from the queue.
#[tonic::async_trait]
pub trait Matching: Send + Sync {
    async fn poll_workflow_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<WorkflowTaskReply>>, CallError>;

    async fn poll_activity_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollActivityTaskQueueResponse>>, CallError>;

    async fn poll_nexus_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollNexusTaskQueueResponse>>, CallError>;

    /// Begins a [delivery](crate::delivery), which must then be finished or abandoned.
    fn begin_delivery(&self) -> DeliveryId;

    /// Notes that a delivery, of this node or another, carries the task with this token.
    fn add_to_delivery(&self, id: DeliveryId, token: &[u8]);

    /// Notes that the response of a delivery has been sent.
    fn finish_delivery(&self, id: DeliveryId);

    /// Returns all tasks of a delivery to their queues, even those that start later. The attempt of a
    /// forwarded one must fail.
    fn abandon_delivery(&self, id: DeliveryId);

    /// Reports a workflow task that is left to its timeout, because its history is lost.
    fn report_unreadable_task(&self, run: &RunKey);

    /// Passes a worker's response to the Nexus request `id`. Returns `false` if that request is no
    /// longer waiting.
    async fn respond_nexus_task(
        &self,
        namespace_id: &NamespaceId,
        id: u64,
        outcome: NexusTaskOutcome,
    ) -> bool;

    /// Sends a Nexus request to a worker of `queue`, on whichever node owns it, and waits for the
    /// response.
    async fn dispatch_nexus_task(
        &self,
        namespace_id: &NamespaceId,
        queue: &str,
        request: NexusRequest,
        within: Duration,
    ) -> NexusTaskOutcome;

    async fn describe_task_queue(
        &self,
        namespace_id: &NamespaceId,
        request: DescribeTaskQueueRequest,
    ) -> Result<DescribeTaskQueueResponse, CallError>;

    /// Describes each version of a queue that has recently had tasks or polls.
    async fn describe_versions(
        &self,
        queue: QueueKey,
    ) -> Result<BTreeMap<Option<WorkerVersion>, Description>, CallError>;
}

/// A worker's long poll for a task.
#[derive(Clone, Debug)]
pub struct Poll {
    pub namespace_id: NamespaceId,
    pub namespace: String,
    pub queue: String,
    pub sticky: bool,
    /// For a sticky queue, the name of its normal queue.
    pub normal_queue: String,
    pub identity: String,
    /// Identifies the worker process, so that its polls can be canceled when it shuts down.
    pub worker_instance_key: String,
    /// The worker's queue for worker commands, or empty.
    pub control_queue: String,
    /// The lease on the task that the poll gets.
    pub lease: Option<Lease>,
    /// Contains the id of the poll's [delivery](crate::delivery).
    pub request_id: String,
    /// Empty if the worker reports none.
    pub build_id: String,
    /// The worker's deployment and version.
    pub deployment: Option<WorkerDeploymentOptions>,
    /// From the headers `client-name` and `client-version`.
    pub sdk_name: String,
    pub sdk_version: String,
    /// The rate limit that the worker requests for an activity queue.
    pub tasks_per_second_max: Option<f64>,
    /// How long the worker is listed as a poller after this poll.
    pub listed_for: Duration,
    /// The caller's deadline. The queue responds shortly before it, because a task in a response
    /// that races the deadline would be started without reaching a worker.
    pub deadline: Instant,
}

/// The result of dispatching a Nexus request to a worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NexusTaskOutcome {
    Completed(Proto<Response>),
    /// The handler failed. Older workers send `error`, newer ones `failure`.
    Failed {
        error: Option<Proto<HandlerError>>,
        failure: Option<Proto<Failure>>,
    },
    /// No worker picked up the request, or responded, in time.
    TimedOut,
    /// The queue changed owner while the request waited. The request must be sent to the new owner.
    Moved,
}
