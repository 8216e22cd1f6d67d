//! Protobuf reflection for the public API: service names, descriptors, and the canonical JSON mapping.

use std::sync::LazyLock;

use everlog_proto::PUBLIC_DESCRIPTORS;
use prost_reflect::{DescriptorPool, DynamicMessage};

pub const WORKFLOW_SERVICE: &str = "temporal.api.workflowservice.v1.WorkflowService";
pub const OPERATOR_SERVICE: &str = "temporal.api.operatorservice.v1.OperatorService";
pub const EVENT_SERVICE: &str = "everlog.events.v1.EventService";
pub const TEST_SERVICE: &str = "temporal.api.testservice.v1.TestService";

/// The descriptors of all types and services of the API.
pub(crate) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(PUBLIC_DESCRIPTORS).expect("the build script generates valid descriptors")
});

/// Parses an API message from protobuf JSON, as the official tools export it. Unknown fields are ignored.
pub fn message_of_json<M: prost::Message + prost::Name + Default>(text: &str) -> Result<M, String> {
    let kind = POOL.get_message_by_name(&M::full_name()).ok_or("not a message of the API")?;
    let options = prost_reflect::DeserializeOptions::new().deny_unknown_fields(false);
    let mut json = serde_json::Deserializer::from_str(text);
    let message = DynamicMessage::deserialize_with_options(kind, &mut json, &options);
    message.map_err(|error| error.to_string())?.transcode_to().map_err(|error| error.to_string())
}

/// Converts an API message to protobuf JSON.
pub fn json_of_message<M: prost::Message + prost::Name>(message: &M) -> serde_json::Value {
    let kind = POOL.get_message_by_name(&M::full_name());
    let message = kind.and_then(|kind| DynamicMessage::decode(kind, message.encode_to_vec().as_slice()).ok());
    serde_json::to_value(message).unwrap_or_default()
}
