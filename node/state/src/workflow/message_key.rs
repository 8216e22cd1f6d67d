//! The identity of a pending message.

use serde::{Deserialize, Serialize};

use crate::{
    callback::Delivery, nexus::PendingCall, semaphore::Holder,
    workflow::worker_command::CommandGroup,
};

/// Identifies a pending message within the sender's state. An `i64` is an initiated or scheduled
/// event id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MessageKey {
    /// Starts this child.
    Child(i64),
    /// Delivers this signal to another workflow.
    Signal(i64),
    /// Delivers this cancel request to another workflow.
    Cancel(i64),
    /// Notifies this child that the run has closed.
    ChildOfClosed(i64),
    /// Notifies the parent that the run has closed.
    Parent,
    /// Checks with the parent whether this child, which was created but never released, may
    /// proceed.
    Release,
    /// Starts this Nexus operation, after the given number of failed attempts.
    NexusStart(i64, i32),
    /// Cancels this Nexus operation, after the given number of failed attempts.
    NexusCancel(i64, i32),
    /// Delivers a completion callback of the workflow or of an update.
    Callback(Delivery),
    /// A call of a standalone Nexus operation. The sender is not a workflow.
    Operation(PendingCall),
    /// Requests a semaphore slot for the run or for one of its activities.
    Ticket(Holder),
    /// Delivers a completion callback of a standalone activity. The sender is not a workflow.
    ActivityCallback(Delivery),
    /// Checks whether this child closed before a reset or an import created the run.
    ChildOfReset(i64),
    /// Cancels started activities on their worker.
    CancelActivities(CommandGroup),
    /// Cancels a standalone activity on its worker. The sender is not a workflow.
    CancelStandaloneActivity,
}

impl MessageKey {
    /// Whether the message is a call to an external handler. A call can run until its request
    /// timeout and a duplicate would start the work twice, so it is resent only once the previous
    /// attempt cannot succeed any more.
    pub fn is_call(self) -> bool {
        match self {
            MessageKey::Callback(delivery) | MessageKey::ActivityCallback(delivery) => {
                delivery.is_external
            }
            MessageKey::CancelActivities(_)
            | MessageKey::CancelStandaloneActivity
            | MessageKey::NexusStart(..)
            | MessageKey::NexusCancel(..)
            | MessageKey::Operation(_) => true,
            _ => false,
        }
    }
}
