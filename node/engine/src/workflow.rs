//! Workflow executions, as event-sourced state machines.
//!
//! The mutable state of a run ([`execution`]) is built by applying its log records ([`record`],
//! [`apply`]). The leader decides each [`request`] against that state ([`decide`]) in a
//! [`transaction`], which yields new records. Pending tasks and outgoing messages are computed from
//! the state ([`pending`], [`message`]), so a new leader needs no recovery step. State that may be
//! lost in a leader change is in [`leader_state`].
//!
//! [`execution`]: everlog_state::workflow::execution
//! [`record`]: everlog_state::workflow::record
//! [`apply`]: everlog_state::workflow::apply

pub(crate) mod clock_rollback;
pub mod decide;
pub mod failures;
pub mod leader_state;
pub mod message;
pub mod nexus;
pub mod pending;
pub mod read;
pub mod replay;
pub mod reply;
pub mod request;
pub mod transaction;
pub mod versioning;

/// The identity in events that the server itself causes.
const SERVER_IDENTITY: &str = "history-service";
