//! The client and the worker against a server.
//!
//! The server is one that speaks the gRPC API of Temporal: Everlog, or Temporal's own development server as
//! the judge. Its address, or several with commas between them, is in `EVERLOG_TEST_ADDRESS`. Without one these
//! tests are reported as ignored; with `--ignored` and no address they fail.

mod activities;
mod awaits;
mod clients;
mod family;
mod harness;
mod killed;
mod runs;
mod trouble;
