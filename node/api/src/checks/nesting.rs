//! How deep the messages of a request may be nested.
//!
//! What a request carries is met again deeper than it came: in an event, in a history, as the cause of another
//! failure. So a request is rejected well below what can be read, once, before anything decodes it.

use everlog_engine::base::nesting::{self, Schema, Unknown, is_deeper};
use everlog_proto::prost::{Message as _, Name};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use crate::http::POOL;

/// How much deeper than in its request a message may be met. The most is a failure of a Nexus handler: each
/// of its causes gets details, it becomes the cause of another, and that is in an event of a history.
const ADDED_LEVELS_MAX: usize = 12;
/// Messages inside each other in a request.
const LEVELS_MAX: usize = nesting::LEVELS_MAX - ADDED_LEVELS_MAX;

/// Rejects a message that is nested too deep for what is asked by the method at `path`.
pub(crate) fn check(path: &str, message: &[u8]) -> Result<(), Status> {
    fault(message, || input(path))
        .map_or(Ok(()), |fault| Err(Status::invalid_argument(format!("the request {fault}"))))
}

/// The same bound for a message of the API that comes in no request.
pub fn fault_of<M: Name>(message: &[u8]) -> Option<String> {
    fault(message, || POOL.get_message_by_name(&M::full_name()))
}

fn fault(message: &[u8], kind: impl FnOnce() -> Option<MessageDescriptor>) -> Option<String> {
    // Payloads may look like messages. Only types can tell, which takes longer.
    let is_too_deep = is_deeper(message, LEVELS_MAX, &Unknown)
        && kind().is_none_or(|kind| is_deeper(message, LEVELS_MAX, &Known(kind)));
    is_too_deep.then(|| format!("has more than {LEVELS_MAX} messages nested inside each other"))
}

/// The type of a method's requests.
fn input(path: &str) -> Option<MessageDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name).map(|method| method.input())
}

/// A type of the API.
struct Known(MessageDescriptor);

impl Schema for Known {
    fn fields(&self, message: &[u8]) -> impl Fn(u32) -> Option<Known> {
        // A message of any type says which. It is decoded later, if anybody knows that type.
        let is_any = self.0.full_name() == "google.protobuf.Any";
        let any = is_any.then(|| prost_types::Any::decode(message).ok()).flatten();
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

    /// A failure that has so many levels, itself counted.
    fn failure(levels: usize) -> Failure {
        let cause = (levels > 1).then(|| Box::new(failure(levels - 1)));
        Failure { cause, ..Failure::default() }
    }

    fn nexus_failure(levels: usize) -> NexusFailure {
        let cause = (levels > 1).then(|| Box::new(nexus_failure(levels - 1)));
        NexusFailure { cause, ..NexusFailure::default() }
    }

    fn is_let_in(method: &str, request: &impl prost::Message) -> bool {
        check(&format!("/{}/{method}", crate::WORKFLOW_SERVICE), &request.encode_to_vec()).is_ok()
    }

    fn start(levels: usize) -> StartWorkflowExecutionRequest {
        StartWorkflowExecutionRequest { continued_failure: Some(failure(levels)), ..Default::default() }
    }

    fn updated(type_url: &str, levels: usize) -> RespondWorkflowTaskCompletedRequest {
        let outcome = Outcome { value: Some(outcome::Value::Failure(failure(levels - 4))) };
        let response = Response { outcome: Some(outcome), ..Default::default() };
        let body = prost_types::Any { type_url: type_url.into(), value: response.encode_to_vec() };
        let messages = vec![Message { body: Some(body), ..Default::default() }];
        RespondWorkflowTaskCompletedRequest { messages, ..Default::default() }
    }

    #[test]
    fn whatever_carries_a_failure_has_the_same_bound() {
        #[allow(deprecated, reason = "older workers say it so")]
        let nexus = |levels| RespondNexusTaskFailedRequest {
            error: Some(HandlerError { failure: Some(nexus_failure(levels - 1)), ..Default::default() }),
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
            ExecuteMultiOperationRequest { operations: vec![Operation { operation }], ..Default::default() }
        };
        let activity = |levels| RespondActivityTaskFailedRequest {
            failure: Some(failure(levels)),
            ..Default::default()
        };
        let response = "type.googleapis.com/temporal.api.update.v1.Response";
        for levels in LEVELS_MAX - 1..=LEVELS_MAX + 1 {
            let fits = levels <= LEVELS_MAX;
            assert_eq!(is_let_in("StartWorkflowExecution", &start(levels)), fits, "{levels}");
            assert_eq!(is_let_in("RespondActivityTaskFailed", &activity(levels)), fits, "{levels}");
            assert_eq!(is_let_in("RespondNexusTaskFailed", &nexus(levels)), fits, "{levels}");
            assert_eq!(is_let_in("RespondWorkflowTaskCompleted", &command(levels)), fits, "{levels}");
            assert_eq!(is_let_in("ExecuteMultiOperation", &operation(levels)), fits, "{levels}");
            assert_eq!(
                is_let_in("RespondWorkflowTaskCompleted", &updated(response, levels)),
                fits,
                "{levels}"
            );
        }
    }

    #[test]
    fn bytes_that_look_nested_are_let_in() {
        let data = failure(5 * LEVELS_MAX).encode_to_vec();
        let input = Some(Payloads { payloads: vec![Payload { data, ..Default::default() }] });
        let signal = SignalWorkflowExecutionRequest { input, ..Default::default() };
        assert!(is_deeper(&signal.encode_to_vec(), LEVELS_MAX, &Unknown), "it looks nested");
        assert!(is_let_in("SignalWorkflowExecution", &signal));
        assert!(is_let_in("RespondWorkflowTaskCompleted", &updated("of/nobody", 5 * LEVELS_MAX)));
    }

    #[test]
    fn groups_that_nobody_knows_count() {
        const START: u8 = (100 << 3 | 3) as u8 & 0x7f | 0x80;
        const END: u8 = (100 << 3 | 4) as u8 & 0x7f | 0x80;
        let nested = |levels| [[START, 6].repeat(levels), [END, 6].repeat(levels)].concat();
        assert!(!is_deeper(&nested(LEVELS_MAX), LEVELS_MAX, &Unknown));
        assert!(is_deeper(&nested(LEVELS_MAX + 1), LEVELS_MAX, &Unknown));
    }
}
