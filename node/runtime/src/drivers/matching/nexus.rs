//! The Nexus requests in flight in a partition: waiting for a poller, and then for that worker's
//! response.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use everlog_api::backend::NexusTaskOutcome;
use everlog_common::random;
use everlog_engine::{
    deployment::Placement,
    queue::{QueueKey, Rejection, Task, TaskKey},
};
use everlog_proto::api::workflowservice::v1::PollNexusTaskQueueResponse;
use everlog_state::base::{
    fairness::Fairness,
    token::{TaskToken, TokenTask},
};
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::WorkflowKey,
    time::Time,
};
use prost::Message as _;
use tokio::sync::oneshot;

use crate::drivers::nexus::{NexusDispatch, format_timeout};

/// The memory of a request and of the task that waits for it, besides its encoded size.
const REQUEST_BYTES: usize = 4 << 10;

/// The header with the time that a worker has left. The caller sets the same header in lower case;
/// SDKs read either.
const TIMEOUT_HEADER: &str = "Request-Timeout";

/// Abandoned requests are removed after this many arrivals.
const SWEEP_EVERY: usize = 1_000;

/// Keyed by a random id, so that a late response to a previous owner's request matches nothing
/// here.
pub(super) struct NexusRequests {
    partition: usize,
    partitions: usize,
    waiting: BTreeMap<u64, Waiting>,
    arrivals: usize,
}

struct Waiting {
    /// Owned by the caller, so that the payload is freed as soon as that leaves.
    dispatch: Weak<NexusDispatch>,
    until: Time,
    reply: oneshot::Sender<NexusTaskOutcome>,
}

/// The memory of a waiting request.
pub(super) fn bytes_of(dispatch: &NexusDispatch) -> usize {
    REQUEST_BYTES + dispatch.queue.len() + dispatch.request.encoded_len()
}

/// The partition in which the request with this id waits.
pub(super) fn partition_of(id: u64, partitions: usize) -> usize {
    (id % partitions as u64) as usize
}

impl NexusRequests {
    pub(super) fn new(partition: usize, partitions: usize) -> NexusRequests {
        NexusRequests { partition, partitions, waiting: BTreeMap::new(), arrivals: 0 }
    }

    /// A random id that [`partition_of`] maps to this partition.
    fn new_id(&self) -> u64 {
        let partitions = self.partitions as u64;
        random::seed() % (u64::MAX / partitions) * partitions + self.partition as u64
    }

    /// Adds a request, and returns the task to offer to its queue. `None` if its caller has given
    /// up.
    pub(super) fn wait(
        &mut self,
        now: Time,
        dispatch: &Weak<NexusDispatch>,
        reply: oneshot::Sender<NexusTaskOutcome>,
    ) -> Option<(QueueKey, Task)> {
        let dispatch = dispatch.upgrade()?;
        self.arrivals += 1;
        if self.arrivals.is_multiple_of(SWEEP_EVERY) {
            self.waiting.retain(|_, waiting| !waiting.reply.is_closed());
        }

        let id = self.new_id();
        let key = dispatch.key();
        let until = now + dispatch.within;
        let task = Task {
            key: TaskKey::nexus(&dispatch.namespace_id, id),
            shard: ShardId::new(0),
            queued_at: now,
            priority_key: 0,
            fairness: Fairness::default(),
            deadline: Some(until),
            placement: Placement::default(),
        };
        self.waiting.insert(id, Waiting { dispatch: Arc::downgrade(&dispatch), until, reply });
        Some((key, task))
    }

    /// The poll response for a request. `None` if its caller has given up.
    pub(super) fn poll_response(
        &mut self,
        now: Time,
        id: u64,
    ) -> Option<PollNexusTaskQueueResponse> {
        let waiting = self.waiting.get(&id)?;
        let Some(dispatch) = waiting.dispatch.upgrade() else {
            self.waiting.remove(&id);
            return None;
        };

        let run = WorkflowKey::new(&dispatch.namespace_id, &dispatch.queue).run("");
        let mut request = dispatch.request.0.clone();
        let left = waiting.until.since(now).max(Duration::from_millis(1));
        request.header.insert(TIMEOUT_HEADER.into(), format_timeout(left));
        Some(PollNexusTaskQueueResponse {
            task_token: TaskToken { run, task: TokenTask::Nexus { id } }.encode(),
            request: Some(request),
            ..PollNexusTaskQueueResponse::default()
        })
    }

    pub(super) fn is_for(&self, namespace_id: &NamespaceId, id: u64) -> bool {
        let dispatch = self.waiting.get(&id).and_then(|waiting| waiting.dispatch.upgrade());
        dispatch.is_some_and(|dispatch| dispatch.namespace_id == *namespace_id)
    }

    /// Completes a request. Returns whether its caller was still waiting.
    pub(super) fn complete(&mut self, id: u64, outcome: NexusTaskOutcome) -> bool {
        self.waiting.remove(&id).is_some_and(|waiting| waiting.reply.send(outcome).is_ok())
    }

    /// Fails a request that its queue has dropped.
    pub(super) fn reject(&mut self, id: u64, reason: Rejection) {
        let outcome = match reason {
            Rejection::Expired => NexusTaskOutcome::TimedOut,
            Rejection::Full | Rejection::NoPoller | Rejection::Moved => NexusTaskOutcome::Moved,
        };
        self.complete(id, outcome);
    }

    /// Drops the requests whose queues have moved. Their callers retry at the new owner.
    pub(super) fn drop_where(&mut self, mut moved: impl FnMut(&QueueKey) -> bool) {
        self.waiting
            .retain(|_, waiting| waiting.dispatch.upgrade().is_some_and(|it| !moved(&it.key())));
    }
}
