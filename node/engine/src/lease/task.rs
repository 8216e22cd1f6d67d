//! The tasks that have a lease, as a shard reports them.

use everlog_state::{
    base::token::{TaskToken, TokenTask},
    lease::Lease,
    standalone::{Kind, Standalone, StandaloneKey},
    workflow::execution::Execution,
};
use everlog_types::{id::NamespaceId, key::RunKey, time::Time};
use serde::{Deserialize, Serialize};

use crate::{
    entity::EntityRequest,
    standalone::request::StandaloneRequest,
    workflow::{
        leader_state::LeaderState,
        request::{EndLease, LeaseEnd, Request},
    },
};

/// A worker that takes leases. Its callers choose the id, so it is valid only in one namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkerKey {
    pub namespace_id: NamespaceId,
    pub id: u64,
}

/// A started task that has a lease. The oldest sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasedTask {
    /// The wall-clock time of its start.
    pub started: Time,
    pub lease: Lease,
    pub kind: TaskKind,
    pub run: RunKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskKind {
    Workflow,
    /// With its scheduled event id.
    Activity(i64),
    StandaloneActivity,
}

/// A change of the leases that a shard's leader knows.
#[derive(Debug)]
pub enum LeaseChange {
    /// It may be reported more than once.
    Began(LeasedTask),
    Ended(LeasedTask),
    /// The leader has stepped down.
    AllDropped,
}

impl LeasedTask {
    pub(crate) fn of_workflow_task(run: &Execution, state: &LeaderState) -> Option<LeasedTask> {
        let task = state.started.as_ref()?;
        Some(LeasedTask {
            lease: task.lease?,
            started: run.wall_time(task.time),
            kind: TaskKind::Workflow,
            run: run.key().clone(),
        })
    }

    pub(crate) fn of_activity(run: &Execution, scheduled_event_id: i64) -> Option<LeasedTask> {
        let activity = run.activities.get(&scheduled_event_id).filter(|_| run.is_running())?;
        let start = activity.started.as_ref()?;
        Some(LeasedTask {
            lease: activity.lease()?,
            started: run.wall_time(start.time),
            kind: TaskKind::Activity(scheduled_event_id),
            run: run.key().clone(),
        })
    }

    pub(crate) fn of_standalone(state: &Standalone) -> Option<LeasedTask> {
        let activity = &state.running_activity()?.activity;
        Some(LeasedTask {
            lease: activity.lease()?,
            started: activity.started.as_ref()?.time,
            kind: TaskKind::StandaloneActivity,
            run: state.run.run.clone(),
        })
    }

    /// The attempt of an activity that a token names, if it has a lease.
    pub fn of_activity_token(token: &TaskToken) -> Option<LeasedTask> {
        let (kind, started, lease) = match token.task {
            TokenTask::Activity { scheduled_event_id, started, lease, .. } => {
                (TaskKind::Activity(scheduled_event_id), started, lease?)
            }
            TokenTask::StandaloneActivity { started, lease, .. } => {
                (TaskKind::StandaloneActivity, started, lease?)
            }
            _ => return None,
        };
        Some(LeasedTask { started, lease, kind, run: token.run.clone() })
    }

    pub fn worker(&self) -> WorkerKey {
        WorkerKey { namespace_id: self.run.workflow.namespace_id.clone(), id: self.lease.worker }
    }

    /// The request to the task's shard that ends the lease.
    pub fn end(&self, end: LeaseEnd) -> EntityRequest {
        let LeasedTask { started, lease, .. } = *self;
        let request = EndLease { run_id: self.run.run_id.to_string(), lease, started, end };
        let named = self.run.workflow.clone();
        match self.kind {
            TaskKind::Workflow => (named, Request::EndLease(request, None)).into(),
            TaskKind::Activity(id) => (named, Request::EndLease(request, Some(id))).into(),
            TaskKind::StandaloneActivity => {
                let key = StandaloneKey { kind: Kind::Activity, named };
                (key, StandaloneRequest::EndLease(request)).into()
            }
        }
    }
}
