//! What a shard keeps: the table of the kinds of subjects. The rest of each is in its own folder.

pub mod apart;
pub mod entry;
pub mod event_log;
pub mod pending;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    base::{
        key::WorkflowKey,
        rows::{ApplyError, Rows},
        subject::SubjectKey,
    },
    deployment::{DeploymentKey, request::DeploymentRequest},
    runs::{
        message::{Body, Message},
        request::Request,
        standalone::{Kind, StandaloneKey, request::StandaloneRequest},
    },
    schedule::{ScheduleKey, request::ScheduleRequest},
    semaphore::{Holder, SemaphoreKey, Ticket, Verb},
};

macro_rules! subjects {
    ($($kind:ident: $key:ty, $request:ty; $(+ $other:ident $fields:tt;)?)*) => {
        /// What changes as a whole, and is set apart as a whole.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Subject { $($kind($key), $($other $fields,)?)* }

        /// A request together with its subject.
        #[derive(Clone, Debug)]
        pub enum SubjectRequest { $($kind($key, $request),)* }

        /// What an entry says of one subject: it applies as a whole, or not at all.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub enum Part { $($kind(<$key as SubjectKey>::Change),)* }

        impl Subject {
            pub fn slot(&self) -> u16 {
                match self { $(Subject::$kind(key) => key.slot(),)* Subject::Entry { slot, .. } => *slot }
            }

            /// What it is, its namespace's id, and its own.
            pub fn named(&self) -> (&'static str, &str, String) {
                let (what, namespace_id, id) = match self {
                    $(Subject::$kind(key) => key.named(),)*
                    Subject::Entry { index, .. } => return ("entry", "", index.to_string()),
                };
                (what, namespace_id, id.to_owned())
            }

            /// The subject that is named so, if an operator may set it apart.
            pub fn of_name(what: &str, namespace_id: &str, id: &str) -> Option<Subject> {
                let mut all = Vec::new();
                $(all.extend(<$key>::with_id(namespace_id, id).into_iter().map(Subject::$kind));)*
                all.into_iter().find(|subject| subject.named().0 == what)
            }

            fn waking(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
                match self { $(Subject::$kind(key) => key.waking(rows),)* Subject::Entry { .. } => Vec::new() }
            }

            fn remove(&self, rows: &mut impl Rows) {
                match self { $(Subject::$kind(key) => key.remove(rows),)* Subject::Entry { .. } => {} }
            }
        }

        impl Part {
            pub fn subject(&self) -> Subject {
                match self { $(Part::$kind(change) => Subject::$kind(<$key>::of_change(change)),)* }
            }

            pub(crate) fn apply(&self, rows: &mut impl Rows) -> Result<(), ApplyError> {
                match self { $(Part::$kind(change) => <$key>::apply(rows, change),)* }
            }
        }

        impl SubjectRequest {
            pub fn subject(&self) -> Subject {
                match self { $(SubjectRequest::$kind(key, _) => Subject::$kind(key.clone()),)* }
            }
        }

        $(impl From<($key, $request)> for SubjectRequest {
            fn from((key, request): ($key, $request)) -> SubjectRequest {
                SubjectRequest::$kind(key, request)
            }
        })*
    };
}

// Each kind with its key and its requests. Appended to, never reordered: the places are stored.
subjects! {
    Workflow: WorkflowKey, Request;
    Schedule: ScheduleKey, ScheduleRequest;
    Deployment: DeploymentKey, DeploymentRequest;
    Standalone: StandaloneKey, StandaloneRequest;
    // A `Subject` and no more: an entry, or a fact of the cluster, of which nobody can tell whom it is about.
    + Entry { slot: u16, index: u64 };
    Semaphore: SemaphoreKey, (Verb, Ticket);
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, _, id) = self.named();
        write!(f, "{what} {id:?}")
    }
}

/// A message as its receiver hears it.
impl From<Message> for SubjectRequest {
    fn from(message: Message) -> SubjectRequest {
        match message.body {
            Body::Ticket(verb, ticket) if !verb.is_for_holder() => {
                (ticket.semaphore.clone(), (verb, *ticket)).into()
            }
            Body::Ticket(verb, ticket) if ticket.holder == Holder::StandaloneActivity => {
                let key = StandaloneKey { kind: Kind::Activity, named: message.to };
                SubjectRequest::Standalone(key, StandaloneRequest::Ticket(verb, ticket))
            }
            _ => SubjectRequest::Workflow(message.to.clone(), Request::Message(Box::new(message))),
        }
    }
}
