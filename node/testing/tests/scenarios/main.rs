//! Workflow features, tested against an embedded server.

mod activities;
mod bugs;
mod cache;
mod children;
mod clock;
mod cluster;
mod faults;
mod handles;
mod locals;
mod long_lives;
mod mistake;
mod operations;
mod queues;
mod readme;
mod resets;
mod sagas;
mod schedules;
mod standalone;
mod streams;
mod subscription;
mod updates;
mod watchdog;
mod worker;
mod workflows;
