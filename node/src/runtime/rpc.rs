//! What the engine's shells on different nodes say to each other, as bytes.
//!
//! Both ends run neighbouring versions of the same binary, so messages carry a kind and a version like
//! everything that is stored.

use std::time::Duration;

use bytes::Bytes;
use everlog_engine::{
    base::{
        audit::{Act, Attempt, AuditRecord},
        codec::{self, CodecError, Proto},
        fairness::Fairness,
        key::{RunKey, WorkflowKey},
        reject::Reject,
        time::Time,
        token::TaskToken,
    },
    cluster::{self, work::Work},
    deployment::{DeploymentKey, Placement, WorkerVersion, request::DeploymentRequest},
    entity::{
        EntityRequest,
        event_log::read::Page,
        quarantine::{Order, Quarantine},
    },
    queue::{QueueKey, QueueKind, Rejection, StickyWorkers, Task, TaskKey},
    schedule::ask::{Ask, Asked},
    shard::{OfferedTask, QueueFull},
    standalone::{
        StandaloneKey,
        request::{StandaloneRequest, TakeStandaloneActivity},
    },
    visibility::{Counts, Part},
    worker,
    workflow::{
        message::{Message, Outcome},
        reply::{HistorySpan, WorkflowTaskReply},
        request::{Request, TakeActivityTask, TakeQuery, TakeWorkflowTask},
    },
};
use everlog_proto::api::{
    history::v1::HistoryEvent,
    workflowservice::v1::{
        PollActivityTaskQueueResponse, PollNexusTaskQueueResponse, PollWorkflowTaskQueueResponse,
    },
};
use serde::{Deserialize, Serialize};

use crate::{
    admin::{
        backup::source::{SourceReply, SourceRequest},
        console,
        import::ImportedRun,
        membership, quarantine,
    },
    runtime::nexus::NexusDispatch,
    services::{
        audit::AuditCursor, batches::Leftover, event_log::EventLogRequest, visibility::ListQuery,
        workers::WorkersAsked,
    },
};
use everlog_api::backend::{HistoryRead, NexusAnswered, QueueSeen, WorkerShutdown};

mod delivery;

pub use delivery::{answer, misfit, send, send_to, send_to_within, send_within};

const KIND: u8 = b'I';
const VERSION: u8 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub enum NodeMessage {
    Offer {
        queue: WireQueue,
        task: WireTask,
    },
    TakeWorkflowTask {
        workflow: WorkflowKey,
        take: TakeWorkflowTask,
    },
    TakeActivityTask {
        workflow: WorkflowKey,
        take: TakeActivityTask,
    },
    TakeQuery {
        workflow: WorkflowKey,
        take: TakeQuery,
    },
    /// A queue has no worker for this task.
    NoPoller {
        workflow: WorkflowKey,
        run_id: String,
        scheduled_event_id: i64,
        query: Option<u64>,
        sticky: bool,
        silence: Option<Duration>,
    },
    OfferRejected {
        run: RunKey,
    },
    /// For every node.
    ShutDownWorker(WorkerShutdown),
    /// One shard's part of a list.
    List {
        shard: u16,
        query: ListQuery,
    },
    /// What a schedule asks of a workflow.
    Ask {
        workflow: WorkflowKey,
        ask: Ask,
    },
    /// A change of the cluster's state, for the leader of shard 0.
    Cluster(cluster::Request, Option<Box<Attempt>>),
    /// For a workflow of a shard that the other node leads.
    Message(Message, Option<Box<Attempt>>),
    /// What the other node has heard of workers.
    Workers(WorkersAsked),
    /// For a deployment of a shard that the other node leads.
    Deployment {
        key: DeploymentKey,
        request: DeploymentRequest,
        attempt: Option<Box<Attempt>>,
    },
    /// The entities of a shard that are set apart.
    Quarantined {
        shard: u16,
    },
    /// What a queue has seen of the workers of a version.
    QueueSeen {
        queue: WireQueue,
        version: WorkerVersion,
    },
    TakeStandaloneActivity {
        key: StandaloneKey,
        take: TakeStandaloneActivity,
    },
    /// What a batch asks of one of its targets.
    Work(Box<Work>),
    /// What a deleted namespace has left goes.
    Delete(Leftover),
    /// One shard's part of a count.
    Count {
        shard: u16,
        query: ListQuery,
    },
    /// A Nexus request for a worker of a queue whose home the other node is.
    Nexus(NexusDispatch),
    /// What an operator wants to know or to become of what is set apart.
    Quarantine(quarantine::Asked),
    /// The same, for the leader of a shard.
    Order {
        shard: u16,
        order: Order,
    },
    /// Rows of a history that the asking node lacks.
    History {
        run: RunKey,
        read: HistoryRead,
    },
    /// A queue has no room for a task of a shard that the other node leads.
    QueueFull(QueueFull),
    /// Answered when the other node has applied this revision of a deployment's routing.
    Follow {
        key: DeploymentKey,
        revision: i64,
    },
    /// A request about the members, for any node.
    Members(membership::MemberRequest),
    /// Answered with the shard's commit index, when its leader has confirmed that it leads.
    Committed {
        shard: u16,
    },
    /// The shard proposes nothing for so long, whatever it was told before.
    Hold {
        shard: u16,
        millis: u16,
    },
    /// A step of a backup, for a node that has some of its shards.
    Backup(SourceRequest),
    /// The figures of a node for the cluster's page.
    Overview,
    /// For any node: a change of the API keys, or none. Answered with all of them.
    ApiKeys(Option<cluster::Request>),
    /// The next records of the audit log: of one shard, from its leader, or of all, from any node.
    Audit {
        shard: Option<u16>,
        cursor: AuditCursor,
    },
    /// Acts without an entry of their own, for the leader of shard 0.
    Record(Vec<Act>),
    /// The size of a namespace's workflows in a shard.
    StoredBytes {
        shard: u16,
        namespace_id: String,
    },
    /// Answered with `Done` if a worker holds a workflow task of the run.
    IsTaskHeld(RunKey),
    /// The task with this token has reached no worker.
    ReturnTask(TaskToken),
    EventLog {
        shard: u16,
        request: EventLogRequest,
    },
    /// A run of another server, for any node.
    Import(ImportedRun),
    /// The same, for the leader of its shard.
    ImportHere {
        run: ImportedRun,
        attempt: Option<Box<Attempt>>,
    },
    /// What the sticky queues of the other node know of the workers of this normal queue.
    StickyWorkers {
        queue: WireQueue,
        version: Option<WorkerVersion>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum NodeReply {
    Done,
    /// The task is no longer owed.
    Gone,
    Task(WireHandedOut),
    Rows(Part),
    Cluster(cluster::Reply),
    Index(u64),
    Asked(Asked),
    Message(Outcome),
    Reject(Reject),
    Workers(worker::Part),
    Counted {
        counts: Counts,
        read_to: Option<Vec<u8>>,
    },
    Nexus(NexusAnswered),
    Quarantined(Vec<Quarantine>),
    QueueSeen(QueueSeen),
    Quarantine(Vec<quarantine::Shown>),
    History(Vec<Bytes>),
    Members(membership::Listed),
    Backup(SourceReply),
    Overview(console::NodeOverview),
    ApiKeys(Vec<cluster::ApiKey>),
    Audit(Vec<AuditRecord>),
    StoredBytes(u64),
    Events(Page),
    Imported {
        is_new: bool,
    },
    StickyWorkers(StickyWorkers),
}

/// A task on its way to a worker.
#[derive(Clone, Debug)]
pub enum HandedOut {
    Workflow(Box<WorkflowTaskReply>),
    Activity(Box<PollActivityTaskQueueResponse>),
    /// Never leaves the queue's home: the worker's call waits there.
    Nexus(Box<PollNexusTaskQueueResponse>),
}

/// The same between nodes. The worker's node may have the run's history itself, so only its span travels.
#[derive(Debug, Serialize, Deserialize)]
pub enum WireHandedOut {
    Workflow {
        response: Proto<PollWorkflowTaskQueueResponse>,
        run: RunKey,
        from: i64,
        to: i64,
        suffix: Vec<Proto<HistoryEvent>>,
    },
    Activity(Proto<PollActivityTaskQueueResponse>),
    Nexus(Proto<PollNexusTaskQueueResponse>),
}

impl From<HandedOut> for WireHandedOut {
    fn from(task: HandedOut) -> WireHandedOut {
        match task {
            HandedOut::Workflow(task) => WireHandedOut::Workflow {
                response: Proto(task.response),
                run: task.history.run,
                from: task.history.from,
                to: task.history.to,
                suffix: task.history.suffix.into_iter().map(Proto).collect(),
            },
            HandedOut::Activity(task) => WireHandedOut::Activity(Proto(*task)),
            HandedOut::Nexus(task) => WireHandedOut::Nexus(Proto(*task)),
        }
    }
}

impl From<WireHandedOut> for HandedOut {
    fn from(task: WireHandedOut) -> HandedOut {
        match task {
            WireHandedOut::Workflow { response, run, from, to, suffix } => {
                let suffix = suffix.into_iter().map(|event| event.0).collect();
                let history = HistorySpan { run, from, to, suffix };
                HandedOut::Workflow(Box::new(WorkflowTaskReply { response: response.0, history }))
            }
            WireHandedOut::Activity(task) => HandedOut::Activity(Box::new(task.0)),
            WireHandedOut::Nexus(task) => HandedOut::Nexus(Box::new(task.0)),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WireQueue {
    pub namespace_id: String,
    pub name: String,
    pub kind: u8,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WireTask {
    pub run: RunKey,
    pub task: OfferedTask,
    pub shard: u16,
    pub queued_at: Time,
    pub priority_key: i32,
    pub placement: Placement,
    pub fairness: Fairness,
    pub deadline: Option<Time>,
}

impl NodeMessage {
    /// Whether it is one of those that bring a task to its worker.
    pub fn is_brief(&self) -> bool {
        matches!(
            self,
            Self::Offer { .. }
                | Self::OfferRejected { .. }
                | Self::QueueFull(_)
                | Self::TakeWorkflowTask { .. }
                | Self::TakeActivityTask { .. }
                | Self::TakeQuery { .. }
                | Self::TakeStandaloneActivity { .. }
                | Self::History { .. }
        )
    }

    pub fn encode(&self) -> Bytes {
        codec::encode(KIND, VERSION, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<NodeMessage, CodecError> {
        codec::decode(KIND, VERSION, bytes)
    }

    pub fn offer(queue: &QueueKey, task: &Task) -> NodeMessage {
        let task = WireTask {
            run: task.key.run.clone(),
            task: task.key.task.clone(),
            shard: task.shard,
            queued_at: task.queued_at,
            priority_key: task.priority_key,
            placement: task.placement.clone(),
            fairness: task.fairness.clone(),
            deadline: task.deadline,
        };
        NodeMessage::Offer { queue: WireQueue::new(queue), task }
    }

    /// The same request for another node; none for requests that only ever stay on one.
    pub fn take(request: EntityRequest) -> Option<NodeMessage> {
        let (workflow, request) = match request {
            EntityRequest::Workflow(workflow, request) => (workflow, request),
            EntityRequest::Standalone(key, StandaloneRequest::TakeActivity(take)) => {
                return Some(NodeMessage::TakeStandaloneActivity { key, take });
            }
            _ => return None,
        };
        match request {
            Request::TakeWorkflowTask(take) => Some(NodeMessage::TakeWorkflowTask { workflow, take }),
            Request::TakeActivityTask(take) => Some(NodeMessage::TakeActivityTask { workflow, take }),
            Request::TakeQuery(take) => Some(NodeMessage::TakeQuery { workflow, take }),
            Request::NoPoller { run_id, scheduled_event_id, query, sticky, silence } => {
                Some(NodeMessage::NoPoller { workflow, run_id, scheduled_event_id, query, sticky, silence })
            }
            _ => None,
        }
    }
}

impl NodeReply {
    pub fn encode(&self) -> Bytes {
        codec::encode(KIND, VERSION, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<NodeReply, CodecError> {
        codec::decode(KIND, VERSION, bytes)
    }
}

impl WireQueue {
    pub fn new(key: &QueueKey) -> WireQueue {
        let kind = match key.kind {
            QueueKind::Workflow => 0,
            QueueKind::Sticky => 1,
            QueueKind::Activity => 2,
            QueueKind::Nexus => 3,
        };
        WireQueue { namespace_id: key.namespace_id.to_string(), name: key.name.to_string(), kind }
    }

    pub fn key(&self) -> QueueKey {
        let kind = match self.kind {
            0 => QueueKind::Workflow,
            1 => QueueKind::Sticky,
            2 => QueueKind::Activity,
            _ => QueueKind::Nexus,
        };
        QueueKey::unversioned(&self.namespace_id, &self.name, kind)
    }
}

impl WireTask {
    pub fn task(self) -> Task {
        Task {
            key: TaskKey { run: self.run, task: self.task },
            shard: self.shard,
            queued_at: self.queued_at,
            priority_key: self.priority_key,
            fairness: self.fairness,
            deadline: self.deadline,
            placement: self.placement,
        }
    }
}

/// Why a queue will not keep a task, as far as its shard has to know.
pub fn matters(reason: Rejection) -> bool {
    matches!(reason, Rejection::Full | Rejection::NoPoller | Rejection::Silent(_))
}

#[cfg(test)]
mod tests {
    use everlog_engine::testing::{Sampler, check_golden};

    use super::*;

    #[test]
    fn messages_are_what_they_were() {
        const ASKED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/message-1.bin");
        const ANSWERED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/reply-1.bin");
        let encode = |message: &NodeMessage| message.encode().into();
        check_golden(ASKED, Sampler::make::<NodeMessage>, encode, NodeMessage::decode);
        let encode = |reply: &NodeReply| reply.encode().into();
        check_golden(ANSWERED, Sampler::make::<NodeReply>, encode, NodeReply::decode);
    }
}
