//! The questions and answers of a backend that have no type in the engine.

use everlog_engine::{
    base::codec::Proto,
    worker::{self, WorkerQuery},
};
use everlog_proto::api::{
    failure::v1::Failure,
    nexus::v1::{HandlerError, Response},
    taskqueue::v1::TaskQueueStats,
    worker::v1::WorkerHeartbeat,
};
use serde::{Deserialize, Serialize};

/// The namespace that is there from the beginning.
pub const DEFAULT_NAMESPACE: &str = "default";

/// What the home of a queue has seen of a version's workers and tasks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct QueueSeen {
    /// Some have polled lately.
    pub is_polled: bool,
    /// Tasks wait for them, or have come lately.
    pub is_busy: bool,
    pub stats: Proto<TaskQueueStats>,
    pub stats_by_priority: Vec<(i32, Proto<TaskQueueStats>)>,
}

impl QueueSeen {
    pub fn stats(&self) -> TaskQueueStats {
        self.stats.0
    }

    pub fn stats_by_priority(&self) -> impl Iterator<Item = (i32, TaskQueueStats)> {
        self.stats_by_priority.iter().map(|(priority, stats)| (*priority, stats.0))
    }
}

/// What a worker answered, or that none did.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NexusAnswered {
    Completed(Proto<Response>),
    /// The handler could not carry it out. Older workers send the error, newer ones the failure.
    Failed {
        error: Option<Proto<HandlerError>>,
        failure: Option<Proto<Failure>>,
    },
    /// No worker took it in time, or none answered.
    TimedOut,
    /// The queue has moved while the request waited: it is made again where the queue is now.
    Moved,
}

/// Which workers of a namespace are meant.
#[derive(Debug)]
pub struct Choice {
    pub query: WorkerQuery,
    /// The server's own workers too.
    pub with_system: bool,
}

impl Choice {
    pub fn is_of(&self, worker: &WorkerHeartbeat) -> bool {
        (self.with_system || !worker::is_system(worker)) && self.query.matches(worker)
    }
}

/// Part of a list, in the order of the workers' keys.
#[derive(Clone, Debug, Default)]
pub struct WorkerPage {
    pub workers: Vec<WorkerHeartbeat>,
    /// The key after which the list goes on.
    pub next: Option<String>,
}
