//! Conversions between a queue and the shard of a pending task: offers come in, matches and
//! rejections go back.

use everlog_state::{
    base::token::{TaskToken, TokenTask},
    task::{Offer, OfferedTask},
};
use everlog_types::{id::ShardId, key::RunKey};

use super::{Match, QueueKey, QueueKind, Rejection, Task, TaskKey};
use crate::{
    entity::EntityRequest,
    standalone::{
        Kind, StandaloneKey,
        request::{StandaloneRequest, StartStandaloneTask},
    },
    workflow::request::{
        Request, StartActivityTask, StartQueryTask, StartWorkflowTask, TaskRouting,
    },
};

impl QueueKind {
    /// The kind of the queue that a task is offered to.
    pub fn of(task: &OfferedTask) -> QueueKind {
        match task {
            OfferedTask::Workflow { sticky: true, .. }
            | OfferedTask::Query { sticky: true, .. } => QueueKind::Sticky,
            OfferedTask::Workflow { .. } | OfferedTask::Query { .. } => QueueKind::Workflow,
            OfferedTask::Activity { .. } | OfferedTask::StandaloneActivity { .. } => {
                QueueKind::Activity
            }
            OfferedTask::Nexus { .. } => QueueKind::Nexus,
        }
    }
}

impl Task {
    /// Converts a shard's offer into a task and the key of its unversioned queue.
    pub fn offered(shard: ShardId, offer: Offer) -> (QueueKey, Task) {
        let kind = QueueKind::of(&offer.task);
        let key = QueueKey::unversioned(&offer.run.workflow.namespace_id, &offer.queue, kind);
        let task = Task {
            key: TaskKey { run: offer.run, task: offer.task },
            shard,
            queued_at: offer.scheduled_time,
            priority_key: offer.priority,
            fairness: offer.fairness,
            deadline: offer.deadline,
            placement: offer.placement,
        };
        (key, task)
    }
}

impl Match {
    /// The name of the task queue as its users know it: for a sticky queue, that of the run's
    /// normal queue.
    pub fn task_queue(&self) -> &str {
        let normal = &self.task.placement.normal_queue;
        if self.queue.kind == QueueKind::Sticky && !normal.is_empty() {
            normal
        } else {
            &self.queue.name
        }
    }

    /// The request to the task's shard to start it for this poller. `routing` describes how it was
    /// routed to a version.
    pub fn start_request(&self, routing: TaskRouting) -> EntityRequest {
        let run: &RunKey = &self.task.key.run;
        let run_id = run.run_id.to_string();
        let poller = &self.poller;
        let identity = poller.identity.clone();
        let request_id = poller.request_id.clone();
        let queue = self.queue.name.to_string();
        let build_id = poller.version_capabilities.as_ref();
        let build_id =
            build_id.map(|capabilities| capabilities.build_id.clone()).unwrap_or_default();

        let request = match self.task.key.task {
            OfferedTask::Workflow { scheduled_event_id, attempt, .. } => {
                Request::StartWorkflowTask(StartWorkflowTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    queue,
                    identity,
                    request_id,
                    build_id,
                    routing,
                    lease: poller.lease,
                })
            }
            OfferedTask::Activity { scheduled_event_id, attempt, stamp } => {
                Request::StartActivityTask(StartActivityTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    stamp,
                    identity,
                    request_id,
                    build_id,
                    control_queue: poller.control_queue.clone(),
                    routing,
                    lease: poller.lease,
                })
            }
            OfferedTask::Query { id, .. } | OfferedTask::Nexus { id } => {
                Request::StartQueryTask(StartQueryTask { run_id, query: id, queue, identity })
            }
            OfferedTask::StandaloneActivity { attempt, stamp } => {
                let key = StandaloneKey { kind: Kind::Activity, named: run.workflow.clone() };
                let take = StartStandaloneTask {
                    run_id,
                    attempt,
                    stamp,
                    identity,
                    request_id,
                    build_id,
                    control_queue: poller.control_queue.clone(),
                    sdk_name: poller.sdk_name.clone(),
                    sdk_version: poller.sdk_version.clone(),
                    lease: poller.lease,
                };
                return (key, StandaloneRequest::StartActivityTask(take)).into();
            }
        };
        (run.workflow.clone(), request).into()
    }
}

/// The request that returns an undelivered task to its shard, or `None` if the shard keeps no state
/// for it.
pub fn returned(token: TaskToken) -> Option<EntityRequest> {
    let named = token.workflow().clone();
    match token.task {
        TokenTask::Workflow { .. } | TokenTask::Activity { .. } => {
            Some((named, Request::ReturnTask(token)).into())
        }
        TokenTask::StandaloneActivity { .. } => Some(
            (
                StandaloneKey { kind: Kind::Activity, named },
                StandaloneRequest::ReturnActivity(token),
            )
                .into(),
        ),
        TokenTask::Query { .. } | TokenTask::Nexus { .. } | TokenTask::Replay { .. } => None,
    }
}

impl TaskKey {
    /// The request to the shard when the queue rejects this task, if the shard has to act on that.
    pub fn rejected(&self, reason: Rejection) -> Option<Request> {
        let run_id = self.run.run_id.to_string();
        match (&self.task, reason) {
            (
                &OfferedTask::Workflow { scheduled_event_id, sticky: true, .. },
                Rejection::NoPoller,
            ) => Some(Request::NoPoller { run_id, scheduled_event_id, query: None, sticky: true }),
            (&OfferedTask::Query { id, sticky }, Rejection::NoPoller) => {
                Some(Request::NoPoller { run_id, scheduled_event_id: 0, query: Some(id), sticky })
            }
            _ => None,
        }
    }
}
