//! Nexus operations that a workflow has begun, and those that began it.

use std::collections::{BTreeMap, BTreeSet};

use everlog_proto::api::history::v1::HistoryEvent;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::{
    base::{codec::Proto, shared::Shared, time::Time},
    workflow::nexus::{
        NexusOperation,
        callback::{Callback, End},
    },
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Nexus {
    /// By scheduled event id.
    pub operations: BTreeMap<i64, Shared<NexusOperation>>,
    /// Operations that went on by themselves and have ended: who tells of it again is not rejected.
    pub ended: BTreeSet<i64>,
    /// Who is to be told of the workflow's end, or of an update's.
    pub callbacks: Vec<Callback>,
    /// The event that closed the run, if no other follows, until all callbacks have been told.
    pub end: Option<Shared<Proto<HistoryEvent>>>,
    /// When and how updates ended, until all their callbacks have been told.
    pub update_ends: BTreeMap<u32, Shared<(Time, End)>>,
}

impl Nexus {
    /// The callbacks, and the ends of updates that are kept for them.
    pub fn callback_bytes(&self) -> usize {
        let callbacks = self.callbacks.iter().map(|it| it.callback.0.encoded_len());
        let ends = self.update_ends.values().map(|end| match &end.1 {
            End::Succeeded(result) => result.as_ref().map_or(0, |result| result.0.encoded_len()),
            End::Failed { failure, .. } => failure.0.encoded_len(),
        });
        callbacks.chain(ends).sum()
    }
}
