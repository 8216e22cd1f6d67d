//! Whatever runs: workflows, and activities and Nexus operations that have none.
//!
//! The state of a run is the fold of its records ([`execution`], [`record`], [`apply`]). A [`request`] is decided against
//! it ([`decide`]) in a [`turn`], and what it owes follows from it ([`mod@todo`], [`message`]).

pub mod apply;
pub mod decide;
pub mod execution;
pub mod list;
pub mod message;
pub mod nexus;
pub mod pending;
pub mod record;
pub mod reply;
pub mod request;
pub mod run_rows;
pub(crate) mod set_back;
pub mod turn;
pub mod versioning;
pub mod volatile;
