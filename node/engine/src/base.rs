//! Types and helpers shared by all modules: time, keys, encoding, rows, limits and rejections.

pub mod access;
pub mod audit;
pub mod budget;
pub mod codec;
pub mod context;
pub mod dedup;
pub mod entity;
pub mod event;
pub mod fairness;
pub mod go_duration;
pub mod heap;
pub mod key;
pub mod limits;
pub mod mutant;
pub mod nesting;
pub(crate) mod outputs;
pub mod payload;
pub mod reject;
pub mod rows;
pub mod shared;
pub mod standalone_key;
pub mod text;
pub mod time;
pub mod token;
pub mod trie;
pub mod usage;
