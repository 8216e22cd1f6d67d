//! Limits the nesting depth of requests.
//!
//! Parts of a request are later embedded more deeply: in an event, in a history, or as the cause of
//! another failure. To keep those decodable, the limit is well below the decoder's recursion limit.
//! It is checked once, on the encoded request.

use everlog_engine::base::nesting::{self, Schema, Unknown, is_deeper};
use everlog_proto::prost::{Message as _, Name};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use crate::proto::{POOL, request_type};

/// The most levels that embedding can add. The worst case is the failure of a Nexus handler: each
/// of its causes gets details, it becomes the cause of another failure, and that is stored in an
/// event of a history.
const ADDED_LEVELS_MAX: usize = 12;
/// The maximum nesting depth of a request. A deeper one gets `INVALID_ARGUMENT`.
const LEVELS_MAX: usize = nesting::LEVELS_MAX - ADDED_LEVELS_MAX;

/// Rejects a request for the method at `path` if it is nested too deeply.
pub(crate) fn check(path: &str, message: &[u8]) -> Result<(), Status> {
    match depth_error(message, || request_type(path)) {
        Some(error) => Err(Status::invalid_argument(format!("the request {error}"))),
        None => Ok(()),
    }
}

/// Applies the same limit to an API message that is not part of a request. Returns the reason if it
/// is too deep.
pub fn depth_error_of<M: Name>(message: &[u8]) -> Option<String> {
    depth_error(message, || POOL.get_message_by_name(&M::full_name()))
}

fn depth_error(message: &[u8], kind: impl FnOnce() -> Option<MessageDescriptor>) -> Option<String> {
    // Payload bytes can look like nested messages. Only the slower, schema-aware pass can
    // distinguish them.
    let is_too_deep = is_deeper(message, LEVELS_MAX, &Unknown)
        && kind().is_none_or(|kind| is_deeper(message, LEVELS_MAX, &Known(kind)));
    is_too_deep.then(|| format!("has more than {LEVELS_MAX} messages nested inside each other"))
}

/// The schema of a message type of the API.
struct Known(MessageDescriptor);

impl Schema for Known {
    fn fields(&self, message: &[u8]) -> impl Fn(u32) -> Option<Known> {
        // An `Any` names its type. If that type is known, the value will be decoded later, so it
        // counts.
        let is_any = self.0.full_name() == "google.protobuf.Any";
        let any = if is_any { prost_types::Any::decode(message).ok() } else { None };
        let name = any.as_ref().and_then(|any| any.type_url.rsplit('/').next());
        let inside = name.and_then(|name| POOL.get_message_by_name(name));

        move |field| match self.0.get_field(field)?.kind() {
            Kind::Message(kind) => Some(Known(kind)),
            Kind::Bytes if is_any => inside.clone().map(Known),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::{
        api::{
            command::v1::{Command, FailWorkflowExecutionCommandAttributes, command::Attributes},
            common::v1::{Payload, Payloads},
            failure::v1::Failure,
            nexus::v1::{Failure as NexusFailure, HandlerError},
            protocol::v1::Message,
            update::v1::{Outcome, Response, outcome},
            workflowservice::v1::{
                execute_multi_operation_request::{Operation, operation},
                *,
            },
        },
        prost,
    };

    use super::*;

    /// Returns a chain of `levels` failures.
    fn failure(levels: usize) -> Failure {
        let cause = (levels > 1).then(|| Box::new(failure(levels - 1)));
        Failure { cause, ..Failure::default() }
    }

    fn nexus_failure(levels: usize) -> NexusFailure {
        let cause = (levels > 1).then(|| Box::new(nexus_failure(levels - 1)));
        NexusFailure { cause, ..NexusFailure::default() }
    }

    fn is_accepted(method: &str, request: &impl prost::Message) -> bool {
        check(&format!("/{}/{method}", crate::proto::WORKFLOW_SERVICE), &request.encode_to_vec())
            .is_ok()
    }

    fn start(levels: usize) -> StartWorkflowExecutionRequest {
        StartWorkflowExecutionRequest {
            continued_failure: Some(failure(levels)),
            ..Default::default()
        }
    }

    fn updated(type_url: &str, levels: usize) -> RespondWorkflowTaskCompletedRequest {
        let outcome = Outcome {
            value: Some(outcome::Value::Failure(failure(levels - 4))),
            ..Default::default()
        };
        let response = Response { outcome: Some(outcome), ..Default::default() };
        let body = prost_types::Any { type_url: type_url.into(), value: response.encode_to_vec() };
        let messages = vec![Message { body: Some(body), ..Default::default() }];
        RespondWorkflowTaskCompletedRequest { messages, ..Default::default() }
    }

    #[test]
    fn all_requests_with_a_failure_have_the_same_depth_limit() {
        #[allow(deprecated, reason = "older workers send this field")]
        let nexus = |levels| RespondNexusTaskFailedRequest {
            error: Some(HandlerError {
                failure: Some(nexus_failure(levels - 1)),
                ..Default::default()
            }),
            ..Default::default()
        };
        let command = |levels| {
            let failure = Some(failure(levels - 2));
            let fail = FailWorkflowExecutionCommandAttributes { failure };
            let attributes = Some(Attributes::FailWorkflowExecutionCommandAttributes(fail));
            let commands = vec![Command { attributes, ..Default::default() }];
            RespondWorkflowTaskCompletedRequest { commands, ..Default::default() }
        };
        let operation = |levels| {
            let operation = Some(operation::Operation::StartWorkflow(start(levels - 2)));
            ExecuteMultiOperationRequest {
                operations: vec![Operation { operation }],
                ..Default::default()
            }
        };
        let activity = |levels| RespondActivityTaskFailedRequest {
            failure: Some(failure(levels)),
            ..Default::default()
        };
        let response = "type.googleapis.com/temporal.api.update.v1.Response";
        for levels in LEVELS_MAX - 1..=LEVELS_MAX + 1 {
            let fits = levels <= LEVELS_MAX;
            assert_eq!(is_accepted("StartWorkflowExecution", &start(levels)), fits, "{levels}");
            assert_eq!(
                is_accepted("RespondActivityTaskFailed", &activity(levels)),
                fits,
                "{levels}"
            );
            assert_eq!(is_accepted("RespondNexusTaskFailed", &nexus(levels)), fits, "{levels}");
            assert_eq!(
                is_accepted("RespondWorkflowTaskCompleted", &command(levels)),
                fits,
                "{levels}"
            );
            assert_eq!(is_accepted("ExecuteMultiOperation", &operation(levels)), fits, "{levels}");
            assert_eq!(
                is_accepted("RespondWorkflowTaskCompleted", &updated(response, levels)),
                fits,
                "{levels}"
            );
        }
    }

    #[test]
    fn bytes_that_look_nested_are_accepted() {
        let data = failure(5 * LEVELS_MAX).encode_to_vec();
        let input = Some(Payloads {
            payloads: vec![Payload { data, ..Default::default() }],
            ..Default::default()
        });
        let signal = SignalWorkflowExecutionRequest { input, ..Default::default() };
        assert!(is_deeper(&signal.encode_to_vec(), LEVELS_MAX, &Unknown), "it looks nested");
        assert!(is_accepted("SignalWorkflowExecution", &signal));
        assert!(is_accepted(
            "RespondWorkflowTaskCompleted",
            &updated("of/missing", 5 * LEVELS_MAX)
        ));
    }

    #[test]
    fn unknown_groups_count_as_nesting() {
        const START: u8 = (100 << 3 | 3) as u8 & 0x7f | 0x80;
        const END: u8 = (100 << 3 | 4) as u8 & 0x7f | 0x80;
        let nested = |levels| [[START, 6].repeat(levels), [END, 6].repeat(levels)].concat();
        assert!(!is_deeper(&nested(LEVELS_MAX), LEVELS_MAX, &Unknown));
        assert!(is_deeper(&nested(LEVELS_MAX + 1), LEVELS_MAX, &Unknown));
    }
}
