//! Executes the operations of the built-in Nexus endpoint, through which a workflow
//! signals-with-start another.
//!
//! Each attempt is handled like a client's call, so rate limits and quotas apply. It always targets
//! the calling workflow's namespace and carries the operation's request id, so it is idempotent.
//! The command itself is validated earlier, in `methods/system_endpoint.rs`.

use std::sync::{Arc, Weak};

use everlog_common::remote::Remote;
use everlog_engine::workflow::nexus::{Outcome, REQUEST_TIMEOUT, callback::OperationRef, links};
use everlog_proto::{
    api::{
        common::v1::Payload,
        failure::v1::{Failure, ServerFailureInfo, failure::FailureInfo},
        workflowservice::v1::{
            SignalWithStartWorkflowExecutionRequest as Request,
            SignalWithStartWorkflowExecutionResponse as Response,
        },
    },
    prost::{Message as _, Name as _},
};
use everlog_state::base::codec::Proto;
use http::HeaderMap;
use tonic::{Code, Status};

use crate::{
    auth::Caller,
    grpc::service,
    methods::system_endpoint::{BINARY, OPERATION, request_of},
    proto::WORKFLOW_SERVICE,
    shared::Shared,
};

/// Executes the endpoint's operations. It holds a weak reference, so it does not keep the API
/// alive.
pub struct SystemEndpoint(pub(crate) Weak<Shared>);

impl SystemEndpoint {
    /// Runs one attempt of an operation that a workflow in `namespace` scheduled.
    pub async fn start(
        &self,
        namespace: &str,
        operation: &OperationRef,
        input: Option<&Payload>,
    ) -> Outcome {
        let response = match self.0.upgrade() {
            Some(shared) => Box::pin(signal_with_start(shared, namespace, operation, input)).await,
            None => Err(Status::unavailable("the node is stopping")),
        };

        match response {
            Ok(response) => {
                let links = response.signal_link.iter().cloned().map(Proto).collect();
                let data =
                    Response { first_execution_run_id: String::new(), ..response }.encode_to_vec();
                let kind = Response::full_name().into_bytes();
                let metadata =
                    [("encoding".into(), BINARY.to_vec()), ("messageType".into(), kind)].into();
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

    let path = format!("/{WORKFLOW_SERVICE}/{OPERATION}");
    let headers = HeaderMap::new();
    let message = request.encode_to_vec().into();
    let call =
        service::invoke(shared, Caller::Trusted(None), Remote::default(), &path, &headers, message);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    let response =
        response.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??;
    Response::decode(response.into_body()).map_err(|error| Status::internal(error.to_string()))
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
        failure_info: Some(FailureInfo::ServerFailureInfo(ServerFailureInfo {
            non_retryable,
            ..Default::default()
        })),
        ..Failure::default()
    };
    Outcome::Error { failure: Box::new(Proto(failure)), retryable: !non_retryable }
}
