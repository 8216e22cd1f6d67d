//! The runs whose history this node cannot serve, for `everlog cluster status`.

use std::collections::BTreeSet;

use everlog_types::key::RunKey;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

#[derive(Default)]
pub struct LostRuns {
    state: Mutex<Lists>,
    gap_found: Notify,
}

#[derive(Clone, Default)]
pub struct Lists {
    /// No replica has one of their rows.
    pub unreadable: BTreeSet<RunKey>,
    /// No reachable replica has one of their rows, and another replica may.
    pub waiting: BTreeSet<RunKey>,
    /// A read has found that a row is missing, with its key. Only a salvage drops keys.
    pub with_gaps: BTreeSet<RunKey>,
}

impl LostRuns {
    pub fn lists(&self) -> MutexGuard<'_, Lists> {
        self.state.lock()
    }

    pub fn add_gap(&self, run: &RunKey) {
        if self.lists().with_gaps.insert(run.clone()) {
            tracing::error!(?run, "a history has a gap");
            self.gap_found.notify_one();
        }
    }

    /// Returns when a run with a gap was added since the last call. There must be only one caller.
    pub async fn gap_found(&self) {
        self.gap_found.notified().await;
    }
}
