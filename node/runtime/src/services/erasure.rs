//! Erasure: removes deleted and expired data from all files of this node, periodically and on
//! request.
//!
//! With a period of a day, the tables are erased within twelve hours of the last erasure, and the
//! log at least six hours later. A follower that is away for less than those six hours therefore
//! needs no snapshot.
//!
//! Such a routine erasure removes only what was deleted on request. Expired data is everywhere, so
//! it waits for ordinary compaction, or for a full erasure, which comes once in thirty periods.

mod pending;

use std::{sync::Arc, time::Duration};

use everlog_common::metrics::Metrics;
use everlog_raft::data_dir::DataDir;
use everlog_raft_store::{ErasedTables, Scope, threads::spawn_blocking};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NodeId, ShardId},
    time::Time,
};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::{Instant, sleep};

use crate::drivers::{barrier, context::NodeContext, retry::Retry};

/// The periods between two full erasures. Each may come up to one period late.
const FULL_ERASURE_PERIODS: i64 = 29;
/// The least time that followers get to receive the entries that an erasure purges.
const LOG_GRACE_MIN: Duration = Duration::from_secs(2);
/// The longest sleep, after which the clock is read again. Also the delay after a failure.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// The time for which an erasure on request waits for deletions that are still running.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);
const DELETION_POLL_INTERVAL: Duration = Duration::from_secs(1);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why an erasure is incomplete. It can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    #[error("deletions are not finished: {0}")]
    StillDeleting(String),
    #[error("cannot look for unfinished deletions: {0:?}")]
    Unreadable(Reject),
    #[error("shard {0} has no leader")]
    NoLeader(ShardId),
    #[error("the node lags in shard {0}")]
    Lagging(ShardId),
    #[error("node {0} lacks recent writes, and would have to copy all data; start or remove it")]
    VoterBehind(NodeId),
    #[error("cannot record the time of the erasure: {0}")]
    Record(#[from] std::io::Error),
    #[error(transparent)]
    Store(#[from] everlog_raft_store::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

#[derive(Clone)]
pub struct Eraser {
    context: NodeContext,
    dir: Arc<DataDir>,
    /// The time at which the last complete erasure began, in seconds since the Unix epoch.
    erased: Gauge,
    /// The initial value of `erased` in a new data directory, until a confirmed time is recorded.
    unconfirmed: Option<i64>,
}

impl Eraser {
    pub fn new(context: NodeContext, dir: Arc<DataDir>, metrics: &Metrics) -> Eraser {
        let help = "Data that was deleted on request before this time is in no file of the store; in seconds since the Unix epoch";
        let erased =
            metrics.add("everlog_store_erased_timestamp_seconds", help, <Gauge>::default());

        let mut unconfirmed = None;
        match dir.erased_seconds() {
            Ok(Some(seconds)) => {
                erased.set(seconds);
            }
            Ok(None) => {
                erased.set(*unconfirmed.insert(context.clock.time().proto().seconds));
            }
            // The time stays at zero, so an erasure is due at once.
            Err(error) => tracing::warn!(%error, "cannot read the time of the last erasure"),
        }
        Eraser { context, dir, erased, unconfirmed }
    }

    /// Erases data within `period` of its deletion. Runs forever.
    pub async fn run(mut self, period: Duration) {
        loop {
            self.context.clock.confirmed().await;
            let pause = self.erase_if_due(period).await.unwrap_or_else(|error| {
                tracing::warn!("cannot erase deleted data; will retry: {error}");
                CHECK_EVERY
            });
            sleep(pause.min(CHECK_EVERY)).await;
        }
    }

    /// Returns the time until the next erasure may be due.
    async fn erase_if_due(&mut self, period: Duration) -> Result<Duration, EraseError> {
        let now = self.context.clock.time();
        if self.unconfirmed == Some(self.erased.get()) {
            // A new data directory has nothing to erase.
            self.record(now).await?;
            self.unconfirmed = None;
        }

        // If the clock was set back, the last erasure lies in the future.
        let elapsed = Duration::from_secs(now.proto().seconds.abs_diff(self.erased.get()));
        // Each node has its own interval, so that the replicas do not all compact at once.
        let interval = period / 2 - period / 64 * (self.context.me().get() % 8) as u32;
        if elapsed >= interval {
            let scope = scope(self.erased.get(), now.proto().seconds, period, self.context.me());
            let grace = (period * 3 / 4).saturating_sub(elapsed);
            let erased = self.erase_tables(scope, grace).await?;
            // An overdue erasure, such as the one after a long outage, has had no grace period.
            self.wait_for_voters(&erased.1, (period / 4).saturating_sub(grace)).await;
            self.erase_log(erased).await?;
        }
        Ok(interval.saturating_sub(elapsed))
    }

    /// Erases everything whose deletion was acknowledged before this call, by any node. Waits
    /// for the deletions that are still running, and fails with their names if they take too long.
    pub async fn erase_now(&self) -> Result<(), EraseError> {
        self.wait_for_deletions().await?;

        let erased = self.erase_tables(Scope::All, Duration::ZERO).await?;
        if let Some(voter) = self.wait_for_voters(&erased.1, CATCH_UP_TIMEOUT).await {
            return Err(EraseError::VoterBehind(voter));
        }
        self.erase_log(erased).await
    }

    async fn wait_for_deletions(&self) -> Result<(), EraseError> {
        let began = Instant::now();
        loop {
            // The shards are read after the metadata, so they have all that a finished batch did.
            self.catch_up(ShardId::METADATA).await?;
            let cluster = self.context.cluster.borrow().clone();
            self.catch_up_all().await?;
            let pending = pending::deletions(&self.context, cluster.clone()).await;
            let pending = pending.map_err(EraseError::Unreadable)?;
            if pending.is_empty() {
                return Ok(());
            }

            let deadline = self.context.clock.time() + DELETION_TIMEOUT;
            let is_postponed = cluster.purges.values().any(|at| *at > deadline);
            if is_postponed || began.elapsed() >= DELETION_TIMEOUT {
                return Err(EraseError::StillDeleting(pending::summary(pending)));
            }
            sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    async fn catch_up_all(&self) -> Result<(), EraseError> {
        for shard in self.context.router.shards() {
            self.catch_up(shard).await?;
        }
        Ok(())
    }

    async fn catch_up(&self, shard: ShardId) -> Result<(), EraseError> {
        let tables = &self.context.tables;
        let committed =
            Retry::LEADER_CHANGE.run(|| barrier::commit_index(&self.context, shard)).await;
        let committed = committed.map_err(|_| EraseError::NoLeader(shard))?;

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !tables.is_metadata_only(shard.group())
            && tables.applied(shard.group()) < Some(committed)
        {
            if Instant::now() >= deadline {
                return Err(EraseError::Lagging(shard));
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the time at which it began. It takes at least `log_grace`.
    async fn erase_tables(
        &self,
        scope: Scope,
        log_grace: Duration,
    ) -> Result<(Time, ErasedTables), EraseError> {
        let began = self.context.clock.time();
        self.catch_up_all().await?;

        let grace = sleep(log_grace.max(LOG_GRACE_MIN));
        let tables = self.context.groups.store().erase_tables(scope).await?;
        grace.await;
        Ok((began, tables))
    }

    /// Waits until the other voters have the entries that the erasure purges. After the timeout,
    /// returns one that does not.
    async fn wait_for_voters(&self, erased: &ErasedTables, timeout: Duration) -> Option<NodeId> {
        let deadline = Instant::now() + timeout;
        loop {
            let behind = self.context.groups.voter_behind(erased);
            if behind.is_none() || Instant::now() >= deadline {
                return behind;
            }
            sleep(LOG_GRACE_MIN).await;
        }
    }

    async fn erase_log(&self, (began, tables): (Time, ErasedTables)) -> Result<(), EraseError> {
        self.context.groups.store().erase_log(tables).await?;
        tracing::info!(deleted_before = %began.proto(), "erased deleted data");
        self.record(began).await
    }

    async fn record(&self, began: Time) -> Result<(), EraseError> {
        let seconds = began.proto().seconds;
        let dir = self.dir.clone();
        spawn_blocking(move || dir.save_erased_seconds(seconds)).await??;
        self.erased.set(seconds);
        Ok(())
    }
}

/// The scope of a routine erasure, given its time and that of the last one in seconds. It is full
/// if a new cycle has begun in between. The cycles of the nodes begin at different times.
fn scope(last: i64, now: i64, period: Duration, node: NodeId) -> Scope {
    let period = period.as_secs() as i64;
    let offset = period * 3 * (node.get() % 8) as i64;
    let cycle = |seconds: i64| (seconds + offset).div_euclid(period * FULL_ERASURE_PERIODS);
    if cycle(last) == cycle(now) { Scope::Marked } else { Scope::All }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_one_full_erasure_in_thirty_periods() {
        const DAY: i64 = 86_400;
        let full_days = |node| {
            let period = Duration::from_secs(DAY as u64);
            let is_full = |now: &i64| scope(now - DAY / 2, *now, period, node) == Scope::All;
            Vec::from_iter(
                (1..=120).map(|half| half * DAY / 2).filter(is_full).map(|now| now / DAY),
            )
        };
        assert_eq!([1, 2].map(NodeId::new).map(full_days), [[26, 55], [23, 52]]);
    }
}
