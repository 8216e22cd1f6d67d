//! Updates: messages that a workflow accepts or rejects, and answers.
//!
//! A client's request comes beside the events of a workflow task, and the workflow's replies leave beside its commands.
//! The history has only what was accepted. So a replay takes the requests from there, after the events of the task in
//! which they were accepted, which is where the live run got them.

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_proto::api::history::v1::{HistoryEvent, WorkflowExecutionUpdateAcceptedEventAttributes};
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::protocol::v1::message::SequencingId;
use everlog_proto::api::update::v1::{Acceptance, Meta, Outcome, Rejection, Request, Response, outcome};
use prost::Name;

use crate::failure;

/// What a client asks of a workflow.
#[derive(Debug, Clone)]
pub(crate) struct Update {
    /// The update id, which no other update of the run has.
    pub(crate) id: String,
    message_id: String,
    event_id: i64,
    /// None if the request is in the event that admitted it.
    pub(crate) request: Option<Request>,
}

impl Update {
    /// The request that came with a workflow task.
    pub(crate) fn from_message(message: Message) -> Self {
        let event_id = match message.sequencing_id {
            Some(SequencingId::EventId(event_id)) => event_id,
            _ => 0,
        };
        let request = message.body.and_then(|body| prost::Message::decode(body.value.as_slice()).ok());
        Self { id: message.protocol_instance_id, message_id: message.id, event_id, request }
    }

    /// The request that an event has admitted.
    pub(super) fn from_admission(event: &HistoryEvent) -> Option<Self> {
        let Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(admitted) =
            event.attributes.as_ref()?
        else {
            return None;
        };
        let id = admitted.request.as_ref()?.meta.as_ref()?.update_id.clone();
        Some(Self { message_id: format!("{id}/request"), id, event_id: event.event_id, request: None })
    }

    /// The request that the history says was accepted.
    pub(super) fn from_history(accepted: &WorkflowExecutionUpdateAcceptedEventAttributes) -> Self {
        Self {
            id: accepted.protocol_instance_id.clone(),
            message_id: accepted.accepted_request_message_id.clone(),
            event_id: accepted.accepted_request_sequencing_event_id,
            request: accepted.accepted_request.clone(),
        }
    }

    /// The name of the update, and its arguments.
    pub(super) fn input(&self) -> (String, Payloads) {
        let input = self.request.as_ref().and_then(|request| request.input.clone()).unwrap_or_default();
        (input.name, input.args.unwrap_or_default())
    }

    /// Says that the workflow will answer.
    pub(super) fn accepted(self) -> Message {
        let acceptance = Acceptance {
            accepted_request_message_id: self.message_id,
            accepted_request_sequencing_event_id: self.event_id,
            accepted_request: self.request,
        };
        message(self.id, "accept", &acceptance)
    }

    /// Says that the workflow will not. No event tells of it.
    pub(super) fn rejected(self, reason: &str) -> Message {
        let rejection = Rejection {
            rejected_request_message_id: self.message_id,
            rejected_request_sequencing_event_id: self.event_id,
            rejected_request: self.request,
            failure: Some(failure::plain(reason, "Rejected", false)),
        };
        message(self.id, "reject", &rejection)
    }
}

/// The answer to an update.
pub(super) fn answered(id: String, outcome: Result<Payloads, Box<Failure>>) -> Message {
    let value = match outcome {
        Ok(value) => outcome::Value::Success(value),
        Err(failure) => outcome::Value::Failure(*failure),
    };
    let response = Response {
        meta: Some(Meta { update_id: id.clone(), ..Meta::default() }),
        outcome: Some(Outcome { value: Some(value) }),
    };
    message(id, "complete", &response)
}

fn message<M: prost::Message + Name>(update_id: String, what: &str, body: &M) -> Message {
    Message {
        id: format!("{update_id}/{what}"),
        protocol_instance_id: update_id,
        body: Some(prost_types::Any {
            type_url: format!("type.googleapis.com/{}", M::full_name()),
            value: body.encode_to_vec(),
        }),
        ..Message::default()
    }
}
