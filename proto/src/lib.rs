//! One place for every message that crosses a wire.
//!
//! `api` are the messages of the public API, with the feature `clients` the clients of its services too. With the
//! feature `cluster` there is also the protocol that the nodes of a cluster speak among themselves. `events`
//! is the service that Everlog adds to the API: the event log.

mod maps;
mod payload;
#[cfg(feature = "cluster")]
mod raw;
mod values;

pub use maps::encode_ordered;
pub use prost;
pub use prost_types;
pub use public::{everlog::events, google::rpc, temporal::api};
#[cfg(feature = "cluster")]
pub use raw::Raw;
pub use values::{Value, change_values};

mod public {
    //! What the public API consists of, a module for each part of a package's name.
    #![allow(clippy::all, unreachable_pub)]
    include!(concat!(env!("OUT_DIR"), "/public.rs"));
}

/// The descriptors of the public API with their annotations, for gRPC reflection and the HTTP API.
pub const PUBLIC_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));

/// The API's own OpenAPI 2 document, JSON, compressed with gzip.
pub const OPENAPI_V2_JSON_GZ: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapiv2.json.gz"));

/// The API's own OpenAPI 3 document, YAML, compressed with gzip.
pub const OPENAPI_V3_YAML_GZ: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapiv3.yaml.gz"));

#[cfg(feature = "cluster")]
pub mod cluster {
    //! What the nodes of a cluster say to each other.
    #![allow(clippy::all, unreachable_pub)]
    include!(concat!(env!("OUT_DIR"), "/everlog.cluster.v1.rs"));
}
