//! The client as its users see it. The tests that need a server are in
//! `node/cli/tests/node/client`.

mod compile_fail;
mod draws;
mod readme;
mod replayer;
