//! A workflow's children, and what it is to its own parent.

use everlog_proto::api::{
    history::v1::{HistoryEvent, StartChildWorkflowExecutionInitiatedEventAttributes},
    sdk::v1::UserMetadata,
};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared, time::Time};

/// A child workflow. Its input goes from the state once it is started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Child {
    pub initiated: Proto<StartChildWorkflowExecutionInitiatedEventAttributes>,
    /// The time of that event, from which the id of its first run follows.
    pub initiated_time: Time,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// Its first run, once it is known to be started.
    pub run_id: String,
    /// 0 while the event is buffered, and if the parent had closed before.
    pub started_event_id: i64,
    /// The parent has closed, and the child has been dealt with as its policy says.
    pub told_of_close: bool,
    /// The version of the workers that its parent is on does not have its queue.
    pub is_elsewhere: bool,
    /// A reset has made the parent, which has not asked yet whether the child told its end to another run.
    pub may_have_closed: bool,
}

/// What stands between a child run and its parent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Parent {
    /// The run waits for its parent to write down that it was started.
    pub holds: bool,
    /// The event that closed the run, until its parent has heard of it.
    pub report: Option<Shared<Proto<HistoryEvent>>>,
}
