//! Leases: the detection of tasks whose workers are gone.
//!
//! A task is started with a [`Lease`], which names its worker and is recorded with the start. A
//! worker renews all its leases at once, with any node, and that node keeps the renewal in memory
//! ([`Renewals`]). The leader of each shard reports the tasks that have a lease to its own node
//! ([`Holders`]). Once a second, that node reads from all nodes the renewals of the workers that
//! have held a task for a while, and ends the leases of those that are silent.
//!
//! So nothing is written while a worker lives, and a short task causes no call between nodes.

mod holders;
mod renewals;
#[cfg(test)]
mod scenarios;
mod task;

pub use self::{
    holders::{Holders, Inquiry, LEASE_TIMEOUT, ROUND_INTERVAL, Round},
    renewals::{LastRenewal, NodeRenewals, Renewal, Renewals, Report},
    task::{LeaseChange, LeasedTask, TaskKind, WorkerKey},
};
pub use crate::workflow::request::LeaseEnd;
pub use everlog_state::lease::Lease;
