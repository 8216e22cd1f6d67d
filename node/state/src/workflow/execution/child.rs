//! A run's child workflows, and its relation to its own parent.

use everlog_proto::api::{
    enums::v1::ParentClosePolicy,
    history::v1::{HistoryEvent, StartChildWorkflowExecutionInitiatedEventAttributes},
    sdk::v1::UserMetadata,
};
use everlog_types::{key::WorkflowKey, time::Time};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::base::{
    codec::Proto,
    heap,
    shared::Shared,
    trie::{Item, Names, Summary},
};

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
    /// A reset or an import created the parent, which has yet to check whether the child has
    /// reported its close before.
    pub may_have_closed: bool,
}

impl Child {
    /// Flags of the [`Summary`]: the child needs a message from its parent while that is open, or
    /// once it is closed.
    pub(crate) const AWAITS_OPEN_PARENT: u8 = 1;
    pub(crate) const AWAITS_CLOSED_PARENT: u8 = 2;

    pub fn workflow(&self) -> WorkflowKey {
        WorkflowKey::new(&self.initiated.namespace_id.as_str().into(), &self.initiated.workflow_id)
    }

    pub fn policy(&self) -> ParentClosePolicy {
        self.initiated.parent_close_policy()
    }

    pub fn is_started(&self) -> bool {
        !self.run_id.is_empty()
    }
}

impl Item for Child {
    fn summary(&self) -> Summary {
        let initiated = &self.initiated;
        let if_open = self.run_id.is_empty() || self.may_have_closed;
        // A child that started after the close must be released before its parent can be deleted.
        let is_left_alone = initiated.parent_close_policy() == ParentClosePolicy::Abandon
            && self.started_event_id != 0;
        let if_closed = !self.close_policy_applied && !is_left_alone;

        Summary {
            heap_bytes: initiated.encoded_len()
                + heap::input_overhead(initiated.input.as_ref(), initiated.header.as_ref())
                + heap::encoded_bytes(self.user_metadata.as_ref()),
            flags: u8::from(if_open) * Child::AWAITS_OPEN_PARENT
                + u8::from(if_closed) * Child::AWAITS_CLOSED_PARENT,
            names: Names::of(&initiated.workflow_id),
            ..Summary::default()
        }
    }
}

/// The state of a child run with respect to its parent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Parent {
    /// The run is blocked until its parent has recorded its start.
    pub awaits_release: bool,
    /// The close event, kept until the parent has acknowledged it.
    pub report: Option<Shared<Proto<HistoryEvent>>>,
}
