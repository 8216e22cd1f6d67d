//! The programs of the guide, `docs/rust.md`, as tests.

mod agent;
mod approval;
mod batch;
mod change;
mod encryption;
mod family;
mod polling;
mod saga;
mod schedule;
mod subscription;
