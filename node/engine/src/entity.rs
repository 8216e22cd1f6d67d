//! What a shard keeps: the table of the kinds of entities. The rest of each is in its own directory.

pub mod entry;
pub mod event_log;
pub mod open;
pub mod quarantine;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    base::{
        entity::EntityKey,
        key::WorkflowKey,
        rows::{ApplyError, Rows},
    },
    deployment::{DeploymentKey, request::DeploymentRequest},
    schedule::{ScheduleKey, request::ScheduleRequest},
    semaphore::{Holder, SemaphoreKey, Ticket, Verb},
    standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    workflow::{
        message::{Body, Message},
        request::Request,
    },
};

macro_rules! entities {
    ($($kind:ident: $key:ty, $request:ty; $(+ $other:ident $fields:tt;)?)*) => {
        /// What changes as a whole, and is set apart as a whole.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Entity { $($kind($key), $($other $fields,)?)* }

        /// A request together with its entity.
        #[derive(Clone, Debug)]
        pub enum EntityRequest { $($kind($key, $request),)* }

        /// What an entry says of one entity: it applies as a whole, or not at all.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub enum Part { $($kind(<$key as EntityKey>::Change),)* }

        impl Entity {
            pub fn slot(&self) -> u16 {
                match self { $(Entity::$kind(key) => key.slot(),)* Entity::Entry { slot, .. } => *slot }
            }

            /// What it is, its namespace's id, and its own.
            pub fn named(&self) -> (&'static str, &str, String) {
                let (what, namespace_id, id) = match self {
                    $(Entity::$kind(key) => key.named(),)*
                    Entity::Entry { index, .. } => return ("entry", "", index.to_string()),
                };
                (what, namespace_id, id.to_owned())
            }

            /// The entity that is named so, if an operator may set it apart.
            pub fn of_name(what: &str, namespace_id: &str, id: &str) -> Option<Entity> {
                let mut all = Vec::new();
                $(all.extend(<$key>::with_id(namespace_id, id).into_iter().map(Entity::$kind));)*
                all.into_iter().find(|entity| entity.named().0 == what)
            }

            fn waking(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
                match self { $(Entity::$kind(key) => key.waking(rows),)* Entity::Entry { .. } => Vec::new() }
            }

            fn remove(&self, rows: &mut impl Rows) {
                match self { $(Entity::$kind(key) => key.remove(rows),)* Entity::Entry { .. } => {} }
            }
        }

        impl Part {
            pub fn entity(&self) -> Entity {
                match self { $(Part::$kind(change) => Entity::$kind(<$key>::of_change(change)),)* }
            }

            pub(crate) fn apply(&self, rows: &mut impl Rows) -> Result<(), ApplyError> {
                match self { $(Part::$kind(change) => <$key>::apply(rows, change),)* }
            }
        }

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

// Each kind with its key and its requests. Appended to, never reordered: the places are stored.
entities! {
    Workflow: WorkflowKey, Request;
    Schedule: ScheduleKey, ScheduleRequest;
    Deployment: DeploymentKey, DeploymentRequest;
    Standalone: StandaloneKey, StandaloneRequest;
    // A `Entity` and no more: an entry, or a record of the cluster, of which nobody can tell whom it is about.
    + Entry { slot: u16, index: u64 };
    Semaphore: SemaphoreKey, (Verb, Ticket);
}

impl fmt::Display for Entity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, _, id) = self.named();
        write!(f, "{what} {id:?}")
    }
}

/// A message as its receiver hears it.
impl From<Message> for EntityRequest {
    fn from(message: Message) -> EntityRequest {
        match message.body {
            Body::Ticket(verb, ticket) if !verb.is_for_holder() => {
                (ticket.semaphore.clone(), (verb, *ticket)).into()
            }
            Body::Ticket(verb, ticket) if ticket.holder == Holder::StandaloneActivity => {
                let key = StandaloneKey { kind: Kind::Activity, named: message.to };
                EntityRequest::Standalone(key, StandaloneRequest::Ticket(verb, ticket))
            }
            _ => EntityRequest::Workflow(message.to.clone(), Request::Message(Box::new(message))),
        }
    }
}
