//! The server's own Nexus endpoint, through which a workflow signals another one and starts it if need be.
//!
//! The request is checked with its command. Each attempt then takes the way of a client's call, with its rates and
//! quotas. It always names the workflow's own namespace, and has the operation's request id, so it happens once.

use std::sync::{Arc, Weak};

use everlog_engine::{
    base::codec::Proto,
    workflow::nexus::{Outcome, REQUEST_TIMEOUT, callback::OperationRef, links},
};
use everlog_proto::{
    api::{
        command::v1::ScheduleNexusOperationCommandAttributes,
        common::v1::Payload,
        failure::v1::{Failure, ServerFailureInfo, failure::FailureInfo},
        workflowservice::v1::{
            SignalWithStartWorkflowExecutionRequest as Request,
            SignalWithStartWorkflowExecutionResponse as Response,
        },
    },
    prost::{Message as _, Name as _},
};
use http::HeaderMap;
use tonic::{Code, Status};

use crate::{
    Shared,
    auth::Caller,
    call::Scope,
    grpc::service::{self, WORKFLOW_SERVICE},
    http::message_of_json,
    methods::start::prepare_signal_with_start,
};
use everlog_common::tls::Remote;

const OPERATION: &str = "SignalWithStartWorkflowExecution";
const BINARY: &[u8] = b"binary/protobuf";

/// `UNIMPLEMENTED` rejects the worker's call; any other error fails the workflow task.
pub(crate) fn check(scope: &Scope, command: &ScheduleNexusOperationCommandAttributes) -> Result<(), Status> {
    let invalid = |message: &str| Err(Status::invalid_argument(message));
    if !command.nexus_header.is_empty() {
        let endpoint = &command.endpoint;
        return invalid(&format!(
            "ScheduleNexusOperationCommandAttributes.NexusHeader must be empty when using {endpoint} endpoint"
        ));
    }
    if command.service != WORKFLOW_SERVICE {
        return invalid(&format!("service {:?} not found", command.service));
    }
    if command.operation != OPERATION {
        return invalid(&format!("operation {:?} not found", command.operation));
    }
    let own = &scope.namespace.name;
    if !scope.call.shared.api(own).signal_with_start_from_workflow {
        return Err(Status::unimplemented("SignalWithStart operation is disabled"));
    }
    let mut request = request_of(command.input.as_ref())?;
    let named = &request.namespace;
    if !named.is_empty() && named != own {
        return invalid(&format!(
            "Namespace in request {named:?} does not match namespace in context {own:?}"
        ));
    }
    if !request.request_id.is_empty() {
        return invalid("RequestID should not be set on the request");
    }
    if !request.links.is_empty() {
        return invalid("Links should not be set on the request");
    }
    prepare_signal_with_start(scope, &mut request).or_else(|status| invalid(status.message()))
}

fn request_of(input: Option<&Payload>) -> Result<Request, Status> {
    let input = input.ok_or_else(|| Status::invalid_argument("Request is empty"))?;
    let request = match input.metadata.get("encoding").map(Vec::as_slice) {
        Some(BINARY) => Request::decode(input.data.as_slice()).map_err(|error| error.to_string()),
        Some(b"json/protobuf") => message_of_json(&String::from_utf8_lossy(&input.data)),
        _ => Err("its encoding is neither binary/protobuf nor json/protobuf".to_owned()),
    };
    request.map_err(|why| Status::invalid_argument(format!("failed to decode input payload: {why}")))
}

/// Carries out the endpoint's operations. It does not keep the API alive.
pub struct SystemEndpoint(pub(crate) Weak<Shared>);

impl SystemEndpoint {
    /// One attempt of an operation of a workflow in this namespace.
    pub async fn start(&self, namespace: &str, operation: &OperationRef, input: Option<&Payload>) -> Outcome {
        let answer = match self.0.upgrade() {
            Some(shared) => Box::pin(signal_with_start(shared, namespace, operation, input)).await,
            None => Err(Status::unavailable("the node is stopping")),
        };
        match answer {
            Ok(response) => {
                let links = response.signal_link.iter().cloned().map(Proto).collect();
                let data = Response { first_execution_run_id: String::new(), ..response }.encode_to_vec();
                let kind = Response::full_name().into_bytes();
                let metadata = [("encoding".into(), BINARY.to_vec()), ("messageType".into(), kind)].into();
                Outcome::Succeeded {
                    payload: Some(Proto(Payload { metadata, data, ..Payload::default() })),
                    links,
                }
            }
            Err(status) => failed(&status),
        }
    }
}

async fn signal_with_start(
    shared: Arc<Shared>,
    namespace: &str,
    operation: &OperationRef,
    input: Option<&Payload>,
) -> Result<Response, Status> {
    let request = Request {
        namespace: namespace.to_owned(),
        request_id: operation.request_id.clone(),
        links: links::from_nexus(&links::to_caller(namespace, operation)).into_iter().collect(),
        ..request_of(input)?
    };
    let (path, headers) = (format!("/{WORKFLOW_SERVICE}/{OPERATION}"), HeaderMap::new());
    let message = request.encode_to_vec().into();
    let asked = service::ask(shared, Caller::Trusted(None), Remote::default(), &path, &headers, message);
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, asked).await;
    let answer = answer.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??;
    Response::decode(answer).map_err(|error| Status::internal(error.to_string()))
}

fn failed(status: &Status) -> Outcome {
    let code = status.code();
    let non_retryable = matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::Unimplemented
    );
    let kind = match code {
        Code::AlreadyExists => "WorkflowExecutionAlreadyStarted".to_owned(),
        code => format!("{code:?}"),
    };
    let failure = Failure {
        message: format!("{kind}: {}", status.message()),
        failure_info: Some(FailureInfo::ServerFailureInfo(ServerFailureInfo { non_retryable })),
        ..Failure::default()
    };
    Outcome::Error { failure: Box::new(Proto(failure)), retryable: !non_retryable }
}
