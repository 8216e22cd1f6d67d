//! Code common to all kinds of entities: their requests, applying an entry, and the event log.

pub mod event_log;
pub mod invariants;
pub mod open;
pub mod quarantine;
pub mod remains;

use everlog_state::semaphore::{Holder, SemaphoreKey, Ticket, TicketMessage};
use everlog_types::key::WorkflowKey;

use crate::{
    deployment::{DeploymentKey, request::DeploymentRequest},
    schedule::{ScheduleKey, request::ScheduleRequest},
    standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    workflow::{
        message::{Body, Message},
        request::Request,
    },
};
pub use everlog_state::entity::{Entity, Part};

macro_rules! requests {
    ($($kind:ident: $key:ty, $request:ty;)*) => {
        /// A request together with its entity.
        #[derive(Clone, Debug)]
        pub enum EntityRequest { $($kind($key, $request),)* }

        impl EntityRequest {
            pub fn entity(&self) -> Entity {
                match self { $(EntityRequest::$kind(key, _) => Entity::$kind(key.clone()),)* }
            }
        }

        $(impl From<($key, $request)> for EntityRequest {
            fn from((key, request): ($key, $request)) -> EntityRequest {
                EntityRequest::$kind(key, request)
            }
        })*
    };
}

requests! {
    Workflow: WorkflowKey, Request;
    Schedule: ScheduleKey, ScheduleRequest;
    Deployment: DeploymentKey, DeploymentRequest;
    Standalone: StandaloneKey, StandaloneRequest;
    Semaphore: SemaphoreKey, (TicketMessage, Ticket);
}

/// Converts a message into a request to its receiver.
impl From<Message> for EntityRequest {
    fn from(message: Message) -> EntityRequest {
        match message.body {
            Body::Ticket(kind, ticket) if !kind.is_for_holder() => {
                (ticket.semaphore.clone(), (kind, *ticket)).into()
            }
            Body::Ticket(kind, ticket) if ticket.holder == Holder::StandaloneActivity => {
                let key = StandaloneKey { kind: Kind::Activity, named: message.to };
                EntityRequest::Standalone(key, StandaloneRequest::Ticket(kind, ticket))
            }
            _ => EntityRequest::Workflow(message.to.clone(), Request::Message(Box::new(message))),
        }
    }
}
