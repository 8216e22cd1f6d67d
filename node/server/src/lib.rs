//! The parts of a node that an embedded one leaves out: TLS, JSON Web Tokens, the HTTP API, the Web
//! UI, outgoing HTTP, backups, archival, operator commands and the export of traces.
//!
//! `everlog-runtime` reaches them only through traits. [`application`] connects the two.

#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod admin;
mod archive;
#[cfg(feature = "object-store")]
mod bucket;
pub mod config;
mod extension;
pub mod http;
pub mod http_client;
pub mod join;
mod jwt;
mod listener;
mod outbound;
mod owner;
mod store;
pub mod tls;
pub mod traces;
pub mod ui;
mod urls;
mod web;

pub use extension::application;
