//! The updates of a workflow.

use std::collections::BTreeMap;

use everlog_proto::api::{nexus::v1::PropagatedSerializationContext, update::v1::Request as UpdateRequest};
use everlog_types::time::Time;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::base::{
    codec::Proto,
    shared::Shared,
    trie::{Item, Summary, Trie},
};

/// The updates of a run, by update id. Rejected updates are not stored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Updates {
    /// Admitted but not yet accepted. Most updates are accepted before they would be persisted here.
    pub admitted: BTreeMap<String, AdmittedUpdate>,
    /// The id of each Accepted event.
    pub accepted: BTreeMap<String, i64>,
    /// The id of each Completed event, which has the outcome.
    pub completed: Trie<String, i64>,
    /// The Nexus serialization contexts of the updates in the history that have one.
    pub contexts: Trie<String, Shared<Proto<PropagatedSerializationContext>>>,
}

impl Item for Proto<PropagatedSerializationContext> {
    fn summary(&self) -> Summary {
        Summary { heap_bytes: self.encoded_len(), ..Summary::default() }
    }
}

impl Updates {
    pub fn context(&self, update_id: &str) -> Option<PropagatedSerializationContext> {
        self.contexts.get(update_id).map(|context| context.0.clone())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AdmittedUpdate {
    /// `None` if the request is in an Admitted event, from which workers read it.
    pub request: Option<Shared<Proto<UpdateRequest>>>,
    pub time: Time,
}
