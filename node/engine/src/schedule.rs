//! [Temporal Schedules]: workflows that are started by a calendar or an interval.
//!
//! Temporal implements a schedule as a system workflow. Here it is an entity of its own in the
//! shard of its id: its [`record`]s are applied like those of a run, its next action time is a
//! wake-up row, and it uses no memory while it sleeps. A [`transaction`] makes its decisions, and
//! [`outbound`] requests carry them to workflows. [`spec`] computes the action times, with pure
//! arithmetic on calendars, intervals and time zones that the [`cron`] schedules of workflows
//! share.
//!
//! # Invariants
//!
//! - Each action time starts at most one workflow, even across leader changes: a launch is
//!   committed before it is sent, and its request id is deterministic.
//! - Only the leader evaluates calendars. Replicas apply the recorded results.
//! - The computation per transaction is bounded, whatever the specification.
//!
//! [`record`]: everlog_state::schedule::record
//! [Temporal Schedules]: https://docs.temporal.io/schedule

mod calendar;
pub mod cron;
mod cron_string;
pub mod decide;
mod error;
pub mod import;
pub mod list;
mod month_end;
pub mod outbound;
mod overlap;
mod ranges;
pub mod request;
mod search;
pub mod spec;
pub mod start;
pub mod transaction;
mod zone;

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod spec_scenarios;

pub use self::{error::SpecError, search::Steps, spec::Spec};
pub use everlog_state::schedule::state::ScheduleKey;

/// Maximum encoded size of a specification. It is limited because every search examines every
/// calendar. A larger one gets `INVALID_ARGUMENT`.
pub const SPEC_BYTES_MAX: usize = 128 * 1024;
