//! Operator commands.

pub mod backup;
pub mod console;
pub mod import;
pub mod membership;
pub mod quarantine;
pub mod service;
pub mod upgrade;
