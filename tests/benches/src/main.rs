//! Microbenchmarks of the hot paths. `cargo bench -p everlog-benches -- NAME` runs some of them.
//!
//! Compare two builds in one session on a quiet machine. End-to-end benchmarks are `cargo x bench`.

mod engine;
mod queue;
mod raft;
mod store;

fn main() {
    divan::main();
}
