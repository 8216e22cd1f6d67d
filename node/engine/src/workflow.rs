//! Workflow executions, as event-sourced state machines.
//!
//! The mutable state of a run ([`execution`]) is built by applying its log records ([`record`], [`apply`]). The leader
//! decides each [`request`] against that state ([`decide`]) in a [`transaction`], which yields new records. Pending
//! tasks and outgoing messages are computed from the state ([`pending`], [`message`]), so a new leader needs no
//! recovery step. State that may be lost in a leader change is in [`leader_state`].

pub use everlog_state::workflow::apply;
pub(crate) mod clock_rollback;
pub mod decide;
pub use everlog_state::workflow::draft;
pub use everlog_state::workflow::execution;
pub use everlog_state::workflow::history_rows;
pub mod failures;
pub mod leader_state;
pub mod message;
pub mod nexus;
pub mod pending;
pub mod read;
pub use everlog_state::workflow::record;
pub mod replay;
pub mod reply;
pub mod request;
pub use everlog_state::workflow::run_rows;
mod started_task;
pub mod transaction;
pub mod versioning;
pub use everlog_state::workflow::worker_command;

/// The identity in events that the server itself causes.
const SERVER_IDENTITY: &str = "history-service";
