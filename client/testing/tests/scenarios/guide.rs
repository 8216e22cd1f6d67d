//! The programs of the guide, `docs/rust.md`. Each is a test, and runs.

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
