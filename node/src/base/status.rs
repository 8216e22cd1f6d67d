//! A gRPC status with a typed detail, which travels as a `google.rpc.Status` in `grpc-status-details-bin`.

use everlog_proto::{
    api::{
        enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope},
        errordetails::v1::ResourceExhaustedFailure,
    },
    prost::{Message, Name},
};
use tonic::{Code, Status};

pub(crate) fn exhausted(
    message: impl Into<String>,
    cause: ResourceExhaustedCause,
    scope: ResourceExhaustedScope,
) -> Status {
    let detail = ResourceExhaustedFailure { cause: cause as i32, scope: scope as i32 };
    detailed(Code::ResourceExhausted, message, &detail)
}

/// A status with one typed detail.
pub(crate) fn detailed<M: Message + Name>(code: Code, message: impl Into<String>, detail: &M) -> Status {
    let message = message.into();
    let any =
        Any { type_url: format!("type.googleapis.com/{}", M::full_name()), value: detail.encode_to_vec() };
    let status = RpcStatus { code: code as i32, message: message.clone(), details: vec![any] };
    Status::with_details(code, message, status.encode_to_vec().into())
}

/// `google.rpc.Status`, which the crate of the API's messages does not have.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RpcStatus {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
    #[prost(message, repeated, tag = "3")]
    pub(crate) details: Vec<Any>,
}

/// `google.protobuf.Any`, without the registry that the well-known type brings along.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Any {
    #[prost(string, tag = "1")]
    pub(crate) type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) value: Vec<u8>,
}
