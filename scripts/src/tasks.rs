//! The tasks, one per module. Each has a function `run` that returns how many tests passed, failed
//! and were skipped.

pub mod bench;
pub mod build;
pub mod chaos;
pub mod ci;
pub mod client;
pub mod cluster;
pub mod conformance;
pub mod deny;
pub mod features;
pub mod fmt;
pub mod fuzz;
pub mod fuzz_readers;
pub mod lint;
pub mod mutants;
pub mod node_sim;
pub mod package;
pub mod power_cut;
pub mod protos;
pub mod purity;
pub mod release;
pub mod sim;
pub mod slow;
pub mod soak;
pub mod tidy;
pub mod upgrade;
