//! The parts of a wait that only the run's history has.

use everlog_proto::{
    api::{
        common::v1::link::Variant,
        history::v1::{HistoryEvent, history_event::Attributes},
    },
    inspect::v1::{CaughtFailure, Wait},
};

use crate::workflow::failures::{error_text, is_benign};

/// Names the workflow that handles a Nexus operation, if the operation's start has a link to one.
pub fn add_handler(wait: &mut Wait, scheduled_event_id: i64, events: &[HistoryEvent]) {
    let started = events.iter().filter(|event| {
        matches!(&event.attributes, Some(Attributes::NexusOperationStartedEventAttributes(started))
            if started.scheduled_event_id == scheduled_event_id)
    });

    for link in started.flat_map(|event| &event.links) {
        if let Some(Variant::WorkflowEvent(handler)) = &link.variant {
            wait.handler_namespace.clone_from(&handler.namespace);
            wait.id.clone_from(&handler.workflow_id);
            return;
        }
    }
}

/// Notes that the last activities among a run's latest events have failed. Such a run looks idle,
/// although it may be retrying them in its own code.
pub fn add_caught_failure(wait: &mut Wait, events: &[HistoryEvent]) {
    for event in events.iter().rev() {
        let (scheduled_event_id, failure) = match &event.attributes {
            Some(Attributes::ActivityTaskCompletedEventAttributes(_)) => return,
            Some(Attributes::ActivityTaskFailedEventAttributes(a)) => {
                (a.scheduled_event_id, &a.failure)
            }
            Some(Attributes::ActivityTaskTimedOutEventAttributes(a)) => {
                (a.scheduled_event_id, &a.failure)
            }
            _ => continue,
        };
        if failure.as_ref().is_some_and(is_benign) {
            return;
        }

        let latest = || CaughtFailure {
            activity_type: activity_type(events, scheduled_event_id).unwrap_or_default().to_owned(),
            error: error_text(failure.as_ref()),
            time: event.event_time,
            count: 0,
        };
        wait.caught_failure.get_or_insert_with(latest).count += 1;
    }
}

fn activity_type(events: &[HistoryEvent], scheduled_event_id: i64) -> Option<&str> {
    match &events.iter().find(|event| event.event_id == scheduled_event_id)?.attributes {
        Some(Attributes::ActivityTaskScheduledEventAttributes(scheduled)) => {
            Some(&scheduled.activity_type.as_ref()?.name)
        }
        _ => None,
    }
}
