//! Storage for all Raft groups of one node: a write-ahead log, an LSM tree, and a value log in
//! sled.
//!
//! - The *log* ([`wal`]) is one append-only sequence of segments that all groups share. It uses
//!   group commit: one write and one sync cover all waiting appends.
//! - The *tables* ([`lsm`]) hold the ordered rows that result from applying committed entries. They
//!   form an LSM tree: memtables, SSTables with Bloom filters, and size-tiered compaction. The Raft
//!   log is its write-ahead log.
//! - The *value log* ([`lsm::value_log`]) holds the values of the rows that never change, in sled.
//!   The LSM tree has only pointers to them.
//!
//! # Invariants
//!
//! - An append or vote is acknowledged only after it is synced.
//! - The rows of a group always reflect exactly one applied index, also after a power cut.
//! - A log segment is deleted only when its entries are durable in the tables or were copied
//!   forward. Replay rebuilds everything else, so no request waits for a write to the tables.
//! - Everything read from disk is checksummed. Damage is reported and never served.
//!
//! This crate does not interpret payloads. It passes committed ones to a [`Machine`] and stores the
//! rows that the machine writes.

mod cause;
mod cipher;
mod codec;
#[cfg(feature = "testing")]
pub mod counting_machine;
mod damage;
pub mod disk;
mod force_new_cluster;
mod group;
mod lineage;
mod lsm;
mod machine;
pub mod metadata;
mod mutant;
pub mod platform;
mod restore;
mod running_hash;
mod scrub;
mod snapshot;
mod state;
mod store;
#[cfg(test)]
mod tests;
pub mod threads;
mod transfer;
mod types;
mod unapplied;
mod wal;

use std::sync::Arc;

use rustix::io::Errno;

pub use cause::{CodecError, Corruption, DamagedFile, LogCorruption, LogFailure, Mismatch};
pub use cipher::Key;
pub use damage::Place;
pub use disk::watched::{Wait, Waits, blocking};
pub use group::LogStore;
pub use lineage::Lineage;
#[cfg(feature = "testing")]
pub use lsm::inspect::inspect_values;
pub use lsm::{
    Batch, Deferred, Gaps, KeyRange, Pointer, Repair, Repairs, Scan, Scope, Tables, Traffic, Value,
    View, checkpoint::CheckpointOptions,
};
pub use machine::Machine;
pub use restore::Restore;
pub use running_hash::{RunningHash, SpanHash, SpanHashes};
pub use snapshot::{SnapshotData, SnapshotWriter};
pub use state::{SnapshotBuilder, StateMachine};
pub use store::{ErasedTables, Options, Salvaged, Store, StoreMetrics};
pub use transfer::{BackupEnd, ChunkReader, Export, Inventory, Verifier};
pub use types::{Member, Payload, Types};
pub use unapplied::{SeparatedRows, UnappliedRows};
pub use wal::{WalOptions, record::RECORD_BYTES_MAX};

/// An error that prevents the store from opening or from continuing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {error}")]
    Io { path: String, error: std::io::Error },
    #[error("another process uses the data directory {0}")]
    Locked(String),
    /// A record that was once valid is unreadable. The log is not truncated, because the node must
    /// not vote without entries that it may have acknowledged.
    #[error("the log is damaged: segment {segment} at byte {offset}: {what}")]
    Corrupt { segment: String, offset: u64, what: LogCorruption },
    /// Corruption within the last write, which an operator may decide to discard.
    #[error(
        "the log is damaged: the last write, in segment {segment} at byte {offset}, is unreadable"
    )]
    DamagedEnd { segment: String, offset: u64 },
    /// An entry is missing from the log.
    #[error(
        "the log is damaged: group {group} has lost entry {index}, which was committed or is followed by others"
    )]
    Missing { group: u64, index: u64 },
    /// A record of a group cannot be decoded by this release.
    #[error("the log of group {group} holds {what}")]
    Damaged { group: u64, what: CodecError },
    /// An SSTable is unreadable.
    #[error("the tables are damaged: {0}")]
    Tables(DamagedFile),
    /// A separated value is unreadable until its [`Repair`].
    #[error("stored history is damaged: {0}")]
    Unreadable(DamagedFile),
    /// A separated value is unreadable, and a [`Repair`] has found no copy of it.
    #[error("stored history is lost: {0}")]
    Lost(DamagedFile),
    /// The tables are readable, but their rows differ from those that were written.
    #[error("the tables differ from what was written: {0}")]
    RowsLost(Mismatch),
    /// Fatal damage that was recorded before this start, and is still there. The record is text.
    #[error("{0}")]
    Recorded(String),
    /// The final checkpoint failed. Nothing is lost: the next start replays the changes from the
    /// log.
    #[error("the last changes could not be written to the tables: {0}")]
    Checkpoint(Arc<Error>),
    #[error("the log accepts no more writes: {0}")]
    Log(LogFailure),
    #[error("the store is closed")]
    Closed,
    #[error("the {0} thread panicked")]
    ThreadPanicked(&'static str),
    #[error("group {0} is already open")]
    GroupOpen(u64),
}

impl Error {
    pub(crate) fn io(path: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let path = path.into();
        move |error| Error::Io { path, error }
    }

    /// Whether stored data is lost or corrupt, so that the data directory cannot be trusted.
    pub fn is_damage(&self) -> bool {
        use Error::{
            Corrupt, Damaged, DamagedEnd, Lost, Missing, Recorded, RowsLost, Tables, Unreadable,
        };
        matches!(
            self,
            Corrupt { .. }
                | DamagedEnd { .. }
                | Missing { .. }
                | Damaged { .. }
                | Tables(_)
                | Unreadable(_)
                | Lost(_)
                | RowsLost(_)
                | Recorded(_)
        )
    }

    /// Whether disk space or file descriptors have run out, so that a later attempt may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_full() || matches!(self.errno(), Some(Errno::MFILE | Errno::NFILE))
    }

    pub(crate) fn errno(&self) -> Option<Errno> {
        if let Error::Io { error, .. } = self { Errno::from_io_error(error) } else { None }
    }

    /// Whether the only cause is a full disk.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Io { error, .. } => disk::is_full(error),
            Error::Log(LogFailure::Io(error)) => disk::is_full(error),
            Error::Checkpoint(error) => error.is_full(),
            _ => false,
        }
    }
}

/// A condition that keeps an open store from accepting writes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{error}")]
pub struct StoreFault {
    pub error: Arc<Error>,
    /// The fault clears once space is freed. Otherwise only a restart can determine the state of
    /// the disk.
    pub is_transient: bool,
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> std::io::Error {
        match error {
            Error::Io { path, error } => {
                std::io::Error::new(error.kind(), format!("{path}: {error}"))
            }
            Error::Log(ref failure) => std::io::Error::new(failure.kind(), error),
            other => std::io::Error::other(other),
        }
    }
}
