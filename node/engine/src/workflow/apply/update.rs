//! Updates of the workflow.

use everlog_proto::api::{
    enums::v1::EventType,
    history::v1::{
        WorkflowExecutionOptionsUpdatedEventAttributes, WorkflowExecutionUpdateAcceptedEventAttributes,
        WorkflowExecutionUpdateAdmittedEventAttributes, WorkflowExecutionUpdateCompletedEventAttributes,
    },
    update::v1::Request,
};

use super::{callback, request};
use crate::{
    base::{codec::Proto, shared::Shared, time::Time},
    workflow::{
        execution::{AdmittedUpdate, Execution},
        nexus::callback::End,
    },
};

pub(super) fn admitted(
    execution: &mut Execution,
    attributes: &WorkflowExecutionUpdateAdmittedEventAttributes,
    at: Time,
) {
    let Some(request @ Request { meta: Some(meta), .. }) = &attributes.request else { return };
    let admitted = AdmittedUpdate { request: None, time: at };
    execution.updates.admitted.insert(meta.update_id.clone(), admitted);
    let callbacks = &request.completion_callbacks;
    if !callbacks.is_empty() {
        callback::attach_to_update(execution, &meta.update_id, &request.request_id, callbacks, at);
        attach_request(execution, &request.request_id, EventType::WorkflowExecutionUpdateAdmitted);
    }
}

/// Further requests for updates have left their callbacks. A reset may repeat that for an update that it has left out.
pub(super) fn options_updated(
    execution: &mut Execution,
    attributes: &WorkflowExecutionOptionsUpdatedEventAttributes,
    at: Time,
) {
    for options in &attributes.workflow_update_options {
        let (id, request_id) = (&options.update_id, &options.attached_request_id);
        if execution.updates.accepted.contains_key(id) || execution.updates.admitted.contains_key(id) {
            callback::attach_to_update(execution, id, request_id, &options.attached_completion_callbacks, at);
        }
        attach_request(execution, request_id, EventType::WorkflowExecutionOptionsUpdated);
    }
}

/// Temporal never learns the ids of these events.
fn attach_request(execution: &mut Execution, request_id: &str, kind: EventType) {
    request::attach(execution, request_id, kind as i32, 0);
}

/// The same, of one that no event tells of.
pub(super) fn noted(execution: &mut Execution, request: &Shared<Proto<Request>>, time: Time) {
    let id = request.meta.as_ref().map_or("", |meta| &meta.update_id).to_owned();
    let admitted = AdmittedUpdate { request: Some(request.clone()), time };
    execution.updates.admitted.insert(id, admitted);
}

pub(super) fn accepted(
    execution: &mut Execution,
    attributes: &WorkflowExecutionUpdateAcceptedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let id = &attributes.protocol_instance_id;
    if let Some(request) = &attributes.accepted_request {
        callback::attach_to_update(execution, id, &request.request_id, &request.completion_callbacks, at);
    }
    execution.updates.admitted.remove(id);
    execution.updates.accepted.insert(id.clone(), event_id);
}

pub(super) fn completed(
    execution: &mut Execution,
    attributes: &WorkflowExecutionUpdateCompletedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let id = attributes.meta.as_ref().map_or("", |meta| &meta.update_id);
    callback::update_ended(execution, id, at, || End::of_update(attributes.outcome.as_ref()));
    execution.updates.accepted.remove(id);
    execution.updates.completed.insert(id.to_owned(), event_id);
}
