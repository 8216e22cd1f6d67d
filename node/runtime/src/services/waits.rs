//! The reasons for which work waits: `everlog why`, `problems` and `limits`.
//!
//! The engine's `wait` module reads and words them. This service collects the parts from the leaders of workflows,
//! task queues and semaphores. Each part is current, but together they are not one snapshot.

mod explain;
mod limits;
mod problems;

pub use self::{explain::explain, limits::concurrency_limits, problems::problems};
use super::gather;
use crate::drivers::{context::NodeContext, matching::Matching, rpc::Handlers};

pub fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    explain::register(handlers, context, matching);
    limits::register(handlers, context);
    problems::register(handlers, context, matching);
}
