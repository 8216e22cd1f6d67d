//! Standalone activities and Nexus operations: their state, records and rows.

pub mod record;
pub mod rows;
pub mod state;

pub use self::state::Standalone;
pub use crate::base::{
    key::StandaloneKind as Kind,
    standalone_key::{StandaloneKey, StandaloneRun},
};
