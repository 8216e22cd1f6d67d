//! The recent state of the load, from which the latency targets follow.

use std::time::Duration;

use everlog_types::id::NamespaceId;
use tokio::time::Instant;

use crate::work::Priority;

/// Running work that has waited this long shows a backlog, which is assumed to last as long again.
pub(crate) const BACKLOG_WAIT: Duration = Duration::from_secs(1);
/// Any work that has waited this long for its seats shows overload.
const OVERLOAD_WAIT: Duration = Duration::from_millis(100);
/// A namespace counts as active, and a node as overloaded, for this long after the last sign of it.
const OBSERVATION_LIFETIME: Duration = Duration::from_secs(10);

/// The recent state of the load. Nodes exchange it, because work that one admits delays the work of
/// all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// More than one namespace is active.
    pub is_shared: bool,
    /// Work has arrived for a namespace that had none waiting, so that one is not flooding the node.
    pub has_unqueued_namespace: bool,
    /// Running workflows are held up: their tasks have waited long for a worker, or their calls for
    /// seats.
    pub has_backlog: bool,
    /// Work has waited long for its seats.
    pub is_overloaded: bool,
}

impl Conditions {
    /// The conditions that hold in either.
    pub fn or(self, other: Conditions) -> Conditions {
        Conditions {
            is_shared: self.is_shared || other.is_shared,
            has_unqueued_namespace: self.has_unqueued_namespace || other.has_unqueued_namespace,
            has_backlog: self.has_backlog || other.has_backlog,
            is_overloaded: self.is_overloaded || other.is_overloaded,
        }
    }
}

/// Derives the [`Conditions`] of one node from its work.
#[derive(Debug)]
pub(crate) struct Monitor {
    latest_namespace: Option<(NamespaceId, Instant)>,
    shared_until: Instant,
    unqueued_until: Instant,
    backlog_until: Instant,
    overloaded_until: Instant,
}

impl Monitor {
    pub(crate) fn new(now: Instant) -> Monitor {
        Monitor {
            latest_namespace: None,
            shared_until: now,
            unqueued_until: now,
            backlog_until: now,
            overloaded_until: now,
        }
    }

    pub(crate) fn observe_namespace(&mut self, namespace_id: &NamespaceId, now: Instant) {
        if let Some((previous, at)) = self.latest_namespace.replace((namespace_id.clone(), now))
            && previous != *namespace_id
        {
            self.shared_until = at + OBSERVATION_LIFETIME;
        }
    }

    pub(crate) fn observe_unqueued_namespace(&mut self, now: Instant) {
        self.unqueued_until = now + OBSERVATION_LIFETIME;
    }

    pub(crate) fn observe_backlog(&mut self, now: Instant) {
        self.backlog_until = now + BACKLOG_WAIT;
    }

    pub(crate) fn observe_wait(&mut self, priority: Priority, waited: Duration, now: Instant) {
        if waited >= OVERLOAD_WAIT {
            self.overloaded_until = now + OBSERVATION_LIFETIME;
        }
        if waited >= BACKLOG_WAIT && priority < Priority::New {
            self.observe_backlog(now);
        }
    }

    pub(crate) fn conditions(&self, now: Instant) -> Conditions {
        Conditions {
            is_shared: now < self.shared_until,
            has_unqueued_namespace: now < self.unqueued_until,
            has_backlog: now < self.backlog_until,
            is_overloaded: now < self.overloaded_until,
        }
    }
}
