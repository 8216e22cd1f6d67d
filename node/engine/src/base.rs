//! Words and tools that all rooms share: time, keys, bytes, rows, bounds, rejections.

pub mod access;
pub mod audit;
pub mod codec;
pub mod entity;
pub mod event;
pub mod fairness;
pub mod go_duration;
pub mod key;
pub mod limits;
pub mod mutant;
pub mod nesting;
pub(crate) mod outputs;
pub mod payload;
pub mod reject;
pub mod rows;
pub mod shared;
pub mod stamp;
pub mod time;
pub mod token;
