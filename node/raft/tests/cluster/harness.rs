//! A cluster in one thread. Simulated time passes only inside the methods of [`Cluster`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use everlog_common::config::{Config, Member};
use everlog_common::{net::memory::MemoryNetwork, random};
use everlog_raft::groups::{Applied, Group, ProposeError};
use everlog_raft::transport::Peers;
use everlog_raft_store::{Store, disk::sim::SimDisk};
use everlog_types::id::{NodeId, ShardId};
use tokio::{runtime::Runtime, time::Instant};

use crate::node::Node;
use crate::time::{STEP, Stores, paused_runtime};
use everlog_raft_store::counting_machine::{applied_entries, payload};

/// The longest wait for anything, in simulated time.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The maps are keyed by process. That is the node id, unless a test runs two processes with one
/// id.
pub(crate) struct Cluster {
    pub(crate) configs: BTreeMap<u64, Config>,
    pub(crate) disks: BTreeMap<u64, SimDisk>,
    pub(crate) network: MemoryNetwork,
    nodes: BTreeMap<u64, Node>,
    stores: Stores,
    runtime: Runtime,
}

impl Cluster {
    /// Starts a cluster and waits until every node is ready.
    pub(crate) fn start(nodes: u64, change: impl Fn(&mut Config)) -> Self {
        random::seed_thread(nodes);
        let address = |id: u64| SocketAddr::from(([10, 0, 0, id as u8], 7333));
        let member =
            |id| Member { id: NodeId::new(id), peer: address(id).to_string(), api: String::new() };
        let config = |node_id| {
            let mut config = Config {
                node_id: NodeId::new(node_id),
                peers: (1..=nodes).map(member).collect(),
                ..Config::default()
            };
            config.peer.listen = address(node_id);
            config.store.segment_bytes = 1 << 20;
            config.raft.shards = 3;
            // Leaders stay where a test put them.
            config.raft.balance_ms = 0;
            change(&mut config);
            (node_id, config)
        };
        let stores = Stores::default();
        let mut cluster = Self {
            configs: (1..=nodes).map(config).collect(),
            disks: (1..=nodes).map(|id| (id, empty_disk())).collect(),
            network: MemoryNetwork::default(),
            nodes: BTreeMap::new(),
            runtime: paused_runtime(stores.clone()),
            stores,
        };
        (1..=nodes).for_each(|id| cluster.start_node(id));
        cluster.wait_ready();
        cluster
    }

    pub(crate) fn config(&mut self, id: u64) -> &mut Config {
        self.configs.get_mut(&id).expect("a process")
    }

    pub(crate) fn start_node(&mut self, id: u64) {
        let config = self.configs[&id].clone();
        let host = self.network.host(config.peer.listen.ip());
        let node = self.run(Node::start(config, self.disks[&id].clone(), host, &self.stores));
        self.nodes.insert(id, node.expect("the node starts"));
    }

    /// Stops a node without notice to its peers, and cuts the power of its disk.
    pub(crate) fn kill(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a running node");
        let is_damaged = node.store.damage().is_some();
        let closed = self.run(node.kill());
        assert!(closed.is_ok() || is_damaged, "{closed:?}");
        self.disks.insert(id, self.disks[&id].survivor());
    }

    /// Stops the groups of a node. Its port stays open until the result is dropped.
    pub(crate) fn silence(&mut self, id: u64) -> Node {
        let node = self.nodes.remove(&id).expect("a running node");
        self.run(node.groups.shutdown());
        node
    }

    pub(crate) fn node(&self, id: u64) -> &Node {
        &self.nodes[&id]
    }

    pub(crate) fn peers(&self, id: u64) -> &Peers {
        &self.node(id).peers
    }

    pub(crate) fn store(&self, id: u64) -> &Store {
        &self.node(id).store
    }

    pub(crate) fn group(&self, id: u64, group: u64) -> Group {
        self.node(id)
            .groups
            .get(ShardId::from_group(group).expect("a shard"))
            .expect("the group exists")
            .clone()
    }

    /// Returns the running processes.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the lowest running process that is not in `but`.
    pub(crate) fn other(&self, but: &[u64]) -> u64 {
        self.ids().into_iter().find(|id| !but.contains(id)).expect("another node")
    }

    /// Runs the cluster until a future completes.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, future).await.expect("it completes") })
    }

    /// Like [`run`](Self::run), for a future that waits for the threads of a store. Those do not
    /// follow the simulated time, so it has no timeout.
    pub(crate) fn run_unlimited<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(crate) fn run_for(&self, duration: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(duration).await });
    }

    /// Returns the simulated time.
    pub(crate) fn now(&self) -> Instant {
        self.run(async { Instant::now() })
    }

    /// Runs the cluster until `find` returns a value.
    #[track_caller]
    pub(crate) fn wait_for<T>(&self, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
        let _paused_clock = self.runtime.enter();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = find() {
                return found;
            }
            assert!(Instant::now() < deadline, "timed out waiting until {what}");
            self.run_for(STEP);
        }
    }

    #[track_caller]
    pub(crate) fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        self.wait_for(what, || holds().then_some(()));
    }

    /// Whether a node is a member with a vote, and knows the current leader of each group.
    pub(crate) fn is_ready(&self, id: u64) -> bool {
        let Node { dir, groups, .. } = self.node(id);
        let knows_leader = |group: &Group| {
            let known = *group.leadership().borrow();
            known.leader.is_some()
                && self.find_leader(group.id().group()).is_some_and(|(_, term)| term == known.term)
        };
        dir.initialized() && dir.loss().is_none() && groups.iter().all(knows_leader)
    }

    #[track_caller]
    pub(crate) fn wait_ready(&self) {
        self.wait_until("all nodes are ready", || {
            self.ids().into_iter().all(|id| self.is_ready(id))
        });
    }

    fn find_leader(&self, group: u64) -> Option<(u64, u64)> {
        let views =
            self.ids().into_iter().map(|id| (id, *self.group(id, group).leadership().borrow()));
        views
            .filter(|(_, view)| view.is_me)
            .map(|(id, view)| (id, view.term))
            .max_by_key(|(_, term)| *term)
    }

    /// Waits for a leader that has applied the first entry of its term. Returns it and the term.
    #[track_caller]
    pub(crate) fn leader(&self, group: u64) -> (u64, u64) {
        self.wait_for("the group has a leader", || self.find_leader(group))
    }

    pub(crate) fn propose(
        &self,
        id: u64,
        group: u64,
        term: u64,
        text: &str,
    ) -> Result<Applied, ProposeError> {
        self.run(async { self.group(id, group).propose(term, payload(text)).await })
    }

    /// Proposes on the current leader until the entry is applied.
    #[track_caller]
    pub(crate) fn propose_anywhere(&self, group: u64, text: &str) -> Applied {
        self.wait_for("an entry is applied", || {
            let (id, term) = self.find_leader(group)?;
            self.propose(id, group, term, text).ok()
        })
    }

    /// Waits until all running nodes have the same rows at the same index. Returns the number of
    /// entries in them.
    #[track_caller]
    pub(crate) fn converged(&self, group: u64) -> u64 {
        let (ids, applied) = (self.ids(), |id: u64| self.group(id, group).status().applied_index);
        let hash = |id: u64| self.run(self.group(id, group).state_hash()).expect("the group runs");
        self.wait_until("all nodes have the same rows", || {
            ids.iter().all(|id| applied(*id) == applied(ids[0]))
                && ids.iter().all(|id| hash(*id) == hash(ids[0]))
        });
        applied_entries(self.store(ids[0]), group)
    }
}

pub(crate) fn empty_disk() -> SimDisk {
    SimDisk::new(random::seed())
}
