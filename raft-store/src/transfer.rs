//! The stream in which rows move between stores, as a Raft snapshot or as a backup.
//!
//! The values of the value log come first, in the order of their addresses, so that both sides
//! access sled sequentially. The rows follow in key order. A pointer is sent with the offset of its
//! value among all values.
//!
//! A block of the value log travels as it is stored, apart from its encryption. Only a block that
//! also has bytes of other groups or of deleted rows is decompressed, so that those stay behind.

mod chunk;
mod export;
mod import;
mod inventory;

pub use chunk::ChunkReader;
pub(crate) use export::export;
pub use export::{BackupEnd, Export};
pub(crate) use import::{Importer, Received};
pub use inventory::{Inventory, Verifier};
