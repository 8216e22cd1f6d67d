//! The volatile state of a run, which only the leader has and may lose at any time.
//!
//! It includes the started workflow task, waiting queries and admitted updates. After a leader change, the task is
//! offered again and the old task token is rejected; the callers of queries retry.

use std::{collections::BTreeMap, sync::Arc};

use everlog_proto::api::{
    enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage,
    history::v1::workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate,
    query::v1::WorkflowQuery, update::v1::Request as UpdateRequest,
};

use crate::{
    base::{
        codec::Proto,
        heap,
        mutant::{self, Mutant},
        reject::Reject,
        shared::Shared,
        time::Time,
        token::{TaskToken, TokenTask},
    },
    deployment::{WorkerVersion, directory::Target},
    workflow::{
        execution::{AdmittedUpdate, Updates, WorkflowTask},
        replay::Replay,
        reply::Started,
    },
};

#[derive(Clone, Debug, Default)]
pub struct LeaderState {
    /// The started workflow task.
    pub started: Option<StartedTask>,
    /// The sticky queue had no poller: the pending task was sent to the normal queue instead.
    pub moved_to_normal: bool,
    /// Queries waiting for a workflow task to carry them, or for a direct answer. By query id.
    pub queries: BTreeMap<u64, WaitingQuery>,
    pub next_query_id: u64,
    /// The speculative workflow task. It has event ids, but is not written until another event is.
    pub speculative: Option<WorkflowTask>,
    /// Admitted updates that are not yet accepted, in order of arrival.
    pub updates: Vec<WaitingUpdate>,
    /// Callers that wait for an update to reach a stage.
    pub update_waiters: Vec<UpdateWaiter>,
    /// Updates that were not accepted when the run closed, each with its error.
    pub aborted: Vec<(String, Reject)>,
}

/// A started workflow task. Its Started event is written together with the event that ends the task.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StartedTask {
    pub scheduled_event_id: i64,
    pub started_event_id: i64,
    pub attempt: i32,
    pub time: Time,
    pub identity: String,
    pub request_id: String,
    pub build_id: String,
    /// The worker's deployment version. `revision` is that of the routing that selected it.
    pub version: Option<WorkerVersion>,
    pub revision: i64,
    /// For a run that its own behavior pins, the version to which the task queue routes unpinned tasks.
    pub target: Option<Target>,
    /// The worker was told that `target` is another version than the pinned one.
    pub target_changed: bool,
    /// Values sent to the worker, which the Started event must repeat exactly.
    pub history_bytes: i64,
    pub suggest_continue_as_new: bool,
    pub suggest_reasons: Vec<i32>,
    /// Distinguishes this start from all others, including those by other leaders.
    pub nonce: u64,
    /// The start-to-close deadline.
    pub deadline: Time,
    /// The task came through the sticky queue, so the worker was sent only the newer events.
    pub sticky: bool,
    /// The ids of the attached queries.
    pub queries: Vec<u64>,
    /// The ids of the attached updates.
    pub updates: Vec<String>,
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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryState {
    /// Waits for the next workflow task.
    Buffered,
    /// Attached to the started workflow task.
    Attached,
    /// Offered as a direct query task, on the sticky or the normal queue.
    Direct { sticky: bool },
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
    /// The callbacks of later requests for this update. They are written on acceptance; their callers wait until then.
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

impl StartedTask {
    /// Whether the token was issued for this start of the task.
    pub fn has_token(&self, token: &TaskToken) -> bool {
        let TokenTask::Workflow { scheduled_event_id, started_event_id, attempt, nonce } = token.task else {
            return false;
        };
        self.scheduled_event_id == scheduled_event_id
            && self.started_event_id == started_event_id
            && self.attempt == attempt
            && (self.nonce == nonce || mutant::is(Mutant::StaleTaskTokenAccepted))
    }
}

impl WaitingUpdate {
    pub fn from_persisted(id: &str, update: &AdmittedUpdate) -> WaitingUpdate {
        WaitingUpdate {
            id: id.to_owned(),
            request: update.request.clone(),
            admitted: update.time,
            persisted: true,
            sent: false,
            attached: Vec::new(),
        }
    }
}

impl LeaderState {
    /// The memory of the updates that are not yet in the state. Unlike queries, they outlast their callers.
    pub fn heap_bytes(&self) -> usize {
        let requests = self.updates.iter().filter(|it| !it.persisted).filter_map(|it| it.request.as_deref());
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
}
