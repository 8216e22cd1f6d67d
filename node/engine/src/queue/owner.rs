//! The talk between a queue and the shard that owes a task: an offer comes in, a match or a rejection goes back.

use super::{Match, QueueKey, QueueKind, Rejection, Task, TaskKey};
use crate::{
    base::{
        key::RunKey,
        token::{TaskToken, TokenTask},
    },
    entity::EntityRequest,
    shard::{Offer, OfferedTask, QueueFull},
    standalone::{
        Kind, StandaloneKey,
        request::{StandaloneRequest, TakeStandaloneActivity},
    },
    workflow::request::{Request, Routed, TakeActivityTask, TakeQuery, TakeWorkflowTask},
};

impl Task {
    /// An offer of a shard as a task, and the queue where it belongs.
    pub fn offered(shard: u16, offer: Offer) -> (QueueKey, Task) {
        let kind = match &offer.task {
            OfferedTask::Workflow { sticky: true, .. } | OfferedTask::Query { sticky: true, .. } => {
                QueueKind::Sticky
            }
            OfferedTask::Workflow { .. } | OfferedTask::Query { .. } => QueueKind::Workflow,
            OfferedTask::Activity { .. } | OfferedTask::StandaloneActivity { .. } => QueueKind::Activity,
            OfferedTask::Nexus { .. } => QueueKind::Nexus,
        };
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

impl QueueKey {
    /// The word to a task's shard when this queue has no room for it.
    pub fn has_no_room(&self, task: Task) -> QueueFull {
        let version = self.version.as_ref().map(|version| (&version.deployment, &version.build_id));
        QueueFull {
            queue: self.name.to_string(),
            lane: format!("{:?} {version:?}", self.kind),
            priority: task.priority(),
            queued_at: task.queued_at,
            run: task.key.run,
            task: task.key.task,
        }
    }
}

impl Match {
    /// The question to the task's shard: shall this poller have it? `routed` says by which version of the workers
    /// the task came here.
    pub fn take(&self, routed: Routed) -> EntityRequest {
        let run: &RunKey = &self.task.key.run;
        let run_id = run.run_id.to_string();
        let poller = &self.poller;
        let (identity, request_id) = (poller.identity.clone(), poller.request_id.clone());
        let queue = self.queue.name.to_string();
        let build_id = poller.version_capabilities.as_ref();
        let build_id = build_id.map(|capabilities| capabilities.build_id.clone()).unwrap_or_default();
        let request = match self.task.key.task {
            OfferedTask::Workflow { scheduled_event_id, attempt, .. } => {
                Request::TakeWorkflowTask(TakeWorkflowTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    queue,
                    identity,
                    request_id,
                    build_id,
                    routed,
                })
            }
            OfferedTask::Activity { scheduled_event_id, attempt, stamp } => {
                Request::TakeActivityTask(TakeActivityTask {
                    run_id,
                    scheduled_event_id,
                    attempt,
                    stamp,
                    identity,
                    request_id,
                    build_id,
                    routed,
                })
            }
            OfferedTask::Query { id, .. } | OfferedTask::Nexus { id } => {
                Request::TakeQuery(TakeQuery { run_id, query: id, queue, identity })
            }
            OfferedTask::StandaloneActivity { attempt, stamp } => {
                let key = StandaloneKey { kind: Kind::Activity, named: run.workflow.clone() };
                let take = TakeStandaloneActivity {
                    run_id,
                    attempt,
                    stamp,
                    identity,
                    request_id,
                    build_id,
                    sdk_name: poller.sdk_name.clone(),
                    sdk_version: poller.sdk_version.clone(),
                };
                return (key, StandaloneRequest::TakeActivity(take)).into();
            }
        };
        (run.workflow.clone(), request).into()
    }
}

/// The word to a shard that the task with this token has reached no worker. None if the shard keeps nothing of it.
pub fn returned(token: TaskToken) -> Option<EntityRequest> {
    let named = token.workflow().clone();
    match token.task {
        TokenTask::Workflow { .. } | TokenTask::Activity { .. } => {
            Some((named, Request::ReturnTask(token)).into())
        }
        TokenTask::StandaloneActivity { .. } => Some(
            (StandaloneKey { kind: Kind::Activity, named }, StandaloneRequest::ReturnActivity(token)).into(),
        ),
        TokenTask::Query { .. } | TokenTask::Nexus { .. } => None,
    }
}

impl TaskKey {
    /// The word to the shard when the queue will not keep the task, if the shard then has something to decide.
    pub fn rejected(&self, reason: Rejection) -> Option<Request> {
        let run_id = self.run.run_id.to_string();
        let silence = if let Rejection::Silent(silence) = reason { Some(silence) } else { None };
        match (&self.task, reason) {
            (OfferedTask::Workflow { scheduled_event_id, sticky: true, .. }, Rejection::NoPoller) => {
                let scheduled_event_id = *scheduled_event_id;
                Some(Request::NoPoller { run_id, scheduled_event_id, query: None, sticky: true, silence })
            }
            (OfferedTask::Query { id, sticky }, Rejection::NoPoller | Rejection::Silent(_)) => {
                let (query, sticky) = (Some(*id), *sticky);
                Some(Request::NoPoller { run_id, scheduled_event_id: 0, query, sticky, silence })
            }
            _ => None,
        }
    }
}
