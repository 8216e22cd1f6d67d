//! Checks of stored formats against golden files.

mod golden;
mod sample;

pub use self::{
    golden::{check_golden, check_golden_keys, golden_file, read_golden},
    sample::Sampler,
};
