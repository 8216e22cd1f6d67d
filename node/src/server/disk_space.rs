//! Room on the disks of the cluster: new work is rejected before there is none left.
//!
//! A node that has nowhere to write ends, and nodes of the same size are full at the same time. So each one looks
//! at its disk, and tells the others when little is left. A cluster can do without a few of its nodes; when those
//! that have room are no majority of a shard, all of them reject whatever begins new work. What runs goes on
//! in the room that was kept for it, and what is deleted makes more.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use prometheus_client::metrics::gauge::Gauge;

use everlog_common::metrics::Metrics;
use everlog_raft::{
    groups::{Group, Groups},
    transport::Peers,
};

/// A disk is filled by some hundred megabytes a second at most.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Of a small disk only such a part is kept free.
const KEPT_PART_MAX: u64 = 10;
/// The log warns when less than this part is free.
const WARNING_PART: u64 = 5;
/// There is room again when so much more than the kept part is free, in parts of it.
const AGAIN_PART: u64 = 4;

/// Whether there is room, here and in the cluster. A cheap handle.
#[derive(Clone, Debug, Default)]
pub struct DiskSpace {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    is_short_here: AtomicBool,
    is_short: AtomicBool,
    here: Mutex<Space>,
}

/// Of a file system, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    pub free: u64,
    /// Without the part that is reserved for others.
    pub all: u64,
}

impl Space {
    pub(super) fn of(dir: &Path) -> std::io::Result<Space> {
        let found = rustix::fs::statvfs(dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Space {
            free: bytes(found.f_bavail),
            all: bytes(found.f_blocks.saturating_sub(found.f_bfree) + found.f_bavail),
        })
    }

    fn is_short(self, kept_bytes: u64, was_short: bool) -> bool {
        self.is_below(kept_bytes.min(self.all / KEPT_PART_MAX), was_short)
    }

    fn is_below(self, kept: u64, was_short: bool) -> bool {
        self.free < if was_short { kept + kept / AGAIN_PART } else { kept }
    }
}

impl DiskSpace {
    pub fn local(&self) -> Space {
        *self.inner.here.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the disk of this node is nearly full.
    pub fn is_short_here(&self) -> bool {
        self.inner.is_short_here.load(Ordering::Relaxed)
    }

    /// Whether new work is rejected.
    pub fn is_short(&self) -> bool {
        self.inner.is_short.load(Ordering::Relaxed)
    }
}

/// Looks at the disk and asks the other nodes about theirs, for ever.
pub async fn watch(
    disk_space: DiskSpace,
    dir: PathBuf,
    kept_bytes: u64,
    groups: Groups,
    peers: Peers,
    metrics: &Metrics,
) {
    let gauge = |name: &str, help: &str| metrics.add(name, help, <Gauge>::default());
    let size = gauge("disk_size_bytes", "Bytes of the disk of the data directory");
    let free = gauge("disk_free_bytes", "Bytes that are free on the disk of the data directory");
    let rejecting =
        gauge("rejecting_new_work", "1 while new work is rejected, since the disks are nearly full");
    let mut is_warned = false;
    loop {
        let (looked_at, was_short) = (dir.clone(), disk_space.is_short_here());
        // A disk that hangs keeps whoever looks at it waiting.
        match tokio::task::spawn_blocking(move || Space::of(&looked_at)).await {
            Ok(Ok(space)) => {
                free.set(space.free as i64);
                size.set(space.all as i64);
                *disk_space.inner.here.lock().unwrap_or_else(PoisonError::into_inner) = space;
                let is_low = space.is_below(space.all / WARNING_PART, is_warned);
                if is_low && !is_warned {
                    tracing::warn!(
                        free_bytes = space.free,
                        "less than a fifth of the disk is free; make room or add nodes"
                    );
                }
                is_warned = is_low;
                let is_short = space.is_short(kept_bytes, was_short);
                disk_space.inner.is_short_here.store(is_short, Ordering::Relaxed);
                if is_short && !was_short {
                    tracing::error!(free_bytes = space.free, "the disk of the data directory is nearly full");
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "the room on the disk is unknown"),
            Err(error) => tracing::warn!(%error, "the room on the disk was not looked at"),
        }
        // Who does not answer needs no room.
        let others = peers.statuses().await;
        let has_room = |node: &&u64| match others.get(node) {
            Some(status) => !status.short_of_room,
            None => **node != peers.identity().node_id || !disk_space.is_short_here(),
        };
        let mut shards = groups.iter().map(Group::voters).filter(|voters| !voters.is_empty());
        let is_short = shards.any(|voters| 2 * voters.iter().filter(has_room).count() <= voters.len());
        if disk_space.inner.is_short.swap(is_short, Ordering::Relaxed) != is_short {
            match is_short {
                true => tracing::error!("new work is rejected: too few nodes have room on their disks"),
                false => tracing::info!("there is room on the disks again, and new work is taken"),
            }
        }
        rejecting.set(i64::from(is_short));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_is_kept_of_a_small_disk_and_room_is_there_again_a_little_later() {
        let short = |free: u64, all: u64, was_short| Space { free, all }.is_short(1_000, was_short);
        assert!(short(999, 1 << 20, false) && !short(1_000, 1 << 20, false));
        assert!(short(1_249, 1 << 20, true) && !short(1_250, 1 << 20, true));
        assert!(short(99, 1_000, false) && !short(100, 1_000, false));
    }
}
