//! The `everlog` binary: the command line, on top of the node library.
//!
//! It is a crate of its own, so that programs and tests that embed a node do not compile it.

// `println!` panics on a closed pipe; the CLI has macros that do not.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod cli;

use std::process::ExitCode;

/// With the system allocator, allocation took an eighth of a busy node's CPU time. jemalloc is configured in
/// `.cargo/config.toml`; the environment variable `_RJEM_MALLOC_CONF` overrides that.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    cli::main()
}
