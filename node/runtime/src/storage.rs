//! The node's store: opening and closing it, its encryption key, and monitoring it for faults.

pub(crate) mod ballast;
pub mod data_key;
pub mod disk_space;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use everlog_common::clock;
use everlog_common::{config::Config, random};
use everlog_raft::data_dir::{self, DataDir};
use everlog_raft_store::{
    Error as StoreError, KeyRange, Options, Store, StoreFault, threads::spawn_blocking,
};
use everlog_state::{base::rows, cluster, entity::entry, workflow::history_rows};
use everlog_types::id::{SLOTS, SLOTS_PER_BLOCK};
use tokio::{task::JoinError, time::Instant};

/// How long a full disk is tolerated. The node then exits, so that other nodes take over and its
/// supervisor notices.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(10);
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A failure of the node's store, in an operator's terms.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot unlock the data directory {path}")]
    Unlock { path: PathBuf, source: data_key::KeyError },
    #[error("cannot open the data directory {path}")]
    Open { path: PathBuf, source: StoreError },
    #[error(transparent)]
    Identity(#[from] data_dir::Error),
    #[error("cannot close the store")]
    Close(#[source] StoreError),
    #[error(
        "no space is left on the disk of the data directory {path}: {error}. No acknowledged \
         write is lost. Restart the node, and delete workflows; if it does not start, enlarge the \
         disk"
    )]
    DiskFull { path: PathBuf, error: Arc<StoreError> },
    #[error(
        "the data directory {path} failed: {error}. The node exits, because only a restart can \
         determine what is on disk"
    )]
    Failed { path: PathBuf, error: Arc<StoreError> },
    /// Not transparent, because [`is_damage`] looks for the panic among the sources.
    #[error("cannot open or close the store")]
    Task(#[from] JoinError),
}

/// Unlocks the store of a data directory for this build, and returns its options.
pub async fn prepare(config: &Config, dir: &DataDir) -> Result<Options, Error> {
    let key = data_key::of_dir(config, dir).await;
    let key = key.map_err(|source| Error::Unlock { path: config.data_dir.clone(), source })?;
    dir.raise_format_version()?;
    Ok(Options {
        key,
        is_separated: rows::is_history,
        is_filtered: rows::is_looked_up,
        is_boundary: history_rows::is_boundary,
        separated_rows: entry::derive_history,
        partition,
        first_address: random::seed() >> 2,
        ..config.store_options()
    })
}

/// The keys around a key that always belong to the same shard: those of a block of slots, or the
/// cluster's metadata.
fn partition(key: &[u8]) -> KeyRange {
    let slot =
        key.first_chunk().map(|prefix| u16::from_be_bytes(*prefix)).filter(|slot| *slot < SLOTS);
    if let Some(slot) = slot {
        let first = slot - slot % SLOTS_PER_BLOCK;
        return KeyRange {
            from: first.to_be_bytes().into(),
            to: (first + SLOTS_PER_BLOCK).to_be_bytes().into(),
        };
    }

    let Range { start: from, end: to } = cluster::rows::range();
    KeyRange { from, to }
}

/// Opens the store in `path`, which is the data directory or a `damaged-N` in it. Runs on a
/// blocking thread, since crash recovery can take seconds.
pub async fn open_store(path: &Path, options: Options) -> Result<Store, Error> {
    let directory = path.to_owned();
    match spawn_blocking(move || Store::open(&directory, options)).await? {
        Err(error) if error.is_full() => {
            Err(Error::DiskFull { path: path.to_owned(), error: error.into() })
        }
        opened => opened.map_err(|source| Error::Open { path: path.to_owned(), source }),
    }
}

/// Flushes and closes the store.
pub async fn close_store(store: &Arc<Store>, dir: &Path) -> Result<(), Error> {
    let store = store.clone();
    match spawn_blocking(move || store.close()).await? {
        Err(error) if error.is_full() => {
            Err(Error::DiskFull { path: dir.to_owned(), error: error.into() })
        }
        closed => closed.map_err(Error::Close),
    }
}

/// Returns when the store has failed: immediately on a permanent fault, and after
/// [`DISK_FULL_TIMEOUT`] on a full disk.
pub(crate) async fn watch_store(store: &Store, dir: &Path) -> Error {
    let mut full_since: Option<Instant> = None;
    let mut ticks = clock::ticks(WATCH_INTERVAL);
    loop {
        match store.fault() {
            None => full_since = None,
            Some(fault) => {
                let since = *full_since.get_or_insert_with(Instant::now);
                if !fault.is_transient || since.elapsed() >= DISK_FULL_TIMEOUT {
                    return fault_error(&fault, dir);
                }
            }
        }
        ticks.tick().await;
    }
}

/// Builds the error that reports a store fault to the operator.
pub(crate) fn fault_error(fault: &StoreFault, dir: &Path) -> Error {
    let path = dir.to_owned();
    let error = fault.error.clone();
    if error.is_full() { Error::DiskFull { path, error } } else { Error::Failed { path, error } }
}

/// The store error in the chain of `error`, if it reports damage.
pub(crate) fn damage(error: &anyhow::Error) -> Option<&StoreError> {
    error
        .chain()
        .find_map(|cause| cause.downcast_ref::<StoreError>())
        .filter(|error| error.is_damage())
}

/// Whether an error indicates damaged data. Includes panics, since sled panics on some damaged
/// files.
pub fn is_damage(error: &anyhow::Error) -> bool {
    let panicked = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<tokio::task::JoinError>().is_some_and(tokio::task::JoinError::is_panic)
    };
    damage(error).is_some() || error.chain().any(panicked)
}
