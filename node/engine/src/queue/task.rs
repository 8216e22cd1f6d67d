//! What waits in a queue: the name of a task, not the task itself.

use crate::{
    base::{
        fairness::{self, Fairness},
        key::{RunKey, WorkflowKey},
        time::Time,
    },
    deployment::Placement,
    shard::OfferedTask,
};

/// Names one attempt of one task. Two offers with the same key are the same task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskKey {
    pub run: RunKey,
    pub task: OfferedTask,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    pub key: TaskKey,
    /// The shard that offers the task and that a match is reported to.
    pub shard: u16,
    /// When the task became due. Within a priority the oldest goes first, also after it was offered anew.
    pub queued_at: Time,
    /// The API's priority key: 1 is served first, 0 means that none was given.
    pub priority_key: i32,
    pub fairness: Fairness,
    /// When nobody waits for a Nexus request any more; when a query is too late to wait for a worker to come.
    pub deadline: Option<Time>,
    /// What its run says about the workers that may have it.
    pub placement: Placement,
}

impl TaskKey {
    /// A Nexus request is known by its number alone.
    pub fn nexus(namespace_id: &str, id: u64) -> TaskKey {
        TaskKey { run: WorkflowKey::new(namespace_id, "").run(""), task: OfferedTask::Nexus { id } }
    }
}

impl Task {
    /// The priority in force.
    pub fn priority(&self) -> i32 {
        fairness::priority(self.priority_key)
    }

    /// Someone waits for the answer to a query, and it costs the worker little: it overtakes the backlog.
    pub(super) fn is_query(&self) -> bool {
        matches!(self.key.task, OfferedTask::Query { .. })
    }
}
