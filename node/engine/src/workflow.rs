//! Workflow executions, as event-sourced state machines.
//!
//! The mutable state of a run ([`execution`]) is built by applying its log records ([`record`], [`apply`]). The leader
//! decides each [`request`] against that state ([`decide`]) in a [`transaction`], which yields new records. Pending
//! tasks and outgoing messages are computed from the state ([`pending`], [`message`]), so a new leader needs no
//! recovery step. State that may be lost in a leader change is in [`leader_state`].

pub mod apply;
pub(crate) mod clock_rollback;
pub mod decide;
pub mod draft;
pub mod execution;
pub mod history_rows;
pub mod leader_state;
pub mod list;
pub mod message;
pub mod nexus;
pub mod pending;
pub mod problem;
pub mod record;
pub mod replay;
pub mod reply;
pub mod request;
pub mod run_rows;
pub mod size;
pub mod transaction;
pub mod versioning;
pub mod worker_command;
