//! Child workflows, as their parent sees them.

use everlog_proto::api::history::v1::{
    ChildWorkflowExecutionStartedEventAttributes, HistoryEvent,
    StartChildWorkflowExecutionInitiatedEventAttributes, history_event::Attributes,
};
use everlog_types::time::Time;

use crate::{
    base::{codec::Proto, shared::Shared},
    workflow::execution::{Child, Execution},
};

pub(super) fn initiated(
    execution: &mut Execution,
    attributes: &StartChildWorkflowExecutionInitiatedEventAttributes,
    event: &HistoryEvent,
) {
    let child = Child {
        initiated: Proto(attributes.clone()),
        initiated_time: event.event_time.as_ref().map(Time::from_proto).unwrap_or_default(),
        user_metadata: event.user_metadata.clone().map(Proto),
        ..Child::default()
    };
    execution.children.insert(event.event_id, child.into());
}

pub(super) fn started(
    execution: &mut Execution,
    attributes: &ChildWorkflowExecutionStartedEventAttributes,
    event_id: i64,
) {
    // An imported history may name an unknown child.
    if let Some(child) = execution.children.get_mut(&attributes.initiated_event_id) {
        runs(child, attributes.workflow_execution.as_ref().map_or("", |child| &child.run_id));
        child.started_event_id = event_id;
    }
}

pub(super) fn runs(child: &mut Shared<Child>, run_id: &str) {
    child.run_id = run_id.to_owned();

    // Only the start needed these.
    child.initiated.0.input = None;
    child.initiated.0.header = None;
    child.initiated.0.memo = None;
    child.user_metadata = None;
}

/// Sets a child's started event id, which a buffered event gets only when it is flushed.
pub(super) fn flushed(execution: &mut Execution, event: &HistoryEvent) {
    // The child is gone if its close was buffered too.
    if let Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(a)) = &event.attributes
        && let Some(child) = execution.children.get_mut(&a.initiated_event_id)
    {
        child.started_event_id = event.event_id;
    }
}

/// The child that an internal record names.
pub(super) fn pending(execution: &mut Execution, initiated_event_id: i64) -> &mut Shared<Child> {
    execution.children.get_mut(&initiated_event_id).expect("a record changes only a pending child")
}
