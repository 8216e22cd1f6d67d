//! Standalone activities and Nexus operations: their state, records and rows.

pub mod record;
pub mod rows;
pub mod state;

pub use self::state::Standalone;
pub use crate::base::standalone_key::{StandaloneKey, StandaloneRun};
pub use everlog_types::key::StandaloneKind as Kind;
