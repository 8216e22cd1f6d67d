//! Messages from one workflow to another, which may live in another shard or namespace.
//!
//! What a workflow has to say is computed from its state ([`crate::workflow::pending::messages`]) and said again and
//! again until it is answered, so a new leader needs no outbox. What is said twice is heard once: a child
//! run has an id that follows from its parent's, signals and cancel requests have request ids, and the rest
//! is recognised by the state that it would change.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::ParentClosePolicy,
    history::v1::HistoryEvent,
    workflowservice::v1::{
        RequestCancelWorkflowExecutionRequest, SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
    },
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    base::{
        codec::Proto,
        key::{RunKey, WorkflowKey},
        shared::Shared,
        stamp::{uuid_of, uuid_v7},
        time::{Time, duration},
    },
    semaphore::{Holder, Ticket, Verb},
    workflow::{
        decide::terminate::SERVER_IDENTITY,
        execution::{Child, Execution},
        nexus::{
            self, Owed,
            callback::{self, Callback, Completion, Delivery, Posted},
        },
        versioning::Inherited,
    },
};

/// Temporal's count of changes between data centres, of which there are none here.
const FAILOVER_VERSION: i64 = 0;

/// What in the sender's state a message is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Entity {
    /// The child of this initiated event is to be started.
    Child(i64),
    /// This signal to another workflow is on its way.
    Signal(i64),
    /// This cancel request to another workflow is on its way.
    Cancel(i64),
    /// The run has closed and this child is to hear of it.
    ChildOfClosed(i64),
    /// The run has closed and its parent is to hear of it.
    Parent,
    /// A child that was created and never released asks whether its parent knows of it.
    Release,
    /// This Nexus operation is to be started, after so many attempts that failed.
    NexusStart(i64, i32),
    /// The handler of this one is to be asked to cancel it, after so many attempts that failed.
    NexusCancel(i64, i32),
    /// The workflow or an update has ended, and a callback is to be told.
    Callback(Delivery),
    /// What an operation that runs on its own owes. The sender is no workflow then.
    Operation(Owed),
    /// The claim of the run, or of an activity, on a slot of a semaphore.
    Ticket(Holder),
    /// A callback of a standalone activity, which is no workflow either.
    ActivityCallback(Delivery),
    /// A reset has made the run, and this child may have ended before.
    ChildOfReset(i64),
}

impl Entity {
    /// Whether it goes to a handler, who may take as long as a call may take, and would begin twice: it is
    /// repeated only when nothing can come of it any more.
    pub fn is_call(self) -> bool {
        match self {
            Entity::Callback(delivery) | Entity::ActivityCallback(delivery) => delivery.is_external,
            _ => matches!(self, Entity::NexusStart(..) | Entity::NexusCancel(..) | Entity::Operation(_)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    pub from: RunKey,
    /// The name of the sender's namespace, which events repeat. The shell fills it in.
    pub from_namespace: String,
    pub entity: Entity,
    pub to: WorkflowKey,
    /// Empty means the current run.
    pub to_run: String,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    StartChild(Box<StartChild>),
    /// The parent has written that the child was started: its first workflow task may come.
    ReleaseChild,
    /// Asked of the parent by a child run that waits for its release.
    IsChildKnown {
        initiated_event_id: i64,
        child: Proto<WorkflowExecution>,
    },
    /// A run of a child closed and no other follows.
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
        /// The first run of the sender's child, if that is the receiver: any run of its chain is meant.
        first_run_id: Option<String>,
        since: Time,
    },
    Cancel {
        request: Box<Proto<RequestCancelWorkflowExecutionRequest>>,
        initiated_event_id: i64,
        child_only: bool,
        /// As that of a signal.
        first_run_id: Option<String>,
        since: Time,
    },
    /// For whoever is behind an endpoint; it never reaches another workflow.
    NexusCall(Box<nexus::Call>),
    /// An operation of the receiver has ended.
    NexusCompletion(Box<Completion>),
    /// The same for a stranger.
    Post(Box<Posted>),
    /// Between a semaphore and the holder of a ticket.
    Ticket(Verb, Box<Ticket>),
    /// Asked of a child by a parent that a reset has made.
    HasChildClosed {
        first_run_id: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartChild {
    /// Follows from the parent's run and the initiated event, so a child is created once.
    pub run_id: String,
    pub initiated_event_id: i64,
    pub root: Proto<WorkflowExecution>,
    pub request: Proto<StartWorkflowExecutionRequest>,
    /// What it takes over from its parent.
    pub inherited: Inherited,
    /// How far its clock is ahead when it begins.
    pub skipped: Duration,
}

/// What became of a message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// The child is there, under this run id.
    Started {
        run_id: String,
    },
    Done,
    /// It can never be carried out, for this cause of the enum that belongs to the message.
    Failed {
        cause: i32,
    },
    /// The parent does not know the child that asks, or the holder of a ticket has no claim with it.
    /// Or nothing is left of the child that is asked.
    Unknown,
    /// What came of a Nexus call, a completion or a callback.
    Nexus(Box<nexus::Outcome>),
    /// The last run of the child that was asked has closed with this event.
    Closed {
        child: Proto<WorkflowExecution>,
        event: Box<Proto<HistoryEvent>>,
    },
}

/// The request id of a message about an event: the same for every repetition.
pub fn derived_id(run: &RunKey, event_id: i64, what: &str) -> String {
    let hash = hash_of(run, event_id, what);
    uuid_of(((hash >> 64) as u64 & 0xFFFF_FFFF_FFFF_0FFF) | 0x4000, hash as u64)
}

fn hash_of(run: &RunKey, event_id: i64, what: &str) -> u128 {
    // Imported runs of several workflow ids may share a run id.
    let WorkflowKey { namespace_id, workflow_id } = &run.workflow;
    xxh3_128(format!("{what}\0{namespace_id}\0{workflow_id}\0{}\0{event_id}", run.run_id).as_bytes())
}

/// The message that a run owes about an entity, if it still owes one.
pub fn compose(execution: &Execution, entity: Entity) -> Option<Message> {
    let from = execution.key().clone();
    match entity {
        Entity::Child(id) => {
            let child = execution.children.get(&id)?;
            let body = Body::StartChild(Box::new(start_child(execution, id, child)));
            Some(message(from, entity, child.workflow(), String::new(), body))
        }
        Entity::ChildOfClosed(id) => {
            let child = execution.children.get(&id)?;
            // A child that was never written down may be there all the same; its id is known.
            let first_run_id = first_run_id(execution, id, child);
            let body = Body::ParentClosed { first_run_id, policy: child.initiated.parent_close_policy };
            Some(message(from, entity, child.workflow(), String::new(), body))
        }
        Entity::ChildOfReset(id) => {
            let child = execution.children.get(&id)?;
            let body = Body::HasChildClosed { first_run_id: child.run_id.clone() };
            Some(message(from, entity, child.workflow(), String::new(), body))
        }
        Entity::Signal(id) => signal(execution, id),
        Entity::Cancel(id) => cancel(execution, id),
        Entity::Parent => {
            let body = Body::ChildClosed {
                initiated_event_id: execution.start.parent_initiated_event_id,
                first_run_id: execution.start.first_execution_run_id.clone(),
                child: Proto(itself(execution)),
                event: Box::new((**execution.parent.report.as_ref()?).clone()),
            };
            let parent = parent_of(execution)?;
            Some(message(from, entity, parent.workflow, parent.run_id.to_string(), body))
        }
        Entity::Release => {
            let body = Body::IsChildKnown {
                initiated_event_id: execution.start.parent_initiated_event_id,
                child: Proto(itself(execution)),
            };
            let parent = parent_of(execution)?;
            Some(message(from, entity, parent.workflow, parent.run_id.to_string(), body))
        }
        Entity::NexusStart(id, _) => Some(nexus_call(from, entity, nexus::start_call(execution, id)?)),
        Entity::NexusCancel(id, _) => Some(nexus_call(from, entity, nexus::cancel_call(execution, id)?)),
        Entity::Ticket(holder) => Some(of_ticket(Verb::Acquire, execution.claim_of(holder)?.ticket.clone())),
        // No workflow owes it.
        Entity::Operation(_) | Entity::ActivityCallback(_) => None,
        Entity::Callback(delivery) => {
            let callback = execution.nexus.callbacks.get(delivery.index as usize)?;
            Some(completion(from, entity, callback, callback::completion(execution, callback)?))
        }
    }
}

impl Message {
    /// What is said of a ticket goes on with another message: the sender does not note the outcome itself.
    pub fn sequel(self, outcome: &Outcome) -> Option<Message> {
        let Body::Ticket(verb, ticket) = self.body else { return None };
        let verb = match (verb, outcome) {
            (Verb::Acquire, _) => Verb::Queued,
            (Verb::Queued | Verb::Grant | Verb::Recall(_), Outcome::Unknown) => Verb::Release,
            (Verb::Grant | Verb::Recall(_), _) => Verb::Held,
            _ => return None,
        };
        Some(of_ticket(verb, *ticket))
    }

    /// The initiated event and the first run of the child that says this to its parent, of which a reset may have
    /// made another run since.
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

    /// Whether a parent says it to its child, and this is a run of that child.
    pub fn is_for_chain_of(&self, execution: &Execution) -> bool {
        let (Body::Signal { first_run_id, .. } | Body::Cancel { first_run_id, .. }) = &self.body else {
            return false;
        };
        first_run_id.as_ref() == Some(&execution.start.first_execution_run_id)
    }
}

/// The first run of a child, which it has or will have.
pub fn first_run_id(execution: &Execution, initiated_event_id: i64, child: &Child) -> String {
    if child.is_started() { child.run_id.clone() } else { child_run_id(execution, initiated_event_id, child) }
}

/// The first run of the child that a command means, by its id alone or by that run.
fn child_meant(execution: &Execution, to: &WorkflowKey, run_id: &str) -> Option<String> {
    let is_meant = |child: &&Shared<Child>| {
        child.initiated.workflow_id == *to.workflow_id
            && child.is_started()
            && (run_id.is_empty() || run_id == child.run_id)
    };
    execution.children.values().rfind(is_meant).map(|child| child.run_id.clone())
}

/// The first run of a child that is to be started. Where a reset has copied the parent's decision to start
/// it, the run that decided so may have started it already.
pub fn child_run_id(execution: &Execution, initiated_event_id: i64, child: &Child) -> String {
    let hash = hash_of(&written_by(execution, initiated_event_id), initiated_event_id, "child");
    uuid_v7(child.initiated_time, hash as u64)
}

fn written_by(execution: &Execution, event_id: i64) -> RunKey {
    execution.key().workflow.run(execution.writer_of(event_id))
}

/// A word to the semaphore of a ticket, or to its holder: only the current run of an id has claims.
pub fn of_ticket(verb: Verb, ticket: Ticket) -> Message {
    let to = if verb.is_for_holder() { &ticket.run.workflow } else { &ticket.semaphore.0 }.clone();
    let (from, entity) = (ticket.run.clone(), Entity::Ticket(ticket.holder));
    message(from, entity, to, String::new(), Body::Ticket(verb, Box::new(ticket)))
}

/// A call to whoever is behind an endpoint.
pub fn nexus_call(from: RunKey, entity: Entity, call: nexus::Call) -> Message {
    let (to, to_run) = (from.workflow.clone(), from.run_id.to_string());
    message(from, entity, to, to_run, Body::NexusCall(Box::new(call)))
}

/// A completion on its way to an operation of this cluster, or to another server.
pub fn completion(from: RunKey, entity: Entity, callback: &Callback, completion: Completion) -> Message {
    let operation = completion.operation.as_ref().filter(|_| callback.is_of_this_cluster());
    let to = operation.map_or(&from, |operation| &operation.run).clone();
    let body = match callback.is_of_this_cluster() {
        true => Body::NexusCompletion(Box::new(completion)),
        false => Body::Post(Box::new(Posted::new(callback, completion))),
    };
    message(from, entity, to.workflow, to.run_id.to_string(), body)
}

/// A completion that another server has sent. All such senders count as one run, so a repetition is recognised.
pub fn completion_from_elsewhere(completion: Completion) -> Option<Message> {
    let to = completion.operation.as_ref()?.run.clone();
    let entity = Entity::Callback(Delivery { index: 0, made: 0, is_external: true });
    let (from, body) = (to.workflow.run("elsewhere"), Body::NexusCompletion(Box::new(completion)));
    Some(message(from, entity, to.workflow, to.run_id.to_string(), body))
}

fn message(from: RunKey, entity: Entity, to: WorkflowKey, to_run: String, body: Body) -> Message {
    Message { from, from_namespace: String::new(), entity, to, to_run, body }
}

/// The parent's "go on" to a child that it has written down.
pub fn release(execution: &Execution, initiated_event_id: i64, child: &Child) -> Message {
    let entity = Entity::Child(initiated_event_id);
    message(execution.key().clone(), entity, child.workflow(), child.run_id.clone(), Body::ReleaseChild)
}

/// The parent of a run, if it has one.
pub fn parent_of(execution: &Execution) -> Option<RunKey> {
    let start = &execution.start;
    let parent = start.parent_workflow_execution.as_ref()?;
    Some(WorkflowKey::new(&start.parent_workflow_namespace_id, &parent.workflow_id).run(&parent.run_id))
}

pub fn itself(execution: &Execution) -> WorkflowExecution {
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
        // The form in which Temporal has it: descriptions show it.
        request_id: format!("{}:{id}:{FAILOVER_VERSION}", execution.run_id()),
        workflow_id_reuse_policy: a.workflow_id_reuse_policy,
        retry_policy: a.retry_policy.clone(),
        cron_schedule: a.cron_schedule.clone(),
        memo: a.memo.clone(),
        search_attributes: a.search_attributes.clone(),
        user_metadata: child.user_metadata.as_ref().map(|metadata| metadata.0.clone()),
        priority: a.priority.clone(),
        time_skipping_config: a.time_skipping_config.clone(),
        ..Default::default()
    };
    let skipped = a.time_skipping_state_propagation.as_ref();
    StartChild {
        skipped: duration(skipped.and_then(|state| state.initial_skipped_duration.as_ref())),
        run_id: child_run_id(execution, id, child),
        initiated_event_id: id,
        root: Proto(execution.start.root_workflow_execution.clone().unwrap_or_else(|| itself(execution))),
        request: Proto(request),
        inherited: if child.is_elsewhere { Inherited::default() } else { execution.versioning.inherited() },
    }
}

fn signal(execution: &Execution, id: i64) -> Option<Message> {
    let pending = execution.externals.signals.get(&id)?;
    let a = &pending.initiated;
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
    let (child_only, since) = (a.child_workflow_only, pending.since);
    let to = WorkflowKey::new(&a.namespace_id, &target.workflow_id);
    let first_run_id = child_only.then(|| child_meant(execution, &to, &target.run_id)).flatten();
    let body = Body::Signal { request: Box::new(Proto(request)), child_only, first_run_id, since };
    Some(message(execution.key().clone(), Entity::Signal(id), to, target.run_id, body))
}

fn cancel(execution: &Execution, id: i64) -> Option<Message> {
    let pending = execution.externals.cancels.get(&id)?;
    let a = &pending.initiated;
    let target = a.workflow_execution.clone().unwrap_or_default();
    let request = RequestCancelWorkflowExecutionRequest {
        namespace: a.namespace.clone(),
        workflow_execution: Some(target.clone()),
        identity: SERVER_IDENTITY.into(),
        request_id: derived_id(&written_by(execution, id), id, "cancel"),
        reason: a.reason.clone(),
        ..Default::default()
    };
    let (child_only, since) = (a.child_workflow_only, pending.since);
    let to = WorkflowKey::new(&a.namespace_id, &target.workflow_id);
    let first_run_id = child_only.then(|| child_meant(execution, &to, &target.run_id)).flatten();
    let request = Box::new(Proto(request));
    let body = Body::Cancel { request, initiated_event_id: id, child_only, first_run_id, since };
    Some(message(execution.key().clone(), Entity::Cancel(id), to, target.run_id, body))
}

impl Child {
    pub fn workflow(&self) -> WorkflowKey {
        WorkflowKey::new(&self.initiated.namespace_id, &self.initiated.workflow_id)
    }

    pub fn policy(&self) -> ParentClosePolicy {
        self.initiated.parent_close_policy()
    }

    pub fn is_started(&self) -> bool {
        !self.run_id.is_empty()
    }
}
