//! The encoding, the keys of rows, and the containers from which states are built.

pub mod audit;
pub mod backup_mark;
pub mod codec;
pub mod dedup;
pub mod entity;
pub mod event;
pub mod fairness;
pub mod field;
pub mod heap;
pub mod json;
pub mod overflow;
pub mod payload;
pub mod reject;
pub mod rows;
pub mod shared;
pub mod standalone_key;
pub mod token;
pub mod trie;
pub mod usage;
