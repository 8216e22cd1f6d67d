//! An in-memory copy of all worker deployments, which shard 0 replicates to every node. Routing a task needs no RPC.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use everlog_engine::{
    base::{
        codec::CodecError,
        rows::{self, Kind},
    },
    deployment::{self, DeploymentKey, DeploymentState, Directory},
};
use everlog_raft_store::Tables;
use tokio::sync::watch;

#[derive(Default)]
pub struct Deployments {
    directory: RwLock<Directory>,
    changes: watch::Sender<()>,
}

impl Deployments {
    pub fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Signals each applied change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn put(&self, state: &Arc<DeploymentState>) {
        self.directory.write().unwrap_or_else(PoisonError::into_inner).put(state);
        self.changes.send_replace(());
    }

    /// Resolves when this node has applied `revision` of a deployment's routing configuration.
    pub async fn wait_for(&self, key: &DeploymentKey, revision: i64) {
        let mut changes = self.changes();
        while self.revision(key) < revision && changes.changed().await.is_ok() {}
    }

    pub fn revision(&self, key: &DeploymentKey) -> i64 {
        self.read().get(key).map_or(0, |state| state.head.routing.revision)
    }

    /// Reloads the deployments from the tables, at startup or after a snapshot.
    pub(super) fn load(&self, tables: &Tables) -> Result<(), CodecError> {
        let mut directory = self.directory.write().unwrap_or_else(PoisonError::into_inner);
        *directory = Directory::default();
        let slot = DeploymentKey::SLOT;
        let rows =
            tables.scan(rows::kind_start(slot, Kind::Deployment), rows::kind_end(slot, Kind::Deployment));
        for state in deployment::rows::states(rows.map(|(_, value)| value.to_bytes()))? {
            directory.put(&Arc::new(state));
        }
        drop(directory);
        self.changes.send_replace(());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use everlog_engine::deployment::state::Head;
    use futures::FutureExt as _;

    use super::*;

    fn routed(version: u64, revision: i64) -> Arc<DeploymentState> {
        let mut head = Head::default();
        head.routing.revision = revision;
        let key = DeploymentKey::new("namespace", "payments");
        Arc::new(DeploymentState { key, version, head, versions: Default::default(), deleted: false })
    }

    #[test]
    fn waits_for_the_requested_revision() {
        let deployments = Deployments::default();
        let key = DeploymentKey::new("namespace", "payments");
        deployments.put(&routed(1, 1));
        assert_eq!(deployments.wait_for(&key, 1).now_or_never(), Some(()));
        let mut waiting = Box::pin(deployments.wait_for(&key, 3));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        deployments.put(&routed(2, 2));
        assert_eq!(waiting.as_mut().now_or_never(), None, "an earlier change");
        deployments.put(&routed(3, 3));
        assert_eq!(waiting.now_or_never(), Some(()));
    }
}
