//! The ballast: a file that only takes up space, and gives it back when the disk is full.
//!
//! Deleting workflows needs a running node, and a node needs space to run. A running node releases
//! half of the ballast, and a starting one the rest. So a node that has used up the first half can
//! still start.

use std::{io, path::Path, sync::Arc};

use everlog_raft_store::disk::{self, DataDisk, Space};

const FILE: &str = "ballast";
/// The ballast is at most the disk's size divided by this.
const SIZE_DIVISOR: u64 = 10;

/// The ballast of a data directory. Its methods block.
#[derive(Clone)]
pub(crate) struct Ballast {
    disk: Arc<dyn DataDisk>,
    bytes_max: u64,
}

impl Ballast {
    pub(crate) fn new(dir: &Path, bytes_max: u64) -> Ballast {
        Ballast { disk: disk::at(dir), bytes_max }
    }

    fn wanted_bytes(&self, space: Space) -> u64 {
        self.bytes_max.min(space.all / SIZE_DIVISOR)
    }

    fn held_bytes(&self) -> io::Result<u64> {
        if self.disk.exists(FILE) { self.disk.open(FILE)?.bytes() } else { Ok(0) }
    }

    /// Releases all of it if a node may lack the space to start.
    pub(crate) fn prepare_start(&self) -> io::Result<()> {
        let held = self.held_bytes()?;
        if held == 0 {
            return Ok(());
        }

        let space = self.disk.space()?;
        let wanted = self.wanted_bytes(space);
        if space.free < wanted / 2 {
            self.release(0, space)?;
        } else if space.free >= held + wanted {
            // In a copy of the directory, the file may be sparse.
            self.disk.open(FILE)?.allocate(held)?;
        }
        Ok(())
    }

    /// Releases half of it on a full disk, and restores it if that leaves `free_bytes_min`. Returns
    /// the space that would be free with the whole ballast.
    pub(crate) fn adjust(&self, space: Space, free_bytes_min: u64) -> io::Result<u64> {
        let wanted = self.wanted_bytes(space);
        let held = self.held_bytes()?;
        let free = (space.free + held).saturating_sub(wanted);

        if space.free < wanted / 4 && held > wanted / 2 {
            self.release(wanted / 2, space)?;
        } else if held > wanted || (held < wanted && free >= free_bytes_min.max(wanted)) {
            self.resize(wanted)?;
        }
        Ok(free)
    }

    fn release(&self, kept_bytes: u64, space: Space) -> io::Result<()> {
        tracing::error!(
            free_bytes = space.free,
            kept_bytes,
            "the disk of the data directory is full, so its ballast is released; delete workflows, \
             shorten their retention, or enlarge the disk"
        );
        self.resize(kept_bytes)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            self.disk.remove(FILE)?;
            return self.disk.sync_dir("");
        }

        let file = self.disk.open(FILE)?;
        if file.bytes()? > bytes {
            file.set_bytes(bytes)?
        } else {
            file.allocate(bytes)?
        }
        // Some file systems reuse freed blocks only after a sync.
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use everlog_raft_store::disk::{Disk as _, sim::SimDisk};

    use super::*;

    #[test]
    fn half_is_released_while_the_node_runs_and_the_rest_when_it_starts() {
        let disk = SimDisk::new(1);
        disk.limit(Some(10_000));
        let ballast = Ballast { disk: Arc::new(disk.clone()), bytes_max: 4_000 };
        let fill = || disk.open("other").unwrap().allocate(10_000 - ballast.held_bytes().unwrap());
        let adjust = || {
            let free = ballast.adjust(disk.space().unwrap(), 2_000).unwrap();
            (ballast.held_bytes().unwrap(), free)
        };
        assert_eq!(adjust(), (1_000, 9_000), "a tenth of the disk");
        ballast.prepare_start().unwrap();
        assert_eq!(adjust(), (1_000, 9_000));

        for _ in 0..2 {
            fill().unwrap();
            assert_eq!(adjust(), (500, 0), "the released space does not count as free");
        }
        ballast.prepare_start().unwrap();
        assert_eq!(disk.space().unwrap().free, 500);

        disk.open("other").unwrap().set_bytes(7_500).unwrap();
        assert_eq!(adjust(), (0, 1_500));
        disk.remove("other").unwrap();
        assert_eq!(adjust(), (1_000, 9_000));
    }
}
