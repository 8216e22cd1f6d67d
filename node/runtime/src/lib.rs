//! An Everlog node: the I/O around the pure engine.
//!
//! The modules are layers, and each uses only those listed before it:
//!
//! 1. `net`: listeners and connection limits.
//! 2. [`storage`]: opening the store, its encryption key, and free disk space.
//! 3. [`runtime`]: the drivers of shards and task queues, the replicated state machine, routing and RPC.
//! 4. [`services`]: features that span shards, such as visibility, batches and retention.
//! 5. [`admin`]: membership, backups, quarantine and imports.
//! 6. [`server`]: startup, wiring and shutdown.
//!
//! Raft is in `everlog-raft`, the public API in `everlog-api`, and the command line (`cli/`) in the binary crate.
//! Without the Cargo feature `server`, this is the node of `everlog-embedded`.

#![warn(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "its users are left out"))]

pub mod admin;
mod net;
pub mod runtime;
pub mod server;
pub mod services;
pub mod storage;
