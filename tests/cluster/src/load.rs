//! The basic workload: clients that record the outcomes of their operations, and workers.

mod clients;
mod workers;

pub use clients::{Clients, signal, signal_request, start, start_request, start_unattended};
pub use workers::{Answer, Decide, FLAKY, NexusHandler, Task, Workers};

/// The task queue of all workflows and activities of this workload.
pub const QUEUE: &str = "programs";
