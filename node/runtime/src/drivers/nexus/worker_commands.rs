//! Sends worker commands, as a Nexus request to the worker's control queue.

use std::time::Duration;

use everlog_api::auth::signature::Signer;
use everlog_proto::api::{
    common::v1::Payload,
    nexus::v1::{Request, StartOperationRequest, request::Variant},
    worker::v1::{CancelActivityCommand, WorkerCommand, worker_command::Type},
};
use everlog_state::{base::codec::Proto, workflow::worker_command::CancelCommands};
use everlog_types::id::NamespaceId;

use super::{NexusDispatch, dispatch};
use crate::drivers::{context::NodeContext, permits::PermitPool};

const SERVICE: &str = "temporal.api.nexusservices.workerservice.v1.WorkerService";
const OPERATION: &str = "ExecuteCommands";
/// The field number of `commands` in the operation's input, `ExecuteCommandsRequest`.
const COMMANDS: u32 = 1;

/// Maximum number of requests in flight from one node. A namespace may have a quarter of them.
/// Further ones wait, and are repeated later if they time out.
const IN_FLIGHT_MAX: usize = 4096;
/// The timeout for a permit, and then for the worker. One that does not respond is presumed to have
/// exited.
const TIMEOUT: Duration = Duration::from_secs(10);

pub struct WorkerCommands(PermitPool);

impl Default for WorkerCommands {
    fn default() -> WorkerCommands {
        WorkerCommands(PermitPool::new(IN_FLIGHT_MAX, IN_FLIGHT_MAX / 4))
    }
}

impl WorkerCommands {
    /// Returns whether the commands were dispatched. Whatever the worker does with them, they are
    /// then not repeated.
    pub async fn send(
        &self,
        context: &NodeContext,
        namespace_id: &NamespaceId,
        commands: &CancelCommands,
    ) -> bool {
        let Ok(_permit) = tokio::time::timeout(TIMEOUT, self.0.acquire(namespace_id)).await else {
            return false;
        };

        let signer = Signer::of(&context.cluster.borrow());
        let request = Proto(request(commands, &signer));
        let namespace_id = namespace_id.clone();
        let queue = commands.control_queue.clone();
        dispatch(context, NexusDispatch { namespace_id, queue, request, within: TIMEOUT }).await;
        true
    }
}

fn request(commands: &CancelCommands, signer: &Signer) -> Request {
    let mut data = Vec::new();
    for token in &commands.tokens {
        // Workers look up an attempt by the exact bytes of its token.
        let mut task_token = token.encode();
        signer.sign(&mut task_token);
        let command = WorkerCommand {
            r#type: Some(Type::CancelActivity(CancelActivityCommand { task_token })),
        };
        prost::encoding::message::encode(COMMANDS, &command, &mut data);
    }

    let metadata = [("encoding".to_owned(), b"binary/protobuf".to_vec())].into();
    let start = StartOperationRequest {
        service: SERVICE.into(),
        operation: OPERATION.into(),
        payload: Some(Payload { metadata, data, ..Default::default() }),
        ..Default::default()
    };
    Request { variant: Some(Variant::StartOperation(start)), ..Default::default() }
}
