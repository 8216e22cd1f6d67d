//! Links to the events of a workflow, which responses carry.

use everlog_proto::api::{
    common::v1::{Link, link},
    enums::v1::EventType,
};

use crate::call::Scope;

/// Returns a link that refers to an event by the id of the request that caused it.
pub(crate) fn request_link(
    scope: &Scope,
    workflow_id: &str,
    run_id: &str,
    request_id: &str,
    event_type: EventType,
) -> Link {
    let reference = link::workflow_event::RequestIdReference {
        request_id: request_id.to_owned(),
        event_type: event_type as i32,
        ..Default::default()
    };
    event_link(scope, workflow_id, run_id, link::workflow_event::Reference::RequestIdRef(reference))
}

pub(crate) fn event_link(
    scope: &Scope,
    workflow_id: &str,
    run_id: &str,
    reference: link::workflow_event::Reference,
) -> Link {
    Link {
        variant: Some(link::Variant::WorkflowEvent(link::WorkflowEvent {
            namespace: scope.namespace.name.clone(),
            workflow_id: workflow_id.to_owned(),
            run_id: run_id.to_owned(),
            reference: Some(reference),
            ..Default::default()
        })),
        ..Default::default()
    }
}
