//! The client as its users see it. Only the tests in `server` need a server.

mod compile_fail;
mod readme;
mod replayer;
mod server;
