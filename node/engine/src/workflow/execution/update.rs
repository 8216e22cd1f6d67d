//! The updates of a workflow.

use std::collections::BTreeMap;

use everlog_proto::api::update::v1::Request as UpdateRequest;
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared, time::Time};

/// The updates of a run, by their ids. One that was rejected is in none of these.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Updates {
    /// Asked for, and not accepted yet. Most are accepted before they would be noted here.
    pub admitted: BTreeMap<String, AdmittedUpdate>,
    /// With the event that tells so.
    pub accepted: BTreeMap<String, i64>,
    /// With the event that has the outcome.
    pub completed: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AdmittedUpdate {
    /// None if an event of the history has it: from there workers know it.
    pub request: Option<Shared<Proto<UpdateRequest>>>,
    pub time: Time,
}
