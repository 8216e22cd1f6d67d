//! The programs of the guide, `docs/rust.md`, as tests.
//!
//! They have few seeds, to keep `cargo test` short. `cargo x ci kit-seeds` runs a hundred.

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
