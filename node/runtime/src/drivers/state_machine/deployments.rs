//! An in-memory copy of all worker deployments, which shard 0 replicates to every node. Routing a
//! task needs no RPC.

use std::{collections::BTreeSet, sync::Arc};

use everlog_engine::deployment::{DeploymentKey, DeploymentState, Directory};
use everlog_raft_store::Tables;
use everlog_state::{
    base::{
        codec::CodecError,
        rows::{self, Kind},
    },
    deployment,
    entity::entry::Entry,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

#[derive(Default)]
pub struct Deployments {
    directory: RwLock<Directory>,
    changes: watch::Sender<()>,
    /// Drained or inactive versions to which runs of this node's shards are pinned. A subset of the
    /// directory's.
    used_again: Mutex<BTreeSet<(DeploymentKey, String)>>,
}

impl Deployments {
    pub fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read()
    }

    /// Signals each applied change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Notes the unused versions to which an entry leaves open runs pinned, whichever request has
    /// pinned them.
    pub fn note_pinned(&self, entry: &Entry) {
        let runs = entry.of_runs().filter_map(|change| change.prepared.as_ref());
        for run in runs.filter(|run| run.versioning.is_pinned() && run.is_running()) {
            let Some(version) = run.versioning.version() else { continue };
            let key = DeploymentKey::new(&run.key().workflow.namespace_id, &version.deployment);
            if self.read().get(&key).is_some_and(|state| state.is_unused(&version.build_id)) {
                self.used_again.lock().insert((key, version.build_id.clone()));
            }
        }
    }

    /// Takes the versions that [`Self::note_pinned`] has noted, by deployment and build id.
    pub fn take_used_again(&self) -> BTreeSet<(DeploymentKey, String)> {
        std::mem::take(&mut self.used_again.lock())
    }

    pub(super) fn put(&self, state: &Arc<DeploymentState>) {
        self.directory.write().put(state);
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
        let mut directory = self.directory.write();
        *directory = Directory::default();

        let slot = DeploymentKey::SLOT;
        let rows = tables
            .scan(rows::kind_start(slot, Kind::Deployment), rows::kind_end(slot, Kind::Deployment));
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
    use everlog_state::deployment::state::Head;
    use futures::FutureExt as _;

    use super::*;

    fn routed(version: u64, revision: i64) -> Arc<DeploymentState> {
        let mut head = Head::default();
        head.routing.revision = revision;
        let key = DeploymentKey::new(&"namespace".into(), "payments");
        Arc::new(DeploymentState {
            key,
            version,
            head,
            versions: Default::default(),
            deleted: false,
        })
    }

    #[test]
    fn waits_for_the_requested_revision() {
        let deployments = Deployments::default();
        let key = DeploymentKey::new(&"namespace".into(), "payments");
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
