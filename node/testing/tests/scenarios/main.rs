//! Workflow features, tested against an embedded server.

mod activities;
mod cache;
mod children;
mod cluster;
mod guide;
mod handles;
mod locals;
mod long_lives;
mod operations;
mod resets;
mod schedules;
mod standalone;
mod updates;
mod watchdog;
mod worker;
mod workflows;
