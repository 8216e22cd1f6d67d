//! Admission control by free disk space: new work is rejected before the disks are full.
//!
//! A node that cannot write exits, and nodes of the same size fill up at the same time. So each
//! node monitors its disk, and reports its [`DiskLevel`] in its status. The cluster is at a level
//! when the voters above it are no longer a quorum of some shard.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_api::backend::DiskLevel;
use everlog_proto::cluster::StatusReply;
use everlog_types::id::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use everlog_common::{config::Config, metrics::Metrics};
use everlog_raft::groups::{Group, Groups};
use everlog_raft_store::{
    disk::{self, Space},
    threads::spawn_blocking,
};
use tokio::sync::watch;

use super::ballast::Ballast;

/// Frequent enough for a disk that fills at a few hundred megabytes per second.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The reserve is at most the disk's size divided by this.
const RESERVE_DIVISOR: u64 = 10;
/// A warning is logged when free space falls below the disk's size divided by this.
const WARNING_DIVISOR: u64 = 5;
/// Hysteresis: a low disk recovers when free space exceeds the reserve by the reserve divided by
/// this.
const HYSTERESIS_DIVISOR: u64 = 4;

/// The disk space state of this node and of the cluster. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct DiskSpace {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    state: Mutex<State>,
    peers: watch::Sender<BTreeMap<NodeId, DiskLevel>>,
}

#[derive(Debug, Default)]
struct State {
    local: Space,
    local_level: DiskLevel,
    level: DiskLevel,
}

/// The free space below which new work is rejected, given the setting `store.free_bytes_min`.
pub fn reserve(space: Space, reserve_bytes: u64) -> u64 {
    reserve_bytes.min(space.all / RESERVE_DIVISOR)
}

fn is_below(space: Space, threshold: u64, was_below: bool) -> bool {
    space.free < if was_below { threshold + threshold / HYSTERESIS_DIVISOR } else { threshold }
}

fn level(space: Space, reserve_bytes: u64, before: DiskLevel) -> DiskLevel {
    let reserve = reserve(space, reserve_bytes);
    if is_below(space, reserve / 2, before == DiskLevel::Critical) {
        DiskLevel::Critical
    } else if is_below(space, reserve, before >= DiskLevel::Low) {
        DiskLevel::Low
    } else {
        DiskLevel::Enough
    }
}

/// The best level that a quorum of these voters has.
fn quorum_level(mut levels: Vec<DiskLevel>) -> DiskLevel {
    levels.sort_unstable();
    levels.get(levels.len() / 2).copied().unwrap_or_default()
}

impl DiskSpace {
    pub fn local(&self) -> Space {
        self.inner.state.lock().local
    }

    /// The level of this node's disk.
    pub fn local_level(&self) -> DiskLevel {
        self.inner.state.lock().local_level
    }

    /// Takes the levels of the peers from their statuses.
    pub fn set_peers(&self, statuses: &BTreeMap<NodeId, StatusReply>) {
        let level = |status: &StatusReply| match (status.low_disk_space, status.critical_disk_space)
        {
            (_, true) => DiskLevel::Critical,
            (true, false) => DiskLevel::Low,
            (false, false) => DiskLevel::Enough,
        };
        let levels: BTreeMap<_, _> = statuses.iter().map(|(node, it)| (*node, level(it))).collect();
        self.inner.peers.send_if_modified(|it| std::mem::replace(it, levels.clone()) != levels);
    }

    /// The level of the cluster.
    pub fn level(&self) -> DiskLevel {
        self.inner.state.lock().level
    }

    /// Whether new work is rejected.
    pub fn is_low(&self) -> bool {
        self.level() >= DiskLevel::Low
    }
}

/// Measures the disk, and adjusts its ballast. Also returns the space that would be free with the
/// whole ballast, so that releasing it admits no work. Blocks.
fn measure(config: &Config) -> std::io::Result<(Space, Space)> {
    let space = disk::at(&config.data_dir).space()?;
    let reserve = reserve(space, config.store.free_bytes_min);

    let ballast = Ballast::new(&config.data_dir, config.store.ballast_bytes);
    let free = ballast.adjust(space, reserve).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot adjust the ballast");
        space.free
    });
    Ok((space, Space { free, ..space }))
}

/// Polls the local disk, and combines that with the reports of the peers. Never returns.
pub async fn watch(disk_space: DiskSpace, config: Arc<Config>, groups: Groups, metrics: &Metrics) {
    let gauge = |name: &str, help: &str| metrics.add(name, help, <Gauge>::default());
    let size = gauge("everlog_disk_size_bytes", "Size of the data directory's file system");
    let free = gauge("everlog_disk_free_bytes", "Free space on the data directory's file system");
    let rejecting = gauge(
        "everlog_rejecting_new_work",
        "1 while new work is rejected, since the disks are nearly full",
    );

    let mut is_warned = false;
    let mut peers = disk_space.inner.peers.subscribe();
    loop {
        let measured = config.clone();
        match spawn_blocking(move || measure(&measured)).await {
            Ok(Ok((space, usable))) => {
                free.set(space.free as i64);
                size.set(space.all as i64);

                let should_warn = is_below(space, space.all / WARNING_DIVISOR, is_warned);
                if should_warn && !is_warned {
                    tracing::warn!(
                        free_bytes = space.free,
                        "less than a fifth of the disk is free; free some space or add nodes"
                    );
                }
                is_warned = should_warn;

                let mut state = disk_space.inner.state.lock();
                let before = state.local_level;
                state.local = space;
                state.local_level = level(usable, config.store.free_bytes_min, before);
                if state.local_level > before {
                    tracing::error!(
                        free_bytes = space.free,
                        "the disk of the data directory is nearly full"
                    );
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the free disk space"),
            Err(error) => tracing::warn!(%error, "the disk space check did not complete"),
        }

        // A node that does not respond is assumed to have space.
        let mut levels = peers.borrow_and_update().clone();
        levels.insert(config.node_id, disk_space.local_level());
        let of_shard = |group: &Group| {
            let level_of = |node| levels.get(&node).copied().unwrap_or_default();
            quorum_level(group.voters().into_iter().map(level_of).collect())
        };
        let level = groups.iter().map(of_shard).max().unwrap_or_default();

        if std::mem::replace(&mut disk_space.inner.state.lock().level, level) != level {
            match level {
                DiskLevel::Enough => {
                    tracing::info!("disk space has recovered; new work is accepted again");
                }
                DiskLevel::Low => {
                    tracing::error!("new work is rejected: too few nodes have enough disk space");
                }
                DiskLevel::Critical => tracing::error!(
                    "workers get no tasks: the disks are almost full; delete workflows, or shorten \
                     their retention"
                ),
            }
        }
        rejecting.set(i64::from(level >= DiskLevel::Low));
        let _ = tokio::time::timeout(POLL_INTERVAL, peers.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DiskLevel::{Critical, Enough, Low};

    #[test]
    fn the_reserve_is_capped_and_has_hysteresis() {
        let levels = |free: [u64; 2], all, before| {
            free.map(|free| level(Space { free, all }, 1_000, before))
        };
        assert_eq!(levels([999, 1_000], 1 << 20, Enough), [Low, Enough]);
        assert_eq!(levels([1_249, 1_250], 1 << 20, Low), [Low, Enough]);
        assert_eq!(levels([499, 500], 1 << 20, Low), [Critical, Low]);
        assert_eq!(levels([624, 625], 1 << 20, Critical), [Critical, Low]);
        assert_eq!(levels([99, 100], 1_000, Enough), [Low, Enough]);
    }

    #[test]
    fn the_level_of_a_quorum_counts() {
        assert_eq!(quorum_level(vec![Critical, Enough, Enough]), Enough);
        assert_eq!(quorum_level(vec![Critical, Enough, Low]), Low);
        assert_eq!(quorum_level(vec![Critical, Enough]), Critical);
        assert_eq!(quorum_level(Vec::new()), Enough);
    }
}
