//! The owner of an outside store: of an archive, or of a backup target.
//!
//! A store has a *marker*, the empty file `cluster_id=LINEAGE/EPOCH`. One without it is not the
//! store that the cluster has written to: its volume is not mounted, or not shared by the nodes, or
//! it has been replaced. Unrelated clusters can share a store, since each looks only at its lineage.
//!
//! A restored cluster keeps the lineage, and gets a later epoch when it is promoted; a recovered
//! one at once. It then replaces the marker, which fences the original.

use std::{
    io::{self, ErrorKind},
    sync::Arc,
};

use everlog_engine::cluster::COPY_WARNING;
use everlog_runtime::drivers::context::NodeContext;

use crate::store::{Store, join};

/// A cluster, as the stores know it.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    pub lineage: String,
    pub epoch: i64,
    /// A restored copy owns nothing, and may read what its original owns.
    pub is_copy: bool,
}

impl Owner {
    pub(crate) fn of(context: &NodeContext) -> Owner {
        let ownership = context.cluster.borrow().ownership.clone();
        let lineage = match ownership.lineage.as_str() {
            "" => context.peers.identity().cluster_id().unwrap_or_default().to_owned(),
            lineage => lineage.to_owned(),
        };
        Owner { lineage, epoch: ownership.epoch.0, is_copy: ownership.is_copy() }
    }
}

/// A directory in a store, as one cluster uses it. Its methods block.
///
/// Their argument `may_adopt` is asked about a directory without a marker.
#[derive(Clone)]
pub(crate) struct Place {
    pub store: Arc<dyn Store>,
    pub dir: String,
    /// The name by which the operator knows the directory.
    pub location: String,
    pub owner: Owner,
}

impl Place {
    /// Fails unless this is the store of the cluster, or of its original or its successor. Only
    /// then is a file that it lacks really missing.
    pub(crate) fn check_readable(
        &self,
        may_adopt: impl FnOnce() -> io::Result<bool>,
    ) -> io::Result<()> {
        self.epochs(may_adopt).map(drop)
    }

    /// Fails unless the cluster owns the store. Takes it over from an earlier epoch.
    pub(crate) fn own(&self, may_adopt: impl FnOnce() -> io::Result<bool>) -> io::Result<()> {
        if self.owner.is_copy {
            return Err(io::Error::other(COPY_WARNING));
        }

        let own = self.owner.epoch;
        let epochs = self.epochs(may_adopt)?;
        if epochs.iter().any(|epoch| *epoch > own) {
            return Err(io::Error::other(format!(
                "{} belongs to a cluster that has replaced this one, by a restore or a recovery; stop this cluster",
                self.location
            )));
        }

        self.store.allow_writes()?;
        if !epochs.contains(&own) {
            self.store.create(&self.path(&own.to_string()), 0, &mut |_| Ok(()))?;
            tracing::info!(store = self.location, "marked the store as this cluster's");
        }
        let mut earlier = epochs.into_iter().filter(|epoch| *epoch < own);
        earlier.try_for_each(|epoch| self.delete(&epoch.to_string()))
    }

    /// Fails unless a file can be written, read and deleted. A store that allows only some of that
    /// would collect the leftovers of failed work.
    pub(crate) fn probe(&self) -> io::Result<()> {
        const NAME: &str = "probe";

        let path = self.path(NAME);
        self.store.create(&path, 1, &mut |file| file.write_all(b"\n"))?;
        match self.store.read(&path, 0..1) {
            // The archiver of another namespace may have deleted it.
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.delete(NAME),
        }
    }

    fn epochs(&self, may_adopt: impl FnOnce() -> io::Result<bool>) -> io::Result<Vec<i64>> {
        let listed = self.store.list(&join(&self.dir, &self.markers()))?;
        let epochs: Vec<i64> = listed.iter().filter_map(|(name, _)| name.parse().ok()).collect();
        if epochs.is_empty() && !may_adopt()? {
            return Err(io::Error::other(format!(
                "{} lacks the marker of this cluster. Mount its volume on every node. Only if it has never been \
                 used, or the former store is gone for good, create the empty file {}/{} in it",
                self.location,
                self.markers(),
                self.owner.epoch
            )));
        }
        Ok(epochs)
    }

    fn markers(&self) -> String {
        format!("cluster_id={}", self.owner.lineage)
    }

    fn path(&self, name: &str) -> String {
        join(&self.dir, &join(&self.markers(), name))
    }

    /// Another node may have deleted the file.
    fn delete(&self, name: &str) -> io::Result<()> {
        match self.store.delete(&self.path(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_cluster_of_a_lineage_writes() {
        let root = tempfile::tempdir().unwrap();
        let place = |lineage: &str, epoch, is_copy| Place {
            store: crate::store::open(root.path().to_str().unwrap()).unwrap(),
            dir: "orders".into(),
            location: "the archive".into(),
            owner: Owner { lineage: lineage.into(), epoch, is_copy },
        };
        let error = |result: io::Result<()>| result.unwrap_err().to_string();
        let (never, always) = (|| Ok(false), || Ok(true));

        let original = place("a", 0, false);
        assert!(error(original.own(never)).contains("create the empty file cluster_id=a/0"));
        assert!(error(place("a", 0, true).own(always)).contains("is a restored copy"));
        assert_eq!(root.path().read_dir().unwrap().count(), 0, "neither has written");

        original.own(always).unwrap();
        original.probe().unwrap();
        place("a", 0, true).check_readable(never).unwrap();
        assert!(error(place("b", 0, false).check_readable(never)).contains("lacks the marker"));
        place("b", 0, false).own(always).unwrap();
        original.own(never).unwrap();

        place("a", 7, false).own(never).unwrap();
        assert!(error(original.own(always)).contains("stop this cluster"));
        original.check_readable(never).unwrap();
    }
}
