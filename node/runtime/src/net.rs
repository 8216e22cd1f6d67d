//! Listeners and their connection limits.

pub(crate) mod browser;
pub(crate) mod calls;
pub(crate) mod connections;
pub(crate) mod grpc;
pub(crate) mod guard;
pub(crate) mod http;
pub(crate) mod open_files;
pub(crate) mod port;
pub(crate) mod unauthenticated;
