//! The embedded server of a test: one node, or a cluster whose leader is killed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use everlog_client::{Client, Random, client::Connect};
use everlog_embedded::testing::{TestCluster, TimeSkipping};
use tempfile::TempDir;

/// The deadline of a call, which outlasts an election on a busy machine.
const DEADLINE: Duration = Duration::from_secs(30);
/// The leader is killed once per entry, after fewer than that many clock jumps. So every test that skips time loses a
/// leader, and a long test has no more elections than a short one.
const JUMPS_BEFORE_KILLS: [u64; 3] = [1, 4, 16];

pub(crate) struct Server {
    pub(crate) client: Client,
    pub(crate) time: Arc<TimeSkipping>,
    pub(crate) leaders_killed: AtomicUsize,
    cluster: TestCluster,
    /// Declared last, so that it is deleted after the nodes have stopped.
    _dir: TempDir,
}

impl Server {
    pub(crate) async fn start(count: usize) -> Server {
        let dir = tempfile::Builder::new().prefix("everlog-test-").tempdir().expect("a directory");
        let cluster = TestCluster::start(dir.path(), count).await.expect("the test server starts");
        let client = cluster.connect().queue("test").deadline(DEADLINE).await;
        Server {
            client: client.expect("the test server responds"),
            time: cluster.time().clone(),
            leaders_killed: AtomicUsize::new(0),
            cluster,
            _dir: dir,
        }
    }

    pub(crate) fn connect(&self) -> Connect {
        self.cluster.connect()
    }

    /// Kills the leader before some clock jumps, and restarts it once another node is leader. Workers are idle at those
    /// points, so no task has to time out, and a seed selects the same points in every run.
    pub(crate) async fn kill_leaders(&self, seed: u64) {
        let mut random = Random::from_seed(seed);
        for jumps in JUMPS_BEFORE_KILLS {
            self.time.halt_after(Some(random.below(jumps)));
            self.time.halted().await;
            self.leaders_killed.fetch_add(1, Ordering::Relaxed);
            self.cluster.restart_leader().await.expect("the test server recovers");
        }
        self.time.halt_after(None);
    }
}
