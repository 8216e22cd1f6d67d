//! The volatile state of a run, which only the leader has and may lose at any time.
//!
//! It includes the started workflow task, waiting queries and admitted updates. The next leader
//! restores the task and the updates as far as they were recorded; the callers of queries retry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::{
    enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage,
    history::v1::workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate,
    query::v1::WorkflowQuery, update::v1::Request as UpdateRequest,
};
use everlog_state::{
    base::{codec::Proto, heap, reject::Reject, shared::Shared},
    workflow::execution::{AdmittedUpdate, Execution, RecordedStart, Updates, WorkflowTask},
};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use crate::workflow::{replay::Replay, reply::Started};

pub use everlog_state::workflow::execution::StartedTask;

/// The delay after which an admitted update or the start of a workflow task is persisted.
const PERSIST_AFTER: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
pub struct LeaderState {
    /// The started workflow task.
    pub started: Option<StartedTask>,
    /// The nonce of the task that was started when this leader took over the run.
    pub inherited: Option<u64>,
    /// The sticky queue had no poller: the pending task was sent to the normal queue instead.
    pub moved_to_normal: bool,
    /// Queries waiting for a workflow task to carry them, or for a direct answer. By the id of
    /// their call.
    pub queries: BTreeMap<u64, WaitingQuery>,
    /// The speculative workflow task. It has event ids, but is not written until another event is.
    pub speculative: Option<WorkflowTask>,
    /// Admitted updates that are not yet accepted, in order of arrival.
    pub updates: Vec<WaitingUpdate>,
    /// Callers that wait for an update to reach a stage.
    pub update_waiters: Vec<UpdateWaiter>,
    /// Accepted updates of which a caller has disconnected.
    pub disconnected: BTreeSet<String>,
    /// Updates that were not accepted when the run closed, each with its error.
    pub aborted: Vec<(String, Reject)>,
}

#[derive(Clone, Debug)]
pub struct WaitingQuery {
    /// The shard's id of the waiting call.
    pub call: u64,
    /// The query's key in a workflow task and its response.
    pub name: Arc<str>,
    /// Shared, because every decision on the run copies all its waiting queries.
    pub query: Arc<WorkflowQuery>,
    /// Set if the query only serves to replay the run on other workers.
    pub replay: Option<Arc<Replay>>,
    pub state: QueryState,
    pub deadline: Time,
    /// The time at which it was last offered as a direct query task.
    pub offered: Time,
    /// The time at which a worker first got its direct query task.
    pub started: Option<Time>,
    /// The length of the history when it arrived. A task that was offered before a later event may
    /// be on the sticky queue of a worker that never saw that event.
    pub history_length: i64,
    /// The id of the first task that started while this query shared it. That task's
    /// answer still counts after its own caller has left.
    pub shared_task: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryState {
    /// Waits for the next workflow task.
    Buffered,
    /// Attached to the started workflow task.
    Attached,
    /// Offered as a direct query task, on the sticky or the normal queue.
    Direct { sticky: bool },
    /// Becomes direct when a worker has answered an equal query, or at this time. Later ones can
    /// share it meanwhile.
    Held { until: Time },
    /// Gets the answer of the equal query with this id, whose task had not started when this one
    /// arrived.
    Sharing { with: u64 },
}

impl QueryState {
    /// Whether the query waits for a workflow task, or is in one.
    pub fn needs_workflow_task(self) -> bool {
        matches!(self, QueryState::Buffered | QueryState::Attached)
    }
}

impl LeaderState {
    /// Removes a query. The first of those that share it takes its place, with a task of its own.
    pub fn remove_query(&mut self, id: u64) -> Option<WaitingQuery> {
        let removed = self.queries.remove(&id)?;
        if matches!(removed.state, QueryState::Sharing { .. }) {
            return Some(removed);
        }

        let mut sharing =
            self.queries.iter_mut().filter(|(_, it)| it.state == QueryState::Sharing { with: id });
        if let Some((successor_id, successor)) = sharing.next() {
            successor.state = removed.state;
            successor.offered = removed.offered;
            for (_, query) in sharing {
                query.state = QueryState::Sharing { with: *successor_id };
            }
        }
        Some(removed)
    }
}

/// An admitted update that is not yet accepted.
#[derive(Clone, Debug, PartialEq)]
pub struct WaitingUpdate {
    pub id: String,
    /// `None` if the request is in an Admitted event.
    pub request: Option<Shared<Proto<UpdateRequest>>>,
    pub admitted: Time,
    /// Whether it is also in the mutable state, and so survives a leader change.
    pub persisted: bool,
    /// Whether it was sent to a worker that has not yet responded.
    pub sent: bool,
    /// The callbacks of later requests for this update. They are written on acceptance; their
    /// callers wait until then.
    pub attached: Vec<WorkflowUpdateOptionsUpdate>,
}

#[derive(Clone, Debug)]
pub struct UpdateWaiter {
    pub call: u64,
    pub update_id: String,
    /// The stage to wait for.
    pub stage: Stage,
    /// The time at which the caller gets the current stage, even if it is earlier than `stage`.
    pub deadline: Time,
    /// The result of the start, for update-with-start.
    pub started: Option<Box<Started>>,
}

impl WaitingUpdate {
    fn from_persisted(id: &str, update: &AdmittedUpdate) -> WaitingUpdate {
        WaitingUpdate {
            id: id.to_owned(),
            request: update.request.clone(),
            admitted: update.time,
            persisted: true,
            sent: false,
            attached: Vec::new(),
        }
    }

    /// The time at which an update is persisted, unless it is accepted before.
    pub fn persist_at(&self) -> Time {
        self.admitted + PERSIST_AFTER
    }
}

impl LeaderState {
    /// The memory of the updates that are not yet in the state. Unlike queries, they outlast their
    /// callers.
    pub fn heap_bytes(&self) -> usize {
        let requests =
            self.updates.iter().filter(|it| !it.persisted).filter_map(|it| it.request.as_deref());
        let bytes = |request: &Proto<UpdateRequest>| {
            let input = request.input.as_ref();
            heap::boxed_bytes(request)
                + input.map_or(0, |it| heap::input_overhead(it.args.as_ref(), it.header.as_ref()))
        };
        requests.map(bytes).sum()
    }

    /// Whether a persisted admitted update is missing here, which happens after a leader change.
    pub fn lacks_persisted(&self, updates: &Updates) -> bool {
        updates.admitted.keys().any(|id| self.updates.iter().all(|update| update.id != *id))
    }

    /// The state with which a leader takes over a run.
    pub fn restored(execution: &Execution) -> LeaderState {
        let mut state = LeaderState::default();
        if let Some(start) = &execution.tasks.started
            && !mutant::is(Mutant::RecordedStartLost)
        {
            state.started = Some(start.task.clone());
            state.inherited = Some(start.task.nonce);
            state.speculative.clone_from(&start.speculative);
            state.restore_updates(&execution.updates);
            state.mark_sent(&start.sent_updates);
        }
        state
    }

    /// Adds the persisted updates that are missing, before the others.
    pub fn restore_updates(&mut self, updates: &Updates) {
        if !self.lacks_persisted(updates) {
            return;
        }

        let known = std::mem::take(&mut self.updates);
        let mut persisted: Vec<WaitingUpdate> = updates
            .admitted
            .iter()
            .filter(|(id, _)| known.iter().all(|update| update.id != **id))
            .map(|(id, update)| WaitingUpdate::from_persisted(id, update))
            .collect();
        persisted.sort_by(|one, other| (one.admitted, &one.id).cmp(&(other.admitted, &other.id)));
        persisted.extend(known);
        self.updates = persisted;
    }

    /// Notes that a former leader has sent these updates to a worker.
    pub fn mark_sent(&mut self, ids: &[String]) {
        for update in &mut self.updates {
            update.sent |= ids.contains(&update.id);
        }
    }

    /// The started task, as [`LeaderState::restored`] needs it.
    pub fn start_to_record(&self) -> Option<RecordedStart> {
        let task = self.started.clone()?;
        let sent = self.updates.iter().filter(|update| update.sent);
        let sent_updates = sent.map(|update| update.id.clone()).collect();
        Some(RecordedStart { task, speculative: self.speculative.clone(), sent_updates })
    }

    /// The time at which the started task is recorded, unless it has been or it ends before.
    pub fn record_start_at(&self, execution: &Execution) -> Option<Time> {
        let task = self.started.as_ref().filter(|_| execution.tasks.started.is_none())?;
        Some(task.time + PERSIST_AFTER)
    }
}
