//! The Rust client and worker against a server.
//!
//! By default the server is one node of this checkout's binary, shared by all tests.
//! `EVERLOG_TEST_ADDRESS` names another (a comma-separated list): `cargo x client` passes three
//! nodes, and Temporal's development server shows that the tests expect the right behaviour.

mod activities;
mod awaits;
mod clients;
mod embedded;
mod family;
mod harness;
mod interrupted;
mod killed;
mod releases;
mod runs;
mod server;
mod trouble;
