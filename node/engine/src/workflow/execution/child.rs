//! A run's child workflows, and its relation to its own parent.

use everlog_proto::api::{
    history::v1::{HistoryEvent, StartChildWorkflowExecutionInitiatedEventAttributes},
    sdk::v1::UserMetadata,
};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared, time::Time};

/// A child workflow. Its input is dropped from the state once it has started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Child {
    pub initiated: Proto<StartChildWorkflowExecutionInitiatedEventAttributes>,
    /// The time of the initiated event, from which the child's first run id is derived.
    pub initiated_time: Time,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The child's first run id; empty until it is known to have started.
    pub run_id: String,
    /// 0 while the Started event is buffered, or if the child started after the parent closed.
    pub started_event_id: i64,
    /// The parent has closed, and the parent close policy was applied to this child.
    pub close_policy_applied: bool,
    /// The parent's deployment version does not have the child's task queue.
    pub is_outside_version: bool,
    /// A reset created the parent, which has yet to check whether the child reported its close to an earlier run.
    pub may_have_closed: bool,
}

/// The state of a child run with respect to its parent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Parent {
    /// The run is blocked until its parent has recorded its start.
    pub awaits_release: bool,
    /// The close event, kept until the parent has acknowledged it.
    pub report: Option<Shared<Proto<HistoryEvent>>>,
}
