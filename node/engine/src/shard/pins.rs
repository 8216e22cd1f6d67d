//! Limits the memory of the actors that a namespace pins: those that cannot be evicted, because
//! something waits.
//!
//! A request of a few bytes can pin a state of megabytes, so the limits on requests do not cover
//! this. Actors that wait for a worker are counted apart from the others, so that long polls cannot
//! block the tasks that would end them.

use everlog_state::base::reject::Reject;
use everlog_types::{budget::Budget, id::NamespaceId};

use super::StateReader;

/// A namespace may always pin this much, which saves looking up the limit. Beyond its limit, its
/// workflow tasks wait, and its queries, updates, eager starts and long polls get
/// `RESOURCE_EXHAUSTED`.
const PINNED_BYTES_MIN: usize = 4 << 20;

/// The event that a request would make its actor wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The end of a long poll.
    Poll,
    /// The completion of a workflow task.
    Task,
    /// A worker's answer to a query or an update.
    Answer,
}

/// The memory that is charged for one actor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pin {
    pub(super) is_for_worker: bool,
    pub(super) bytes: usize,
}

/// The pinned bytes of each namespace, indexed by [`Pin::is_for_worker`]. A pinned state can grow,
/// so each namespace has a fixed limit, which the excess of another does not lower.
#[derive(Debug)]
pub(super) struct Pins([Budget; 2]);

impl Default for Pins {
    fn default() -> Pins {
        Pins([Budget::new(usize::MAX), Budget::new(usize::MAX)])
    }
}

impl Pins {
    /// Rejects a request if the namespace's other actors have reached the limit. `own` is the pin
    /// of its actor.
    pub(super) fn check(
        &self,
        namespace_id: &NamespaceId,
        wait: Wait,
        own: Pin,
        reader: &dyn StateReader,
    ) -> Result<(), Reject> {
        let is_for_worker = wait != Wait::Poll;
        let own_bytes = if own.is_for_worker == is_for_worker { own.bytes } else { 0 };
        let others = self.0[usize::from(is_for_worker)].held(namespace_id) - own_bytes;

        // This task carries the queries and updates that pin the actor.
        let unpins = wait == Wait::Task && own_bytes > 0;
        if unpins || others < PINNED_BYTES_MIN || others < reader.pinned_bytes_max() {
            return Ok(());
        }

        let cause =
            if is_for_worker { "workflow tasks, queries and updates" } else { "long polls" };
        Err(Reject::Overloaded(format!(
            "the {cause} of this namespace hold its whole share of the node's memory"
        )))
    }

    /// Replaces the pin of an actor.
    pub(super) fn set(&mut self, namespace_id: &NamespaceId, pin: &mut Pin, new: Pin) {
        if *pin != new {
            self.0[usize::from(new.is_for_worker)].acquire(namespace_id, new.bytes);
            self.0[usize::from(pin.is_for_worker)].release(namespace_id, pin.bytes);
            *pin = new;
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn total(&self) -> usize {
        self.0.iter().map(Budget::total).sum()
    }
}
