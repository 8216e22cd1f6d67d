//! Task tokens that another Temporal server has made. A worker that moves here may still hold some; it drops a task
//! that is not found, as it would there.

use prost::Message;
use tonic::Status;

use crate::{Shared, status};

/// The fields with which Temporal's tokens begin.
#[derive(Message)]
struct ForeignToken {
    #[prost(string, tag = "1")]
    namespace_id: String,
    #[prost(string, tag = "2")]
    workflow_id: String,
    #[prost(string, tag = "3")]
    run_id: String,
}

/// The answer to bytes that are no token of ours.
pub(super) async fn rejection(shared: &Shared, bytes: &[u8]) -> Status {
    let Ok(ForeignToken { namespace_id, workflow_id, run_id }) = ForeignToken::decode(bytes) else {
        return Status::invalid_argument("Error deserializing task token.");
    };
    if namespace_id.is_empty() {
        return Status::invalid_argument("Namespace not set on request.");
    }
    shared.namespace_by_id(&namespace_id).await.err().unwrap_or_else(|| {
        status::not_found(format!(
            "workflow execution not found for workflow ID {workflow_id:?} and run ID {run_id:?}"
        ))
    })
}
