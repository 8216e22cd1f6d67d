//! What a shard keeps: workflows, schedules, deployments, and what runs standalone. A table of what they have in
//! common; the rest of each is in its own folder.

pub mod apart;
pub mod entry;
pub mod event_log;
pub mod pending;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    base::key::WorkflowKey,
    deployment::{DeploymentKey, request::DeploymentRequest},
    runs::{
        message::{Body, Message},
        request::Request,
        standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    },
    schedule::{ScheduleKey, request::ScheduleRequest},
    semaphore::{Holder, SemaphoreKey, Ticket, Verb},
};

/// What changes as a whole, and is set apart as a whole.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// All runs of a workflow id.
    Workflow(WorkflowKey),
    Schedule(ScheduleKey),
    Deployment(DeploymentKey),
    Standalone(StandaloneKey),
    /// An entry, or a fact of the cluster, of which nobody can tell whom it is about.
    Entry {
        slot: u16,
        index: u64,
    },
    Semaphore(SemaphoreKey),
}

/// A request together with its subject.
#[derive(Clone, Debug)]
pub enum SubjectRequest {
    Workflow(WorkflowKey, Request),
    Schedule(ScheduleKey, ScheduleRequest),
    Deployment(DeploymentKey, DeploymentRequest),
    Standalone(StandaloneKey, StandaloneRequest),
    Semaphore(Verb, Ticket),
}

impl Subject {
    pub fn slot(&self) -> u16 {
        match self {
            Subject::Workflow(key) => key.slot(),
            Subject::Schedule(key) => key.slot(),
            Subject::Deployment(key) => key.slot(),
            Subject::Standalone(key) => key.slot(),
            Subject::Semaphore(key) => key.0.slot(),
            Subject::Entry { slot, .. } => *slot,
        }
    }

    /// What it is, its namespace's id, and its own.
    pub fn named(&self) -> (&'static str, &str, String) {
        match self {
            Subject::Workflow(key) => ("workflow", &key.namespace_id, key.workflow_id.to_string()),
            Subject::Schedule(key) => ("schedule", key.namespace_id(), key.schedule_id().to_owned()),
            Subject::Deployment(key) => ("deployment", key.namespace_id(), key.name().to_owned()),
            Subject::Standalone(key) => (key.kind.noun(), key.namespace_id(), key.id().to_owned()),
            Subject::Semaphore(key) => ("limit", &key.0.namespace_id, key.name().to_owned()),
            Subject::Entry { index, .. } => ("entry", "", index.to_string()),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, _, id) = self.named();
        write!(f, "{what} {id:?}")
    }
}

impl SubjectRequest {
    pub fn subject(&self) -> Subject {
        match self {
            SubjectRequest::Workflow(key, _) => Subject::Workflow(key.clone()),
            SubjectRequest::Schedule(key, _) => Subject::Schedule(key.clone()),
            SubjectRequest::Deployment(key, _) => Subject::Deployment(key.clone()),
            SubjectRequest::Standalone(key, _) => Subject::Standalone(key.clone()),
            SubjectRequest::Semaphore(_, ticket) => Subject::Semaphore(ticket.semaphore.clone()),
        }
    }
}

/// A message as its receiver hears it.
impl From<Message> for SubjectRequest {
    fn from(message: Message) -> SubjectRequest {
        match message.body {
            Body::Ticket(verb, ticket) if !verb.is_for_holder() => SubjectRequest::Semaphore(verb, *ticket),
            Body::Ticket(verb, ticket) if ticket.holder == Holder::StandaloneActivity => {
                let key = StandaloneKey { kind: Kind::Activity, named: message.to };
                SubjectRequest::Standalone(key, StandaloneRequest::Ticket(verb, ticket))
            }
            _ => SubjectRequest::Workflow(message.to.clone(), Request::Message(Box::new(message))),
        }
    }
}

impl From<(WorkflowKey, Request)> for SubjectRequest {
    fn from((key, request): (WorkflowKey, Request)) -> SubjectRequest {
        SubjectRequest::Workflow(key, request)
    }
}

impl From<(ScheduleKey, ScheduleRequest)> for SubjectRequest {
    fn from((key, request): (ScheduleKey, ScheduleRequest)) -> SubjectRequest {
        SubjectRequest::Schedule(key, request)
    }
}

impl From<(DeploymentKey, DeploymentRequest)> for SubjectRequest {
    fn from((key, request): (DeploymentKey, DeploymentRequest)) -> SubjectRequest {
        SubjectRequest::Deployment(key, request)
    }
}

impl From<(StandaloneKey, StandaloneRequest)> for SubjectRequest {
    fn from((key, request): (StandaloneKey, StandaloneRequest)) -> SubjectRequest {
        SubjectRequest::Standalone(key, request)
    }
}
