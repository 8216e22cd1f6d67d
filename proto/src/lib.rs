//! Generated protobuf messages and gRPC services.
//!
//! `api` has the messages of Temporal's API, and with the `clients` feature its gRPC clients.
//! `cluster`, with the feature of that name, is the protocol between nodes. `events` and `inspect`
//! are Everlog's additions to the API. The feature `json` adds protobuf JSON, the descriptors and
//! the OpenAPI documents.

pub mod conventions;
mod fields;
mod history;
#[cfg(feature = "json")]
pub mod json;
mod maps;
mod payload;
#[cfg(feature = "cluster")]
mod raw;
mod unknown;
mod values;

pub use fields::{Field, Fields};
pub use history::read_history;
pub use maps::encode_ordered;
pub use prost;
pub use prost_types;
pub use public::{
    everlog::{events, inspect},
    google::rpc,
    temporal::api,
};
#[cfg(feature = "cluster")]
pub use raw::Raw;
pub use values::{Value, change_values};

mod public {
    //! The generated public API, with one module per package segment.
    #![allow(clippy::all, unreachable_pub)]
    include!("../generated/public.rs");
}

/// The descriptors of the public API with their annotations, for gRPC reflection and the HTTP API.
#[cfg(feature = "json")]
pub const PUBLIC_DESCRIPTORS: &[u8] = include_bytes!("../generated/public.bin");

/// The API's own OpenAPI 2 document, JSON, compressed with gzip.
#[cfg(feature = "json")]
pub const OPENAPI_V2_JSON_GZ: &[u8] = include_bytes!("../generated/openapiv2.json.gz");

/// The API's own OpenAPI 3 document, YAML, compressed with gzip.
#[cfg(feature = "json")]
pub const OPENAPI_V3_YAML_GZ: &[u8] = include_bytes!("../generated/openapiv3.yaml.gz");

#[cfg(feature = "cluster")]
pub mod cluster {
    //! The protocol between the nodes of a cluster.
    #![allow(clippy::all, unreachable_pub)]
    include!("../generated/everlog.cluster.v1.rs");
}
