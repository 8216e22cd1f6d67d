//! The shells around the engine: everything with an effect.
//!
//! The engine decides and has no effects; this crate has the effects and decides nothing. The modules are the way of
//! a request: it comes in through [`api`], a shell ([`runtime`]) hands it to the engine, and [`consensus`] makes the
//! answer durable. [`server`] is the life of the process around them, [`cli`] starts it, and all use [`base`].
//!
//! A room uses those below it only, and `cargo x tidy` checks that.

// A reader that goes away is no reason to panic: `cli::say` prints.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod admin;
pub mod cli;
mod net;
pub mod runtime;
pub mod server;
pub mod services;
