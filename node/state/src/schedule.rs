//! Schedules: their state, records and rows.

pub mod record;
pub mod rows;
pub mod state;

pub use self::state::ScheduleKey;
