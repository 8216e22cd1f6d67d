//! Deterministic simulation testing of the engine, in the style of FoundationDB and TigerBeetle.
//!
//! One seed determines everything: the number of nodes and shards, the workload, and every crash and lost message.
//! Shards and task queues are the server's own code. The log, network, clocks, clients and workers are simulated, on
//! one thread and in virtual time. At quiescence, the checkers compare what callers observed with the committed
//! histories.

pub mod check;
pub mod coverage;
pub mod deployments;
pub mod driver;
pub mod event_queue;
pub mod faults;
pub mod format;
pub mod handler;
pub mod log;
pub mod machine;
pub mod node;
pub mod pauses;
pub mod program;
pub mod raft;
pub mod random;
pub mod record;
pub mod resets;
pub mod rpc;
pub mod run;
pub mod schedules;
pub mod session;
pub mod settings;
pub mod sim;
pub mod standalone;
pub mod standalone_operation;
pub mod trace;
pub mod updates;
pub mod worker;

pub use coverage::Coverage;
pub use run::{Failure, Outcome, many, one, trace_text};
