//! The programs of the guide, `docs/rust.md`, as tests.
//!
//! `cargo x slow` runs a few seeds of each, and `cargo x ci guide-seeds` a hundred.

mod agent;
mod approval;
mod batch;
mod change;
mod encryption;
mod family;
mod payment;
mod polling;
mod saga;
mod schedule;
mod subscription;
