//! The calls for workflows that a node has recently rejected.
//!
//! A rejected call changes nothing, so its run knows only that a response or a signal is missing.
//! Each node keeps the latest rejections in memory, and the run's leader decides which of them
//! still explain anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::{
    api::enums::v1::TaskQueueType,
    inspect::v1::{Cause, ReceivedSignal, Wait},
};
use everlog_state::{
    base::token::{TaskToken, TokenTask},
    workflow::execution::Execution,
};
use everlog_types::{id::NamespaceId, key::WorkflowKey, time::Time};
use serde::{Deserialize, Serialize};

use super::REASON_BYTES_MAX;
use crate::{
    base::text::truncated,
    workflow::failures::{TIMEOUT, error_type},
};

/// Maximum number of workflows of one namespace, and of namespaces. The least recent one is
/// dropped.
pub const WORKFLOWS_MAX: usize = 256;
const NAMESPACES_MAX: usize = 32;
const KEPT: Duration = Duration::from_secs(60 * 60);

/// The task or the message that a call was meant for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Subject {
    WorkflowTask {
        run_id: String,
        started_event_id: i64,
    },
    Activity {
        run_id: String,
        scheduled_event_id: i64,
    },
    Signal {
        name: String,
    },
    Update,
    /// Any task of a queue. See [`poll_key`].
    Poll,
}

/// The key under which the rejected polls of a task queue are kept, in place of a workflow's.
pub fn poll_key(namespace_id: &NamespaceId, kind: TaskQueueType, queue: &str) -> WorkflowKey {
    WorkflowKey::new(namespace_id, &format!("/_sys/polls/{}/{queue}", kind as i32))
}

/// Names the cause if a task lacks a worker only because the polls of its queue are rejected.
pub fn explain_queue(
    wait: &mut Wait,
    namespace_id: &NamespaceId,
    rejections: &BTreeMap<WorkflowKey, Rejection>,
    now: Time,
) {
    /// A worker whose polls are rejected repeats them within this time.
    const BACKOFF_MAX: Duration = Duration::from_secs(60);

    let lacks_worker =
        matches!(wait.cause(), Cause::NoPollers | Cause::VersionWithoutWorkers | Cause::Backlog);
    let Some(queue) = wait.queue.as_ref().filter(|_| lacks_worker) else { return };
    let Some(rejection) = rejections.get(&poll_key(namespace_id, queue.r#type(), &queue.name))
    else {
        return;
    };

    let is_polled = queue.last_poll_time.is_some_and(|at| Time::from_proto(&at) > rejection.last);
    if !is_polled && now.since(rejection.last) <= BACKOFF_MAX {
        wait.set_cause(Cause::CallRejected);
        wait.error.clone_from(&rejection.reason);
    }
}

impl Subject {
    pub fn of_signal(name: &str) -> Subject {
        Subject::Signal { name: truncated(name, REASON_BYTES_MAX) }
    }

    /// The subject of a worker's response. `None` unless the task is one of a workflow.
    pub fn of_token(token: &TaskToken) -> Option<Subject> {
        let run_id = token.run.run_id.to_string();
        match token.task {
            TokenTask::Workflow { started_event_id, .. } => {
                Some(Subject::WorkflowTask { run_id, started_event_id })
            }
            TokenTask::Activity { scheduled_event_id, .. } => {
                Some(Subject::Activity { run_id, scheduled_event_id })
            }
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rejection {
    pub workflow: WorkflowKey,
    pub subject: Subject,
    pub method: String,
    pub reason: String,
    /// The first and the last time at which this method was rejected for the workflow.
    pub first: Time,
    pub last: Time,
}

impl Rejection {
    /// The wait of a run that still lacks what the call would have delivered.
    pub fn wait(&self, run: &Execution) -> Option<Wait> {
        let is_before = |own: Time| run.wall_time(own) <= self.last;
        let mut wait = Wait {
            cause: Cause::CallRejected.into(),
            since: Some(self.first.proto()),
            name: self.method.clone(),
            error: self.reason.clone(),
            ..Wait::default()
        };

        let is_missing = match &self.subject {
            Subject::WorkflowTask { run_id, started_event_id } => {
                run_id == run.run_id()
                    && run.tasks.pending.is_some()
                    && run.tasks.last_completed_started_event_id < *started_event_id
                    // An invalid command has failed the task, with the same text.
                    && run.tasks.problems.error != self.reason
            }
            Subject::Activity { run_id, scheduled_event_id } => {
                let activity =
                    run.activities.get(scheduled_event_id).filter(|_| run_id == run.run_id())?;
                wait.id = activity.id().to_owned();
                let has_timed_out = error_type(activity.last_failure.as_deref()) == TIMEOUT;
                activity.heartbeat_time.is_none_or(is_before)
                    && (has_timed_out || activity.last_attempt_complete_time.is_none_or(is_before))
            }
            Subject::Signal { name } => {
                wait.signals
                    .push(ReceivedSignal { name: name.clone(), time: Some(self.last.proto()) });
                is_before(run.start_time)
                    && !run.requests.may_have_signal_after(name, run.run_time(self.last))
            }
            Subject::Update => is_before(run.latest),
            Subject::Poll => false,
        };
        (is_missing && run.is_running()).then_some(wait)
    }

    /// Whether the rejection is the cause of a failing wait, which then only says that a task has
    /// timed out.
    pub fn explains(&self, run: &Execution, cause: Cause, activity_type: &str) -> bool {
        match &self.subject {
            Subject::WorkflowTask { .. } => {
                cause == Cause::WorkflowTaskFailing && run.tasks.problems.error_type == TIMEOUT
            }
            Subject::Activity { scheduled_event_id, .. } => {
                let activity =
                    run.activities.get(scheduled_event_id).filter(|it| it.kind() == activity_type);
                cause == Cause::ActivityFailing
                    && activity.is_some_and(|it| error_type(it.last_failure.as_deref()) == TIMEOUT)
            }
            Subject::Signal { .. } | Subject::Update | Subject::Poll => false,
        }
    }
}

/// The latest rejection for each workflow, on one node.
#[derive(Debug, Default)]
pub struct Rejections {
    namespaces: BTreeMap<NamespaceId, OfNamespace>,
}

#[derive(Debug, Default)]
struct OfNamespace {
    workflows: BTreeMap<WorkflowKey, Rejection>,
    by_age: BTreeSet<(Time, WorkflowKey)>,
}

impl Rejections {
    pub fn record(
        &mut self,
        now: Time,
        workflow: WorkflowKey,
        subject: Subject,
        method: &str,
        reason: &str,
    ) {
        if self.namespaces.len() == NAMESPACES_MAX
            && !self.namespaces.contains_key(&workflow.namespace_id)
        {
            let quietest =
                self.namespaces.iter().min_by_key(|(_, it)| it.by_age.last().map(|(at, _)| *at));
            let quietest = quietest.expect("the maximum is not zero").0.clone();
            self.namespaces.remove(&quietest);
        }
        let OfNamespace { workflows, by_age } =
            self.namespaces.entry(workflow.namespace_id.clone()).or_default();

        let mut first = now;
        if let Some(earlier) = workflows.remove(&workflow) {
            by_age.remove(&(earlier.last, workflow.clone()));
            if earlier.method == method && now.since(earlier.last) < KEPT {
                first = earlier.first;
            }
        } else if workflows.len() == WORKFLOWS_MAX {
            workflows.remove(&by_age.pop_first().expect("every rejection has an age").1);
        }

        let reason = truncated(reason, REASON_BYTES_MAX);
        by_age.insert((now, workflow.clone()));
        workflows.insert(
            workflow.clone(),
            Rejection { workflow, subject, method: method.to_owned(), reason, first, last: now },
        );
    }

    /// The recent rejections in some namespaces.
    pub fn list(&self, now: Time, namespace_ids: &BTreeSet<NamespaceId>) -> Vec<Rejection> {
        let wanted = self.namespaces.iter().filter(|(id, _)| namespace_ids.contains(*id));
        let all = wanted.flat_map(|(_, namespace)| namespace.workflows.values());
        all.filter(|rejection| now.since(rejection.last) < KEPT).cloned().collect()
    }
}

/// Keeps the latest of the rejections that several nodes have for one workflow.
pub fn merge(of_nodes: impl IntoIterator<Item = Rejection>) -> BTreeMap<WorkflowKey, Rejection> {
    let mut all: Vec<_> = of_nodes.into_iter().collect();
    all.sort_by_key(|rejection| rejection.last);
    all.into_iter().map(|rejection| (rejection.workflow.clone(), rejection)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recent_workflows_and_namespaces_are_dropped() {
        let namespaces: BTreeSet<NamespaceId> =
            (0..=NAMESPACES_MAX).map(|n| format!("{n:02}").as_str().into()).collect();
        let mut rejections = Rejections::default();
        let mut now = Time(0);
        for namespace_id in &namespaces {
            for n in (0..=WORKFLOWS_MAX).chain([1]) {
                now = now + Duration::from_millis(1);
                let workflow = WorkflowKey::new(namespace_id, &n.to_string());
                rejections.record(now, workflow, Subject::Update, "Update", "quota");
            }
        }

        let kept = rejections.list(now, &namespaces);
        assert_eq!(kept.len(), NAMESPACES_MAX * WORKFLOWS_MAX);
        assert!(
            kept.iter()
                .all(|it| &*it.workflow.workflow_id != "0" && &*it.workflow.namespace_id != "00")
        );
        assert_eq!(kept.iter().filter(|it| it.first < it.last).count(), NAMESPACES_MAX);
        assert_eq!(rejections.list(now + KEPT, &namespaces), []);
    }
}
