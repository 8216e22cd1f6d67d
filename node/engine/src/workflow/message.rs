//! Messages from one workflow to another, which may be in another shard or namespace.
//!
//! Outgoing messages are computed from the mutable state ([`crate::workflow::pending::messages`])
//! and resent until they are acknowledged, so there is no outbox to recover. Delivery is at least
//! once, and receivers deduplicate: a child's run id is derived from its parent's, signals and
//! cancel requests have request ids, and other duplicates are recognized by the state that they
//! would change.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::WorkflowExecution,
    history::v1::HistoryEvent,
    workflowservice::v1::{
        RequestCancelWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
        StartWorkflowExecutionRequest,
    },
};
use everlog_state::{
    base::{codec::Proto, fairness, shared::Shared, trie::Names},
    semaphore::{Ticket, TicketMessage},
    workflow::{
        execution::{Child, Execution},
        worker_command::CancelCommands,
    },
};
use everlog_types::{
    key::{RunKey, WorkflowKey},
    time::{Time, duration},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    base::context::{uuid_of, uuid_v7},
    workflow::{
        SERVER_IDENTITY,
        nexus::{
            self,
            callback::{self, Callback, Completion, Delivery, HttpCompletion},
        },
        versioning::{Inherited, Override},
    },
};

pub use everlog_state::workflow::message_key::MessageKey;

/// Temporal's failover version. It is always 0, because there is no multi-cluster replication.
const FAILOVER_VERSION: i64 = 0;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    pub from: RunKey,
    /// The name of the sender's namespace, for the receiver's events. The runtime fills it in.
    pub from_namespace: String,
    pub key: MessageKey,
    pub to: WorkflowKey,
    /// Empty means the current run.
    pub to_run: String,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    StartChild(Box<StartChild>),
    /// The parent has recorded the child's start, so the child may schedule its first workflow
    /// task.
    ReleaseChild,
    /// Sent to the parent by a child run that is waiting to be released.
    IsChildKnown {
        initiated_event_id: i64,
        child: Proto<WorkflowExecution>,
    },
    /// The last run of a child has closed.
    ChildClosed {
        initiated_event_id: i64,
        first_run_id: String,
        child: Proto<WorkflowExecution>,
        event: Box<Proto<HistoryEvent>>,
    },
    ParentClosed {
        first_run_id: String,
        policy: i32,
    },
    Signal {
        request: Box<Proto<SignalWorkflowExecutionRequest>>,
        child_only: bool,
        /// If the receiver is the sender's child, its first run id. Any run of that chain is a
        /// valid target.
        first_run_id: Option<String>,
        since: Time,
    },
    Cancel {
        request: Box<Proto<RequestCancelWorkflowExecutionRequest>>,
        initiated_event_id: i64,
        child_only: bool,
        /// As for `Signal`.
        first_run_id: Option<String>,
        since: Time,
    },
    /// A call to the handler of a Nexus endpoint. It is never delivered to a workflow.
    NexusCall(Box<nexus::Call>),
    /// The completion of one of the receiver's Nexus operations.
    NexusCompletion(Box<Completion>),
    /// A completion that is sent to another server by HTTP.
    Post(Box<HttpCompletion>),
    /// A message between a semaphore and the holder of a ticket.
    Ticket(TicketMessage, Box<Ticket>),
    /// Sent to a child by a parent run that a reset or an import created.
    HasChildClosed {
        first_run_id: String,
    },
    /// Commands for a worker. They are never delivered to a workflow.
    WorkerCommands(CancelCommands),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartChild {
    /// Derived from the parent's run and the initiated event, which makes the start idempotent.
    pub run_id: String,
    pub initiated_event_id: i64,
    pub root: Proto<WorkflowExecution>,
    pub request: Proto<StartWorkflowExecutionRequest>,
    /// The versioning state inherited from the parent.
    pub inherited: Inherited,
    /// The child's initial time-skipping offset.
    pub skipped: Duration,
}

/// The outcome of a message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// The child exists, with this run id.
    Started {
        run_id: String,
    },
    Done,
    /// A permanent failure. `cause` is a value of the API's failure cause enum for this type of
    /// message.
    Failed {
        cause: i32,
    },
    /// The parent does not know the child, the holder has no claim for the ticket, or the child was
    /// deleted.
    Unknown,
    /// The outcome of a Nexus call, completion or callback.
    Nexus(Box<nexus::Outcome>),
    /// The child's last run closed with this event.
    Closed {
        child: Proto<WorkflowExecution>,
        event: Box<Proto<HistoryEvent>>,
    },
}

/// The request id of a message about an event. It is deterministic, so resends are deduplicated.
pub fn derived_id(run: &RunKey, event_id: i64, what: &str) -> String {
    let hash = hash_of(run, event_id, what);
    uuid_of(((hash >> 64) as u64 & 0xFFFF_FFFF_FFFF_0FFF) | 0x4000, hash as u64)
}

fn hash_of(run: &RunKey, event_id: i64, what: &str) -> u128 {
    // Imported runs of several workflow ids may share a run id.
    let WorkflowKey { namespace_id, workflow_id } = &run.workflow;
    xxh3_128(
        format!("{what}\0{namespace_id}\0{workflow_id}\0{}\0{event_id}", run.run_id).as_bytes(),
    )
}

/// Builds the message for `key`, or returns `None` if it is no longer pending.
pub fn compose(execution: &Execution, key: MessageKey) -> Option<Message> {
    let from = execution.key().clone();
    match key {
        MessageKey::Child(id) => {
            let child = execution.children.get(&id)?;
            let body = Body::StartChild(Box::new(start_child(execution, id, child)));
            Some(message(from, key, child.workflow(), String::new(), body))
        }
        MessageKey::ChildOfClosed(id) => {
            let child = execution.children.get(&id)?;
            // The child may exist even if its start was never recorded; its run id can be derived.
            let first_run_id = first_run_id(execution, id, child);
            let body =
                Body::ParentClosed { first_run_id, policy: child.initiated.parent_close_policy };
            Some(message(from, key, child.workflow(), String::new(), body))
        }
        MessageKey::ChildOfReset(id) => {
            let child = execution.children.get(&id)?;
            let body = Body::HasChildClosed { first_run_id: child.run_id.clone() };
            Some(message(from, key, child.workflow(), String::new(), body))
        }
        MessageKey::Signal(id) => signal(execution, id),
        MessageKey::Cancel(id) => cancel(execution, id),
        MessageKey::Parent => {
            let body = Body::ChildClosed {
                initiated_event_id: execution.start.parent_initiated_event_id,
                first_run_id: execution.start.first_execution_run_id.clone(),
                child: Proto(execution_of(execution)),
                event: Box::new((**execution.parent.report.as_ref()?).clone()),
            };
            let parent = parent_of(execution)?;
            Some(message(from, key, parent.workflow, parent.run_id.to_string(), body))
        }
        MessageKey::Release => {
            let body = Body::IsChildKnown {
                initiated_event_id: execution.start.parent_initiated_event_id,
                child: Proto(execution_of(execution)),
            };
            let parent = parent_of(execution)?;
            Some(message(from, key, parent.workflow, parent.run_id.to_string(), body))
        }
        MessageKey::NexusStart(id, _) => {
            Some(nexus_call(from, key, nexus::start_call(execution, id)?))
        }
        MessageKey::NexusCancel(id, _) => {
            Some(nexus_call(from, key, nexus::cancel_call(execution, id)?))
        }
        MessageKey::Ticket(holder) => {
            Some(of_ticket(TicketMessage::Acquire, execution.claim_of(holder)?.ticket.clone()))
        }
        MessageKey::CancelActivities(group) => {
            Some(worker_commands(from, key, group.compose(execution)?))
        }
        // Only standalone executions send these.
        MessageKey::Operation(_)
        | MessageKey::ActivityCallback(_)
        | MessageKey::CancelStandaloneActivity => None,
        MessageKey::Callback(delivery) => {
            let callback = execution.nexus.callbacks.get(delivery.index as usize)?;
            Some(completion(from, key, callback, callback::completion(execution, callback)?))
        }
    }
}

impl Message {
    /// The next message of the semaphore protocol. The sender of a ticket message does not record
    /// its outcome.
    pub fn follow_up(self, outcome: &Outcome) -> Option<Message> {
        let Body::Ticket(kind, ticket) = self.body else { return None };
        let kind = match (kind, outcome) {
            (TicketMessage::Acquire, _) => TicketMessage::Queued,
            (
                TicketMessage::Queued | TicketMessage::Grant | TicketMessage::Recall(_),
                Outcome::Unknown,
            ) => TicketMessage::Release,
            (TicketMessage::Grant | TicketMessage::Recall(_), _) => TicketMessage::Held,
            _ => return None,
        };
        Some(of_ticket(kind, *ticket))
    }

    /// For a message from a child to its parent, the initiated event id and the child's first run
    /// id. They identify the child even if the parent was reset since.
    pub fn sending_child(&self) -> Option<(i64, &str)> {
        match &self.body {
            Body::IsChildKnown { initiated_event_id, child } => {
                Some((*initiated_event_id, child.run_id.as_str()))
            }
            Body::ChildClosed { initiated_event_id, first_run_id, .. } => {
                Some((*initiated_event_id, first_run_id.as_str()))
            }
            _ => None,
        }
    }

    /// Whether this message is from a parent to its child, and `execution` is a run of that child.
    pub fn is_for_chain_of(&self, execution: &Execution) -> bool {
        let (Body::Signal { first_run_id, .. } | Body::Cancel { first_run_id, .. }) = &self.body
        else {
            return false;
        };
        first_run_id.as_ref() == Some(&execution.start.first_execution_run_id)
    }
}

/// The first run id of a child, started or not.
pub fn first_run_id(execution: &Execution, initiated_event_id: i64, child: &Child) -> String {
    if child.is_started() {
        child.run_id.clone()
    } else {
        child_run_id(execution, initiated_event_id, child)
    }
}

/// The first run id of the child that a command targets, by workflow id and optionally by that run
/// id.
fn target_child(execution: &Execution, to: &WorkflowKey, run_id: &str) -> Option<String> {
    let is_target = |child: &&Shared<Child>| {
        child.initiated.workflow_id == *to.workflow_id
            && child.is_started()
            && (run_id.is_empty() || run_id == child.run_id)
    };
    let candidates =
        execution.children.candidates(Names::of(&to.workflow_id)).map(|(_, child)| child);
    candidates.filter(is_target).last().map(|child| child.run_id.clone())
}

/// Derives the first run id of a child from the run that wrote the initiated event. After a reset
/// that is the base run, which may already have started the child.
pub fn child_run_id(execution: &Execution, initiated_event_id: i64, child: &Child) -> String {
    let hash = hash_of(&written_by(execution, initiated_event_id), initiated_event_id, "child");
    uuid_v7(child.initiated_time, hash as u64)
}

fn written_by(execution: &Execution, event_id: i64) -> RunKey {
    execution.key().workflow.run(execution.writer_of(event_id))
}

/// A message to a ticket's semaphore or holder. It names no run, because only the current run has
/// claims.
pub fn of_ticket(kind: TicketMessage, ticket: Ticket) -> Message {
    let to = if kind.is_for_holder() { &ticket.run.workflow } else { &ticket.semaphore.0 }.clone();
    let from = ticket.run.clone();
    let key = MessageKey::Ticket(ticket.holder);
    message(from, key, to, String::new(), Body::Ticket(kind, Box::new(ticket)))
}

/// A call to the handler of a Nexus endpoint.
pub fn nexus_call(from: RunKey, key: MessageKey, call: nexus::Call) -> Message {
    let to = from.workflow.clone();
    let to_run = from.run_id.to_string();
    message(from, key, to, to_run, Body::NexusCall(Box::new(call)))
}

/// A message to a worker's control queue.
pub fn worker_commands(from: RunKey, key: MessageKey, commands: CancelCommands) -> Message {
    let to = from.workflow.clone();
    message(from, key, to, String::new(), Body::WorkerCommands(commands))
}

/// A completion for an operation in this cluster or on another server.
pub fn completion(
    from: RunKey,
    key: MessageKey,
    callback: &Callback,
    completion: Completion,
) -> Message {
    let is_local = callback.is_of_this_cluster();
    let to = match &completion.operation {
        Some(operation) if is_local => operation.run.clone(),
        _ => from.clone(),
    };
    let body = if is_local {
        Body::NexusCompletion(Box::new(completion))
    } else {
        Body::Post(Box::new(HttpCompletion::new(callback, completion)))
    };
    message(from, key, to.workflow, to.run_id.to_string(), body)
}

/// A completion received from another server. All such senders count as one run, so duplicates are
/// recognized.
pub fn external_completion(completion: Completion) -> Option<Message> {
    let to = completion.operation.as_ref()?.run.clone();
    let key = MessageKey::Callback(Delivery { index: 0, made: 0, is_external: true });
    let from = to.workflow.run("elsewhere");
    let body = Body::NexusCompletion(Box::new(completion));
    Some(message(from, key, to.workflow, to.run_id.to_string(), body))
}

fn message(from: RunKey, key: MessageKey, to: WorkflowKey, to_run: String, body: Body) -> Message {
    Message { from, from_namespace: String::new(), key, to, to_run, body }
}

/// The message that releases a child whose start the parent has recorded.
pub fn release(execution: &Execution, initiated_event_id: i64, child: &Child) -> Message {
    let key = MessageKey::Child(initiated_event_id);
    message(
        execution.key().clone(),
        key,
        child.workflow(),
        child.run_id.clone(),
        Body::ReleaseChild,
    )
}

/// The parent of a run, if it has one.
pub fn parent_of(execution: &Execution) -> Option<RunKey> {
    let start = &execution.start;
    let parent = start.parent_workflow_execution.as_ref()?;
    Some(
        WorkflowKey::new(&start.parent_workflow_namespace_id.as_str().into(), &parent.workflow_id)
            .run(&parent.run_id),
    )
}

pub fn execution_of(execution: &Execution) -> WorkflowExecution {
    WorkflowExecution {
        workflow_id: execution.workflow_id().to_owned(),
        run_id: execution.run_id().to_owned(),
    }
}

fn start_child(execution: &Execution, id: i64, child: &Child) -> StartChild {
    let a = &child.initiated;
    let request = StartWorkflowExecutionRequest {
        namespace: a.namespace.clone(),
        workflow_id: a.workflow_id.clone(),
        workflow_type: a.workflow_type.clone(),
        task_queue: a.task_queue.clone(),
        input: a.input.clone(),
        header: a.header.clone(),
        workflow_execution_timeout: a.workflow_execution_timeout,
        workflow_run_timeout: a.workflow_run_timeout,
        workflow_task_timeout: a.workflow_task_timeout,
        // Temporal's format, which is visible in descriptions.
        request_id: format!("{}:{id}:{FAILOVER_VERSION}", execution.run_id()),
        workflow_id_reuse_policy: a.workflow_id_reuse_policy,
        retry_policy: a.retry_policy.clone(),
        cron_schedule: a.cron_schedule.clone(),
        memo: a.memo.clone(),
        search_attributes: a.search_attributes.clone(),
        user_metadata: child.user_metadata.as_ref().map(|metadata| metadata.0.clone()),
        priority: fairness::inherit(execution.start.priority.as_ref(), a.priority.as_ref()),
        time_skipping_config: a.time_skipping_config.clone(),
        time_skipping_state_propagation: a.time_skipping_state_propagation,
        versioning_override: a.versioning_override.clone(),
        ..Default::default()
    };

    let skipped = a.time_skipping_state_propagation.as_ref();
    let mut inherited = if child.is_outside_version {
        Inherited::default()
    } else {
        execution.versioning.inherited_by_child()
    };
    inherited.manual_override =
        Override::from_api(a.versioning_override.as_ref()).or(inherited.manual_override);

    StartChild {
        skipped: duration(skipped.and_then(|state| state.initial_skipped_duration.as_ref())),
        run_id: child_run_id(execution, id, child),
        initiated_event_id: id,
        root: Proto(
            execution
                .start
                .root_workflow_execution
                .clone()
                .unwrap_or_else(|| execution_of(execution)),
        ),
        request: Proto(request),
        inherited,
    }
}

fn signal(execution: &Execution, id: i64) -> Option<Message> {
    let pending = execution.externals.signals.get(&id)?;
    let a = &pending.initiated;
    // Only an imported event can lack its target.
    let target = a.workflow_execution.clone().unwrap_or_default();
    let request = SignalWorkflowExecutionRequest {
        namespace: a.namespace.clone(),
        workflow_execution: Some(target.clone()),
        signal_name: a.signal_name.clone(),
        input: a.input.clone(),
        identity: SERVER_IDENTITY.into(),
        request_id: derived_id(&written_by(execution, id), id, "signal"),
        header: a.header.clone(),
        ..Default::default()
    };

    let child_only = a.child_workflow_only;
    let since = pending.since;
    let to = WorkflowKey::new(&a.namespace_id.as_str().into(), &target.workflow_id);
    let first_run_id = if child_only { target_child(execution, &to, &target.run_id) } else { None };
    let body = Body::Signal { request: Box::new(Proto(request)), child_only, first_run_id, since };
    Some(message(execution.key().clone(), MessageKey::Signal(id), to, target.run_id, body))
}

fn cancel(execution: &Execution, id: i64) -> Option<Message> {
    let pending = execution.externals.cancels.get(&id)?;
    let a = &pending.initiated;
    // Only an imported event can lack its target.
    let target = a.workflow_execution.clone().unwrap_or_default();
    let request = RequestCancelWorkflowExecutionRequest {
        namespace: a.namespace.clone(),
        workflow_execution: Some(target.clone()),
        identity: SERVER_IDENTITY.into(),
        request_id: derived_id(&written_by(execution, id), id, "cancel"),
        reason: a.reason.clone(),
        ..Default::default()
    };

    let child_only = a.child_workflow_only;
    let since = pending.since;
    let to = WorkflowKey::new(&a.namespace_id.as_str().into(), &target.workflow_id);
    let first_run_id = if child_only { target_child(execution, &to, &target.run_id) } else { None };
    let request = Box::new(Proto(request));
    let body = Body::Cancel { request, initiated_event_id: id, child_only, first_run_id, since };
    Some(message(execution.key().clone(), MessageKey::Cancel(id), to, target.run_id, body))
}
