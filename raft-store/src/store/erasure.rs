//! Erasure: removes the bytes of deleted and overwritten rows from every file.
//!
//! Ordinary garbage collection runs only where it frees enough space. An erasure merges the
//! SSTables and rewrites the generations that have data of its [`Scope`], purges the log, and
//! replaces all log segments with files that were never used. The background threads do the work;
//! the functions here request it and wait.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use super::Store;
use crate::{Corruption, DamagedFile, disk::SSTABLE_DIR};
use crate::{Error, Scope};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The rest of an erasure whose tables are done. It is empty if the log has no data of its scope.
#[must_use = "the log still has the payloads"]
pub struct ErasedTables(Option<LogErasure>);

/// The state of the tables when an erasure began.
struct LogErasure {
    marks: u64,
    /// The applied index of each group. The entries up to it may have erased payloads.
    applied: BTreeMap<u64, u64>,
}

impl ErasedTables {
    /// The last entry of a group that the erasure will purge.
    pub fn applied(&self, group: u64) -> u64 {
        self.0.as_ref().and_then(|log| log.applied.get(&group)).copied().unwrap_or(0)
    }
}

impl Store {
    /// Erases the data of a scope that was deleted before this call from the SSTables and the value
    /// log. Waits for free disk space, and for snapshots and backups that still read an old
    /// generation. After a restart it also waits for [`opened`](Self::opened), which deletes the
    /// generations that nothing refers to.
    ///
    /// # Errors
    ///
    /// Fails if an SSTable has a bad block, or if the store has failed or is closing.
    pub async fn erase_tables(&self, scope: Scope) -> Result<ErasedTables, Error> {
        let tables = &self.inner.tables;
        let log = self.begin_log_erasure();

        let checkpoint = tables.request_checkpoint();
        self.wait_until(|| tables.has_checkpoint(checkpoint)).await?;

        let erasure = self.inner.erasures.request(scope);
        let is_done = || self.inner.erasures.is_done(scope, erasure);
        self.wait_until(|| is_done() || tables.version().last_damaged().is_some()).await?;
        if !is_done() {
            return Err(Error::Tables(DamagedFile {
                path: SSTABLE_DIR.to_owned(),
                what: Corruption::Unmergeable,
            }));
        }

        let is_log_clean =
            scope == Scope::Marked && *self.inner.erased_marks.lock() == Some(log.marks);
        Ok(ErasedTables((!is_log_clean).then_some(log)))
    }

    /// Repairs a [damaged log](Self::is_log_damaged) from memory and from the tables: takes a
    /// checkpoint, and replaces all segments, like [`erase_log`](Self::erase_log).
    pub async fn replace_log(&self) -> Result<(), Error> {
        let tables = &self.inner.tables;
        let log = self.begin_log_erasure();

        let checkpoint = tables.request_checkpoint();
        self.wait_until(|| tables.has_checkpoint(checkpoint)).await?;
        self.erase_log(ErasedTables(Some(log))).await
    }

    /// Completes an erasure. Its entries become [excess](Self::log_excess), which the caller's Raft
    /// groups must purge. A member that lacks one of them then needs a snapshot. Fails if the store
    /// has failed or is closing.
    pub async fn erase_log(&self, ErasedTables(log): ErasedTables) -> Result<(), Error> {
        let Some(LogErasure { marks, applied }) = log else { return Ok(()) };

        let inner = &self.inner;
        for (group, index) in &applied {
            let mut erased = inner.erased_entries.lock();
            let last = erased.entry(*group).or_default();
            *last = (*last).max(*index);
        }

        self.wait_until(|| {
            let is_purged =
                |group, purged: Option<u64>| applied.get(group) <= Some(&purged.unwrap_or(0));
            inner.groups.lock().iter().all(|(group, log)| is_purged(group, log.extent().0))
        })
        .await?;

        inner.should_retire_log.store(true, Ordering::Release);
        self.wait_until(|| {
            !inner.should_retire_log.load(Ordering::Acquire) && !inner.wal.has_retired()
        })
        .await?;

        *self.inner.erased_marks.lock() = Some(marks);
        Ok(())
    }

    /// The last entry of a group that an erasure needs to be purged, or 0.
    pub fn erased_index(&self, group: u64) -> u64 {
        self.inner.erased_entries.lock().get(&group).copied().unwrap_or(0)
    }

    fn begin_log_erasure(&self) -> LogErasure {
        // In this order, so that the entry of every counted mark is among the applied ones.
        let marks = self.inner.tables.marks();
        let applied = self.inner.tables.all_applied();
        LogErasure { marks, applied }
    }

    async fn wait_until(&self, is_done: impl Fn() -> bool) -> Result<(), Error> {
        while !is_done() {
            if self.inner.tables.has_failed() || self.inner.tables.is_closing() {
                return Err(Error::Closed);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
