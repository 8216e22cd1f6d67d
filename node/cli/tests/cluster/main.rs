//! The process tests, with one module per kind of fault. `tests/cluster/README.md` explains how to
//! run them.

// `cargo test` runs the quick tests of these modules, and `cargo x ci` also the ignored ones.
mod chaos;
mod commands;
mod dir;
mod histories_in_sled;
mod kill;
mod next_release;
mod rounds;
mod rounds_of_updates;
mod sticky;
mod why;

// These need an optimized server, so only `cargo x cluster` compiles them.
#[cfg(feature = "full")]
mod aged;
#[cfg(feature = "full")]
mod backup;
#[cfg(feature = "full")]
mod baseline;
#[cfg(feature = "full")]
mod batch;
#[cfg(feature = "full")]
mod damage;
#[cfg(feature = "full")]
mod disk;
#[cfg(feature = "full")]
mod drill;
#[cfg(feature = "full")]
mod fuzz;
#[cfg(feature = "full")]
mod gray_failure;
#[cfg(feature = "full")]
mod health;
#[cfg(feature = "full")]
mod large_calls;
#[cfg(feature = "full")]
mod limits;
#[cfg(feature = "full")]
mod lost_tasks;
#[cfg(feature = "full")]
mod many_polls;
#[cfg(feature = "full")]
mod members;
#[cfg(feature = "full")]
mod metrics;
#[cfg(feature = "full")]
mod partition;
#[cfg(feature = "full")]
mod pause;
#[cfg(feature = "full")]
mod placement;
#[cfg(feature = "full")]
mod quarantine;
#[cfg(feature = "full")]
mod repair;
#[cfg(feature = "full")]
mod repeats;
#[cfg(feature = "full")]
mod restart;
#[cfg(feature = "full")]
mod retention;
#[cfg(feature = "full")]
mod settings;
#[cfg(feature = "full")]
mod top;
#[cfg(feature = "full")]
mod upgrade;
#[cfg(feature = "full")]
mod worker_shutdown;
