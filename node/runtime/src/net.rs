//! Listeners and their connection limits.

pub mod calls;
pub mod connections;
mod cork;
pub(crate) mod grpc;
pub(crate) mod guard;
pub mod open_files;
pub(crate) mod port;
pub(crate) mod unauthenticated;
